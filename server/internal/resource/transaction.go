package resource

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/meshd/meshd/server/acl"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/internal/apierr"
	"github.com/meshd/meshd/server/internal/dangling"
	"github.com/meshd/meshd/server/state"
)

// A Transaction is the atomic set of resource changes made by one request.
type Transaction struct {
	registry *Registry
	caller   Caller
	tx       *state.Tx
	// names checks references against the final state. It is nil until all resources are written.
	names *dangling.Checker

	result client.Result
	// written holds the resource for each change in result, or nil if it was not written.
	written []Resource
	// removed holds the scope of each deleted resource, by the index of its change.
	removed map[int]acl.Request
	undoing bool
	// deletion holds the deleted nodes, whose certificates must be revoked.
	deletion nodeDeletion
	// pruneConnected allows pruning a node whose host is connected.
	pruneConnected bool
}

// errDryRun ends a transaction that must not be committed.
var errDryRun = errors.New("dry run")

// Options control a transaction.
type Options struct {
	// Note is for the intention history.
	Note string
	// DryRun commits nothing.
	DryRun bool
	// Drafted, if not nil, receives the writes of each attempt that is about to be committed. It must not block.
	Drafted func(state.Draft)
}

// Transact runs fn as a transaction on behalf of the caller, and returns the result. A change too large for one store transaction is slower
// but still atomic. fn may run several times.
func (r *Registry) Transact(ctx context.Context, c Caller, options Options, fn func(*Transaction) error) (client.Result, error) {
	dry := options.DryRun
	author, now := state.Author{ID: c.Who.String(), Name: c.Who.Title}, r.cfg.Now()
	var t *Transaction
	pos, err := r.cfg.State.UpdateAtAnySize(ctx, func(tx *state.Tx) error {
		tx.Sign(author, now, options.Note)
		t = &Transaction{registry: r, caller: c, tx: tx, result: client.Result{DryRun: dry || state.IsDryRun(ctx), Changes: []client.Change{}, Position: tx.Snapshot().Position()}}
		if err := tx.Batch(func() error { return fn(t) }); err != nil {
			return err
		}
		t.names = dangling.After(tx, t.result.Changes, r.cfg.TrustDomain, c.Who)
		warnOfDangling(t)
		if err := t.reviewReferences(); err != nil {
			return err
		}
		if err := t.reviewIntentions(); err != nil {
			return err
		}
		if err := t.reviewGateways(); err != nil {
			return err
		}
		if err := t.reviewAddresses(); err != nil {
			return err
		}
		if err := t.reviewAdoptions(); err != nil {
			return err
		}
		if err := t.reviewQuotas(); err != nil {
			return err
		}
		if err := t.revokeDeleted(); err != nil {
			return err
		}
		t.reviewEnvoys()
		warnOfDifferences(t)
		if err := t.reviewTraffic(); err != nil {
			return err
		}
		if options.Drafted != nil {
			options.Drafted(tx.Draft())
		}
		if !dry {
			return nil
		}
		return errDryRun
	})
	if errors.Is(err, errDryRun) || err == nil && t.result.DryRun {
		return t.result, nil
	}
	if err != nil {
		return client.Result{}, err
	}
	t.result.Position = pos
	t.addRevisions(r.cfg.State.Snapshot())
	t.recordEvents(author.String())
	if err := t.finishRevoking(ctx); err != nil {
		return client.Result{}, err
	}
	return t.result, nil
}

// addRevisions reports the revisions for the caller's next compare-and-set. If others have written or deleted a resource since, it still
// reports the revision of the caller's own write. Unchanged resources keep the revision that they had at the time.
func (t *Transaction) addRevisions(s *state.Snapshot) {
	for i, r := range t.written {
		if r == nil || t.result.Changes[i].Change == client.ChangeUnchanged {
			continue
		}

		// The record is older than the commit if it was staged for a new generation, or only declared.
		committed := t.result.Position.Revision
		stored := cmp.Or(r.revision(s), committed)
		t.result.Changes[i].Revision = min(stored, committed)
	}
}

