package resource

import (
	"fmt"
	"maps"
	"slices"
	"strings"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/intentions"
	"github.com/meshd/meshd/server/acl"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/explain"
	"github.com/meshd/meshd/server/internal/apierr"
	"github.com/meshd/meshd/server/state"
)

// A referenceReview applies the rule on references to one transaction: a reference belongs to the
// resource that had the name when it was written, and only blocks that resource's own writers.
// See server/state/DESIGN.md.
type referenceReview struct {
	*Transaction
	before           *state.Snapshot
	created, deleted []state.Target
	// listed maps the path of each resource in the request to whether the request changes it.
	listed map[string]bool
	// edited holds the tombstones that the transaction changes.
	edited map[state.TombstoneKey]state.Tombstone
}

// path returns the resource's key in the store.
func (s *spec[K, V]) path() string { return s.table.table.Path(s.key) }

// reviewReferences rejects the deletion of anything that the caller's own resources still use, and keeps the
// tombstones up to date.
func (t *Transaction) reviewReferences() error {
	r := &referenceReview{Transaction: t, before: t.tx.Snapshot(), listed: map[string]bool{}, edited: map[state.TombstoneKey]state.Tombstone{}}
	if err := r.collect(); err != nil {
		return err
	}
	for _, target := range r.created {
		r.recreate(target)
	}
	for _, path := range slices.Sorted(maps.Keys(r.listed)) {
		r.rebind(path)
		if err := r.noteForeign(path); err != nil {
			return err
		}
	}
	if err := r.bury(); err != nil {
		return err
	}
	return r.save()
}

func (r *referenceReview) collect() error {
	for n, c := range r.result.Changes {
		if written := r.written[n]; written != nil {
			r.listed[written.path()] = false
		}
		target := state.Target{Kind: state.Kind(strings.ReplaceAll(string(c.Kind), "_", "-")), Name: c.Name}
		switch {
		case !slices.Contains([]state.Kind{state.TargetNamespace, state.TargetLabel, state.TargetProvider, state.TargetPeer, state.TargetPolicy}, target.Kind):
		case c.Change == client.ChangeDeleted:
			r.deleted = append(r.deleted, target)
		case c.Change == client.ChangeCreated && strings.Contains(c.Name, state.DeletedMark):
			return apierr.BadField("name", "names that contain %q are reserved for references to deleted resources: choose another name", state.DeletedMark)
		case c.Change == client.ChangeCreated:
			r.created = append(r.created, target)
		}
	}
	for _, path := range r.tx.ChangedReferrers() {
		r.listed[path] = true
	}
	return nil
}

// edit returns the referrers of a tombstone, for the caller to change.
func (r *referenceReview) edit(key state.TombstoneKey) map[string]bool {
	if _, ok := r.edited[key]; !ok {
		rec, _ := state.Tombstones.Get(r.tx, key)
		rec.Value.Referrers = maps.Collect(maps.All(rec.Value.Referrers))
		r.edited[key] = rec.Value
	}
	return r.edited[key].Referrers
}

// recreate restores the references to a name if the team that deleted it recreates it. An administrator acts for all teams, so a matching
// caller proves nothing in that case. References to a peer mesh wait for the pairing, which identifies the mesh.
func (r *referenceReview) recreate(target state.Target) {
	broken := 0
	for key, rec := range r.before.TombstonesOf(target) {
		restored := rec.Value.By == r.caller.Who.String() && r.caller.Who.Sponsor() != nil && target.Kind != state.TargetPeer
		referrers := r.edit(key)
		for path := range referrers {
			from, _ := state.ReferrerAt(r.before, path)
			referrers[path] = !restored && !r.caller.holds(from)
			if _, listed := r.listed[path]; referrers[path] && !listed {
				broken++
			}
		}
	}
	if broken > 0 && target.Kind != state.TargetPeer {
		r.warnf("%s reuses the name of a deleted resource: existing references (%d) don't apply to the new one; meshctl check lists them", target, broken)
	}
}

