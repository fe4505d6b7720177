package resource

import (
	"fmt"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/intentions"
	"github.com/meshd/meshd/internal/shell"
	"github.com/meshd/meshd/server/acl"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/explain"
	"github.com/meshd/meshd/server/internal/apierr"
	"github.com/meshd/meshd/server/state"
)

// A journal is a change history whose entries can be listed and undone.
type journal struct {
	*Registry
	table state.History
	// kind names it in messages and in commands.
	kind client.Kind
	// refOf parses the key of an edit.
	refOf func(key string) (client.Ref, error)
}

// journalOf returns the history of intentions, or else the history of routes, service policies and rollouts.
func (r *Registry) journalOf(kind client.Kind) journal {
	if kind == client.KindIntention {
		return r.intentionJournal()
	}
	return r.routeJournal()
}

func (r *Registry) intentionJournal() journal {
	return journal{r, state.IntentionEdits, client.KindIntention, func(text string) (client.Ref, error) {
		key, err := state.ParseIntentionKey(text)
		return client.IntentionRef(key), err
	}}
}

func (r *Registry) routeJournal() journal {
	return journal{r, state.TrafficEdits, client.KindRoute, func(text string) (client.Ref, error) {
		stored, name, err := state.ParseTrafficKey(text)
		if stored == state.Shifts.Kind() {
			return client.RolloutRef(name), err
		}
		if stored == state.Routes.Kind() {
			return client.Ref{Kind: client.KindRoute, Parts: serviceParts(name)}, err
		}
		return client.Ref{Kind: client.KindServicePolicy, Parts: serviceParts(name)}, err
	}}
}

// about returns an edit's resource and its authorization request.
func (j journal) about(e state.Edit) (client.Ref, acl.Request, error) {
	ref, err := j.refOf(e.Key)
	if err != nil {
		return ref, acl.Request{}, err
	}
	what, err := j.Collection(ref.Kind).ScopeOf(ref)
	return ref, what, err
}

// command returns a meshctl command for the journal.
func (j journal) command(verb string) string {
	return shell.Command("meshctl %s %s", string(j.kind), verb)
}

// HistoryQuery filters a history. Empty keys match everything.
type HistoryQuery struct {
	Namespace           string // the destination's namespace
	Source, Destination string // in intentions.Key's format
	Since               time.Time
	Limit               int
	Before              uint64 // transaction number, or 0 for none
}

func (q HistoryQuery) selects(ref client.Ref) bool {
	var p [5]string // a service's parts are a prefix of an intention's
	copy(p[:], ref.Parts)
	key := intentions.Key{DestinationNamespace: p[0], Destination: p[1], SourceNamespace: p[2], Source: p[3], SourceTrustDomain: p[4]}
	return (q.Namespace == "" || q.Namespace == key.DestinationNamespace) && (q.Source == "" || q.Source == key.SourceString()) && (q.Destination == "" || q.Destination == key.DestinationString())
}

// History returns the transactions that the caller may read, newest first. kind is client.KindIntention or client.KindRoute.
func (r *Registry) History(s *state.Snapshot, c Caller, kind client.Kind, q HistoryQuery) (client.History, error) {
	j := r.journalOf(kind)
	out := client.History{Position: s.Position(), Transactions: []client.Transaction{}}
	last := uint64(0)
	for key, rec := range s.NewestEdits(j.table) {
		if rec.Err != nil || q.Before != 0 && key.Number >= q.Before || rec.Value.At.Before(q.Since) {
			continue
		}
		changes := j.changes(c, rec.Value.Changes, q)
		if len(changes) == 0 {
			continue
		}
		// The parts of a transaction are consecutive, last one first.
		if n := len(out.Transactions); n > 0 && key.Number == last {
			t := &out.Transactions[n-1]
			t.Changes, t.Revision = append(changes, t.Changes...), state.RevisionOf(rec)
			continue
		}
		if len(out.Transactions) == q.Limit {
			out.Continue = strconv.FormatUint(last, 10)
			break
		}
		last = key.Number
		out.Transactions = append(out.Transactions, client.Transaction{
			Revision: state.RevisionOf(rec), At: rec.Value.At, By: rec.Value.By.ID, ByName: rec.Value.By.Name,
			Note: visibleNote(c, rec.Value.Note), Changes: changes,
		})
	}
	if len(out.Transactions) == 0 { // a deleted namespace may still have a history
		return out, CheckNamespace(s, c.Who, q.Namespace)
	}
	return out, nil
}