func (t *Transaction) add(written Resource, change client.Change, warnings ...string) {
	t.written = append(t.written, written)
	t.result.Changes, t.result.Warnings = append(t.result.Changes, change), append(t.result.Warnings, warnings...)
}

// scopeOfChange returns the scope of the resource that the change at an index wrote or deleted, if there is one.
func (t *Transaction) scopeOfChange(index int) (acl.Request, bool) {
	if written := t.written[index]; written != nil {
		return written.Scope(), true
	}

	scope, removed := t.removed[index]
	return scope, removed
}

// Tx returns the underlying transaction, for records that are not resources. Report changes to them with Record.
func (t *Transaction) Tx() *state.Tx { return t.tx }

// Record adds a change that writes no resource to the result.
func (t *Transaction) Record(change client.Change) { t.add(nil, change) }

// Put writes a resource if the stored one meets the precondition.
func (t *Transaction) Put(r Resource, demand Precondition) error {
	change, same := r.same(t.tx.Snapshot())
	var warnings []string
	// Skip the check for unchanged resources, because a transaction can hold only a few checks.
	if !same || !demand.none() {
		revision, err := demand.on(r.revision(t.tx.Snapshot()))
		if err != nil {
			return err
		}
		if change, warnings, err = r.write(t.tx, t.caller.Who, revision); err != nil {
			return err
		}
	}
	if !same && !t.undoing { // current or previously stored specs were already accepted
		if err := checkEffective(r, change); err != nil {
			return apierr.Invalid(fmt.Sprintf("%s %s", change.Kind, change.Name), err)
		}
	}
	change.ManagedBy = t.managedBy(r.Ref())
	t.add(r, change, warnings...)
	return t.recordManager(r.Ref())
}

// Apply writes the decoded resources of a request, as a set if it names one. It must make the first changes of the transaction.
func (t *Transaction) Apply(req client.ApplyRequest, resources []Resource, now time.Time) error {
	if req.Set != "" {
		return t.applySet(req, resources, now)
	}

	for _, r := range resources {
		if err := t.Put(r, Precondition{}); err != nil {
			return err
		}
	}

	return nil
}

// remove deletes a resource if it has the given revision.
func (t *Transaction) remove(k Collection, ref client.Ref, revision uint64) error {
	change, warnings, err := k.remove(t.tx, t.caller, ref, revision)
	if err == nil {
		if t.removed == nil {
			t.removed = map[int]acl.Request{}
		}
		t.removed[len(t.written)], _ = k.ScopeOf(ref) // remove already parsed the same name
		change.ManagedBy = t.managedBy(ref)
		t.forgetManager(ref)
		t.add(nil, change, warnings...)
		if ref.Kind == client.KindNode {
			t.deletion.add(t.tx.Snapshot(), ref.Parts[0])
		}
	}
	return err
}

// Delete deletes a resource if it meets the precondition.
func (t *Transaction) Delete(k Collection, ref client.Ref, demand Precondition) error {
	revision := client.AnyRevision
	if item, err := k.Get(t.tx.Snapshot(), ref); err == nil && item != nil {
		if revision, err = demand.on(item.Revision); err != nil {
			return err
		}
	}
	return t.remove(k, ref, revision)
}

// DeleteAll deletes the resources and sets that a request lists. The request must already be validated and authorized.
func (t *Transaction) DeleteAll(req client.DeleteRequest) error {
	t.registry.sortForRemoval(req.Resources)
	t.pruneConnected = req.PruneConnected && !req.RefuseConnected
	for _, ref := range req.Resources {
		var err error
		if ref.Kind == client.KindSet {
			err = t.RemoveSet(ref.Parts[0], req.Prune)
		} else {
			err = t.remove(t.registry.Collection(ref.Kind), ref, client.AnyRevision)
		}
		if err != nil {
			return err
		}
	}
	return nil
}