// rebind updates the tombstones that list a resource in the request. Reapplying a file must not restore access by itself, so the resource must
// change, or the target must be in the same request.
func (r *referenceReview) rebind(path string) {
	for _, m := range r.before.Mentions(path) {
		now, _ := state.ReferrerAt(r.tx.Peek(), path)
		_, existed := state.ReferrerAt(r.before, path)
		changed, together := r.listed[path], slices.Contains(r.created, m.Target)
		switch {
		case changed && (!existed || !m.Broken || !slices.Contains(now.Targets, m.Target)):
			delete(r.edit(m.TombstoneKey), path)
		case together || changed && explain.RebindsOnChange(now.Kind) && m.Exists(r.tx.Peek()):
			if r.edit(m.TombstoneKey)[path] = false; changed {
				delete(r.edit(m.TombstoneKey), path)
			}
			r.warnf("%s referred to a deleted %s, and now applies to the new one", now, m.Target)
		case m.Broken:
			problem, remedy := explain.BrokenReference(r.tx.Peek(), now, m.Target)
			r.warnf("%s %s; %s", now, problem, remedy)
		}
	}
}

func (t *Transaction) warnf(format string, args ...any) {
	t.result.Warnings = append(t.result.Warnings, fmt.Sprintf(format, args...))
}

// canBlock reports whether references to a kind can prevent a deletion. Only its contents protect a namespace, and removing a peer mesh must
// always work.
func canBlock(kind state.Kind) bool { return kind != state.TargetNamespace && kind != state.TargetPeer }

// serviceTarget stands for an authorizer or a rate limit service in state.ForeignReferences.
func serviceTarget(service catalog.Name) state.Target {
	return state.Target{Kind: state.Services.Kind(), Name: service.String()}
}

// noteForeign records a changed resource's references to targets that its writer isn't allowed to write.
func (r *referenceReview) noteForeign(path string) error {
	if !r.listed[path] {
		return nil
	}
	now, _ := state.ReferrerAt(r.tx.Peek(), path)
	foreign := slices.DeleteFunc(now.Targets, func(target state.Target) bool {
		return !canBlock(target.Kind) || r.caller.may(acl.Write, acl.Resource(target.Kind.Public()), NamedScope(target.Name))
	})
	if now.Kind == state.ServicePolicies.Kind() {
		policy, _ := state.ServicePolicies.Get(r.tx.Peek(), now.Scope)
		for _, service := range policy.Value.WithAsked(nil) {
			if !r.caller.may(acl.Write, acl.Service, ServiceScope(service)) {
				foreign = append(foreign, serviceTarget(service))
			}
		}
	}
	switch old, _ := state.ForeignReferences.Get(r.before, path); {
	case slices.Equal(old.Value, foreign):
	case len(foreign) == 0:
		state.ForeignReferences.Delete(r.tx, path)
	default:
		return state.ForeignReferences.Put(r.tx, path, foreign)
	}
	return nil
}

// MayAccess reports whether the caller may read or write a referrer.
func (c Caller) MayAccess(verb acl.Verb, r state.Referrer) bool {
	return c.may(verb, acl.Resource(r.Resource()), ServiceScope(r.Scope))
}

// holds reports whether a referrer is one of the caller's own access policies. A team that deletes or
// creates its namespace must not lock itself out.
func (c Caller) holds(r state.Referrer) bool {
	return r.Kind == state.Policies.Kind() && c.Who.Rights.Includes(r.Name)
}

// blocks reports whether a reference may prevent the caller from changing its target: its writer had
// write access to the target, and the caller can remove it.
func (t *Transaction) blocks(from state.Referrer, target state.Target) bool {
	foreign, _ := state.ForeignReferences.Get(t.tx.Peek(), from.Path)
	return t.caller.MayAccess(acl.Write, from) && !slices.Contains(foreign.Value, target)
}

// referrersOf returns the resources that refer to each target after the transaction, ignoring
// references that are already broken.
func (r *referenceReview) referrersOf(targets []state.Target) map[state.Target][]state.Referrer {
	found := map[state.Target][]state.Referrer{}
	add := func(from state.Referrer, target state.Target) {
		if _, wanted := found[target]; wanted && !r.before.Broken(from.Path, target) {
			found[target] = append(found[target], from)
		}
	}
	for _, target := range targets {
		found[target] = nil
		for from := range r.before.ReferrersOf(target) {
			if !r.listed[from.Path] {
				add(from, target)
			}
		}
	}
	for _, path := range slices.Sorted(maps.Keys(r.listed)) {
		if from, ok := state.ReferrerAt(r.tx.Peek(), path); ok && r.listed[path] {
			for _, target := range from.Targets {
				add(from, target)
			}
		}
	}
	return found
}