// The stored note of a transaction that applies or deletes a set is one of these, followed by the set's name.
const (
	NoteApplySet  = "set "
	NoteDeleteSet = "delete set "
)

// visibleNote returns a transaction's note, without the name of a set that the caller may not read.
func visibleNote(c Caller, note string) string {
	for _, prefix := range []string{NoteApplySet, NoteDeleteSet} {
		set, found := strings.CutPrefix(note, prefix)
		if found && !c.may(acl.Read, ACLResource(client.KindSet), NamedScope(set)) {
			return strings.TrimSpace(prefix)
		}
	}

	return note
}

func (j journal) changes(c Caller, edits []state.Edit, q HistoryQuery) []client.Change {
	var out []client.Change
	source, destination := spelledOut(q.Source), spelledOut(q.Destination)
	for _, e := range edits {
		if !strings.Contains(e.Key, destination) || !strings.Contains(e.Key, source) { // far cheaper than parsing every key
			continue
		}
		ref, what, err := j.about(e)
		if err != nil || !q.selects(ref) || !c.may(acl.Read, ACLResource(ref.Kind), what) {
			continue
		}
		change := client.Change{Kind: ref.Kind, Name: ref.Name(), Change: client.ChangeUpdated, Before: e.Before, After: e.After}
		switch {
		case e.Before == nil:
			change.Change = client.ChangeCreated
		case e.After == nil:
			change.Change = client.ChangeDeleted
		}
		out = append(out, change)
	}
	return out
}

// spelledOut returns the service name in a source or destination, which a matching edit's key contains verbatim. It returns "" if there is none.
func spelledOut(side string) string {
	if name, err := catalog.ParseName(side); err == nil && catalog.CheckLabel(name.Name) == nil {
		return name.Name
	}
	return ""
}

// editsAt returns the edits of the latest transaction at a revision. The parts of a large transaction may have their own revisions, each of
// which refers to the whole.
func (j journal) editsAt(s *state.Snapshot, revision uint64) ([]state.Edit, error) {
	number, near := uint64(0), uint64(0) // near is the closest earlier revision
	for key, rec := range s.NewestEdits(j.table) {
		at := state.RevisionOf(rec)
		if at == revision {
			number = key.Number
			break
		}
		if at < revision {
			near = max(near, at)
		}
	}
	var edits []state.Edit
	first := 0
	for key, rec := range s.NewestEdits(j.table) {
		if key.Number == number && number > 0 {
			if rec.Err != nil {
				return nil, &client.Error{Code: client.CodeConflict, Message: fmt.Sprintf("cannot read the changes in revision %d: %v", revision, rec.Err)}
			}
			first = key.Part
			edits = append(slices.Clone(rec.Value.Changes), edits...)
		}
	}
	switch {
	case edits == nil && near > 0:
		return nil, &client.Error{
			Code: client.CodeNotFound, Message: fmt.Sprintf("revision %d changed no %s, or is no longer in the history", revision, j.kind),
			Next: fmt.Sprintf("the closest earlier change is revision %d: %s", near, j.command("history")),
		}
	case edits == nil:
		return nil, &client.Error{
			Code: client.CodeNotFound, Message: fmt.Sprintf("revision %d changed no %s, or is no longer in the history", revision, j.kind),
			Next: j.command("history"),
		}
	case first != 0:
		return nil, &client.Error{
			Code: client.CodeNotFound, Message: fmt.Sprintf("revision %d can't be undone because some of its changes are no longer in the history", revision),
			Next: j.command("history") + " shows the remaining changes",
		}
	}
	return edits, nil
}

