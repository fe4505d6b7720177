package resource

import (
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/meshd/meshd/internal/shell"
	"github.com/meshd/meshd/server/acl"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/internal/apierr"
	"github.com/meshd/meshd/server/state"
)

func sets() Collection {
	t := byName(client.KindSet, state.Sets, func(s state.Set) string { return s.Name })
	t.status = func(s *state.Snapshot, k string) any {
		return client.SetStatus{Members: append([]client.Ref{}, membersOf(s, k)...)}
	}
	t.touched = func(s *state.Snapshot, c state.Change) []string {
		m, ok := state.SetMembers.Key(c)
		if !ok {
			return nil
		}
		if rec, ok := state.SetMembers.Get(s, m); ok {
			return []string{rec.Value.Set}
		}
		return state.Sets.Keys(s) // the affected set can no longer be determined
	}
	t.readOnly = "they are created by applying files as a set: meshctl apply --set NAME -f PATH"
	return t
}

func memberOf(r client.Ref) state.Member {
	return state.Member{Kind: string(r.Kind), Name: strings.Join(r.Parts, "/")}
}

// SetOf returns the name of the set that a resource belongs to, or "".
func SetOf(s *state.Snapshot, r client.Ref) string {
	member, _ := state.SetMembers.Get(s, memberOf(r))
	return member.Value.Set
}

func membersOf(s *state.Snapshot, set string) (all []client.Ref) {
	for m := range s.MembersOf(set) {
		all = append(all, client.Ref{Kind: client.Kind(m.Kind), Parts: strings.Split(m.Name, "/")})
	}
	return all
}

// leaveSet removes a deleted resource's set membership.
func leaveSet(tx *state.Tx, r client.Ref) {
	if _, member := state.SetMembers.Get(tx.Snapshot(), memberOf(r)); member {
		state.SetMembers.Delete(tx, memberOf(r))
	}
}

// applySet writes resources as a set, regardless of their number.
func (t *Transaction) applySet(req client.ApplyRequest, resources []Resource, now time.Time) error {
	t.pruneConnected = req.PruneConnected && !req.RefuseConnected
	_, exists := state.Sets.Get(t.tx, req.Set)
	there := map[state.Member]bool{}
	for i, r := range resources {
		if err := t.Put(r, Precondition{}); err != nil {
			return err
		}
		if err := t.join(req.Set, r.Ref(), t.result.Changes[i].Name); err != nil {
			return err
		}
		if err := t.undoPrune(req.Set, r.Ref()); err != nil {
			return err
		}
		there[memberOf(r.Ref())] = true
	}
	left := slices.DeleteFunc(membersOf(t.tx.Snapshot(), req.Set), func(r client.Ref) bool { return there[memberOf(r)] })
	if req.Prune {
		if err := t.removeMembers(req.Set, left); err != nil {
			return err
		}
	} else if len(left) > 0 {
		var names []string
		for _, r := range left {
			names = append(names, string(r.Kind)+" "+strings.Join(r.Parts, "/"))
		}
		t.result.Warnings = append(t.result.Warnings, fmt.Sprintf("set %s contains resources that are no longer in the files: %s; use --prune to delete them", req.Set, apierr.SomeOf(names)))
	}
	if exists && !t.tx.Changes() {
		return nil
	}
	return state.Sets.Put(t.tx, req.Set, state.Set{Name: req.Set, Updated: now, By: t.caller.Who.String()})
}

// join adds a resource to a set. A resource can belong to only one set.
func (t *Transaction) join(set string, r client.Ref, name string) error {
	m := memberOf(r)
	if rec, is := state.SetMembers.Get(t.tx.Snapshot(), m); is && rec.Value.Set == set {
		return nil
	}
	if rec, is := state.SetMembers.Get(t.tx, m); is {
		return &client.Error{
			Code: client.CodeConflict, Message: fmt.Sprintf("%s %s belongs to set %s", r.Kind, name, rec.Value.Set),
			Next: fmt.Sprintf("remove it from one of the sets; %s deletes the existing set but keeps its resources",
				shell.Command("meshctl delete set %s", rec.Value.Set)),
		}
	}
	t.forgetManager(r)
	return state.SetMembers.Put(t.tx, m, state.Membership{Set: set})
}

// removeMembers deletes resources that belong to a set. It skips resources that are already gone, and kinds that only newer versions know.
func (t *Transaction) removeMembers(set string, members []client.Ref) error {
	t.registry.sortForRemoval(members)
	for _, r := range members {
		k := t.registry.Collection(r.Kind)
		if k == nil {
			continue
		}
		what, err := k.ScopeOf(r)
		if err != nil {
			return err
		}
		if err := t.caller.authorize(acl.Write, ACLResource(r.Kind), what); err != nil {
			return err
		}
		if err := t.prune(set, k, r); err != nil && client.CodeOf(err) != client.CodeNotFound {
			return err
		}
		state.SetMembers.Delete(t.tx, memberOf(r))
	}
	return t.reviewConnected(set, members)
}

// RemoveSet deletes a set and, if prune is set, its members.
func (t *Transaction) RemoveSet(name string, prune bool) error {
	old, ok := state.Sets.Get(t.tx, name)
	if !ok {
		return Missing(t.caller, t.registry.Collection(client.KindSet), t.tx.Snapshot(), client.Ref{Kind: client.KindSet, Parts: []string{name}})
	}
	members := membersOf(t.tx.Snapshot(), name)
	if prune {
		if err := t.removeMembers(name, members); err != nil {
			return err
		}
	}
	for _, r := range members {
		state.SetMembers.Delete(t.tx, memberOf(r))
	}
	state.Sets.Delete(t.tx, name)
	t.add(nil, client.Change{Kind: client.KindSet, Name: name, Change: client.ChangeDeleted, Before: old.Raw})
	return t.reservePruned(name, members)
}