// bury breaks the references to deleted resources. It also breaks references that predate their target, because earlier versions left no
// tombstones.
func (r *referenceReview) bury() error {
	if len(r.deleted)+len(r.created) == 0 {
		return nil
	}
	referrers := r.referrersOf(slices.Concat(r.deleted, r.created))
	for _, target := range r.deleted {
		r.tx.DependOnIntentions() // otherwise, a concurrently written deny would silently lose its source
		if err := r.buryDeleted(target, referrers[target]); err != nil {
			return err
		}
	}
	for _, target := range r.created {
		stale := map[string]bool{}
		for _, from := range referrers[target] {
			_, listed := r.listed[from.Path]
			mentioned := slices.ContainsFunc(r.before.Mentions(from.Path), func(m state.Mention) bool { return m.Target == target })
			if !listed && !mentioned && explain.NeedsTarget(from.Kind, target.Kind) {
				stale[from.Path] = true
			}
		}
		if err := r.tx.Bury(target, state.Tombstone{Referrers: stale}); err != nil {
			return err
		}
	}
	return nil
}

func (r *referenceReview) buryDeleted(target state.Target, referrers []state.Referrer) error {
	tombstone := state.Tombstone{By: r.caller.Who.String(), Referrers: map[string]bool{}}
	switch target.Kind {
	case state.TargetLabel:
		old, _ := state.Labels.Get(r.before, target.Name)
		written, _ := state.Labels.Read(target.Name, old.Raw) // including broken entries, which stay denied
		tombstone.Services = written.Services
	case state.TargetPeer:
		if tombstone.TrustDomain = state.PeerDomains(r.before)[target.Name]; tombstone.TrustDomain == "" {
			return nil // it was never paired with a mesh
		}
	default:
	}
	var blockers []string
	for _, from := range referrers {
		if canBlock(target.Kind) && r.blocks(from, target) {
			blockers = append(blockers, from.String())
		}
		tombstone.Referrers[from.Path] = !r.caller.holds(from)
		for _, m := range r.before.Mentions(from.Path) {
			if m.Target == target {
				delete(r.edit(m.TombstoneKey), from.Path)
			}
		}
	}
	switch {
	case len(blockers) > 0 && target.Kind == state.TargetPolicy:
		return unused(client.KindPolicy, target.Name, blockers)
	case len(blockers) > 0:
		return &client.Error{
			Code: client.CodeConflict, Message: fmt.Sprintf("%s is still used by %s", target, slices.Max(blockers)),
			Next: fmt.Sprintf("change or delete the resources that use it (%d) first, or in the same apply", len(blockers)),
		}
	case len(referrers) > 0 && target.Kind == state.TargetPeer:
		r.warnf("references to %s (%d) are kept, and apply again only if you peer with the same trust domain, %s", target, len(referrers), tombstone.TrustDomain)
	case len(referrers) > 0:
		r.warnf("references to %s (%d) are now broken: they allow nothing, and a new owner of the name won't inherit them", target, len(referrers))
	}
	return r.tx.Bury(target, tombstone)
}

// save writes the edited tombstones, omitting referrers that the servers removed automatically.
func (r *referenceReview) save() error {
	for key, tombstone := range r.edited {
		maps.DeleteFunc(tombstone.Referrers, func(path string, _ bool) bool {
			_, exists := state.ReferrerAt(r.tx.Peek(), path)
			return !exists
		})
		if len(tombstone.Referrers) == 0 {
			state.Tombstones.Delete(r.tx, key)
		} else if err := state.Tombstones.Put(r.tx, key, tombstone); err != nil {
			return err
		}
	}
	return nil
}

// hadReference reports whether the stored resource under path refers to a target already. Its owner
// must be able to change it, even though another team has deleted the target.
func hadReference(tx *state.Tx, path string, kind state.Kind, name string) bool {
	old, _ := state.ReferrerAt(tx.Snapshot(), path)
	return slices.Contains(old.Targets, state.Target{Kind: kind, Name: name})
}

// writtenIntention returns an intention as its author wrote it, with its broken references.
func writtenIntention(key intentions.Key, rec state.Record[intentions.Intention]) intentions.Intention {
	i, _ := state.Intentions.Read(key, rec.Raw) // the zero value, as in rec, if unreadable
	return i
}