// Undo reverts one transaction in the history of kind, unless its resources have changed again since.
func (t *Transaction) Undo(kind client.Kind, req client.UndoRequest) error {
	j := t.registry.journalOf(kind)

	edits, err := j.editsAt(t.tx.Snapshot(), req.Revision)
	if err != nil {
		return err
	}

	t.undoing = true
	var since catalog.Problems
	for _, e := range edits {
		ref, what, err := j.about(e)
		if err != nil {
			return &client.Error{Code: client.CodeConflict, Message: fmt.Sprintf("the history of revision %d can't be read: %v", req.Revision, err)}
		}
		if err := t.caller.authorize(acl.Write, ACLResource(ref.Kind), acl.Request{Namespace: what.Namespace, Name: what.Name}); err != nil {
			return err
		}
		if ref.Kind == client.KindRollout { // restoring an earlier traffic share would bypass the guards
			text, next := fmt.Sprintf("revision %d changed the rollout of %s, which cannot be undone with this command", req.Revision, ref.Name()), shell.Command("meshctl rollout undo %s", ref.Name())
			if len(edits) == 1 {
				return &client.Error{Code: client.CodeConflict, Message: text, Next: next}
			}
			t.result.Warnings = append(t.result.Warnings, text+": "+next)
			continue
		}
		now := j.Collection(ref.Kind).stored(t.tx, ref)
		if !req.Force && !sameOrAbsent(now, e.After) && !sameOrAbsent(now, e.Before) {
			if ref.Kind != client.KindIntention {
				since.Add(string(ref.Kind)+" "+ref.Name(), "was modified after revision %d", req.Revision)
				continue
			}
			since.Add(ref.Name(), "after revision %d: %s; now: %s; before: %s", req.Revision, explain.Summary(e.After), explain.Summary(now), explain.Summary(e.Before))
			continue
		}
		if err := t.restore(ref, e.Before, now); err != nil {
			return err
		}
	}
	if err := since.Err(); err != nil {
		refusal := apierr.Invalid("undo", err)
		refusal.Code, refusal.Message = client.CodeConflict, fmt.Sprintf("resources changed by revision %d have been modified since; nothing was undone", req.Revision)
		refusal.Next = fmt.Sprintf("undo the later changes first (%s), or overwrite them: %s %d --force", j.command("history"), j.command("undo"), req.Revision)
		return refusal
	}
	return nil
}

// AuthorizeRevision returns an error unless the caller may read everything that a revision changed in the history of a kind.
func (r *Registry) AuthorizeRevision(s *state.Snapshot, c Caller, kind client.Kind, revision uint64) error {
	j := r.journalOf(kind)

	edits, err := j.editsAt(s, revision)
	if err != nil {
		return err
	}

	for _, e := range edits {
		ref, what, err := j.about(e)
		if err != nil {
			return err
		}
		if err := c.authorize(acl.Read, ACLResource(ref.Kind), acl.Request{Namespace: what.Namespace, Name: what.Name}); err != nil {
			return err
		}
	}

	return nil
}

func sameOrAbsent(a, b []byte) bool {
	if a == nil || b == nil {
		return a == nil && b == nil
	}
	return sameJSON(a, b)
}

// restore writes a resource's previous version, or deletes the resource if it didn't exist before.
func (t *Transaction) restore(ref client.Ref, before, now []byte) error {
	k := t.registry.Collection(ref.Kind)
	switch {
	case before == nil && now == nil:
		return nil
	case before == nil:
		return t.remove(k, ref, client.AnyRevision)
	}
	decode := k.Decode
	if ref.Kind == client.KindIntention {
		decode = t.registry.decodeStoredIntention
	}
	r, err := decode(before)
	if err != nil {
		return &client.Error{
			Code: client.CodeConflict, Message: "the previous version is no longer valid: " + apierr.From(err).Message, Fields: apierr.From(err).Fields,
			Next: "correct the resource and apply it again",
		}
	}
	return t.Put(r, Precondition{})
}

func (r *Registry) decodeStoredIntention(raw []byte) (Resource, error) {
	var stored storedIntention
	if err := Decode(string(client.KindIntention), raw, &stored); err != nil {
		return nil, err
	}
	return intentionsOf(r.cfg.TrustDomain).resource(intentions.Intention(stored), raw, Expressions{})
}

// storedIntention is a previously stored intention. It was valid when it was written, so only ValidateStored applies to it.
type storedIntention intentions.Intention

// Validate implements the interface that Decode expects.
func (i storedIntention) Validate() error { return intentions.Intention(i).ValidateStored() }
