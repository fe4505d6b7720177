package terraform

import (
	"encoding/json"
	"maps"
	"reflect"
	"slices"
	"sync"

	"github.com/meshd/meshd/server/client"
)

// maxPrerequisites limits how many planned writes are added to another resource's dry run.
const maxPrerequisites = 100

// An object is one mesh resource as a configuration block or the Terraform state describes it.
type object struct {
	ref client.Ref
	// spec is the resource as written, and full is its tree with all defaults. Both are nil if a value isn't known until apply.
	spec json.RawMessage
	full map[string]any
}

func (o object) String() string { return string(o.ref.Kind) + " " + o.ref.Name() }

func (o object) sameRef(other object) bool { return o.ref.Path() == other.ref.Path() }

// A planLedger records what the blocks of one plan do to the mesh. Terraform plans each block separately and in no particular order, so
// whichever of two conflicting blocks is planned second reports the conflict. Terraform starts a new provider for every plan and apply,
// so nothing carries over. The zero value is ready, and its methods are safe for concurrent use.
type planLedger struct {
	mu      sync.Mutex
	entries map[string]*planEntry // by resource path
	// needed holds the entries of the written prerequisites, so that a dry run doesn't scan the whole plan.
	needed []*planEntry
	// incomplete is set if a resource that others may need has a name or value that isn't known yet.
	incomplete bool
	keepsAny   bool
	// applying is set by the first write. During an apply, Terraform plans each change again, but its checks have already run.
	applying bool
	// offline is set once the servers fail to respond to a check.
	offline bool
	// createdTokens and removedTokens hold tokenModel.purpose, and removedTokens is keyed by accessor.
	createdTokens map[string]bool
	removedTokens map[string]string
	// keptTokens holds the accessors of the existing tokens that a block manages.
	keptTokens []string
}

// A planEntry is what the plan does to one resource.
type planEntry struct {
	refreshed bool
	// kept is set if some block manages the resource after the apply.
	kept bool
	// created, written and removed are nil unless a block creates, creates or updates, or deletes the resource.
	created, written, removed *object
}

// entry returns a resource's entry. The caller holds mu.
func (l *planLedger) entry(ref client.Ref) *planEntry {
	if l.entries == nil {
		l.entries = map[string]*planEntry{}
	}
	if l.entries[ref.Path()] == nil {
		l.entries[ref.Path()] = &planEntry{}
	}
	return l.entries[ref.Path()]
}

// update calls change with a resource's entry, and returns the entry as it was before.
func (l *planLedger) update(ref client.Ref, change func(*planEntry)) planEntry {
	l.mu.Lock()
	defer l.mu.Unlock()
	e := l.entry(ref)
	was := *e
	change(e)
	return was
}

func (l *planLedger) refresh(ref client.Ref) {
	l.update(ref, func(e *planEntry) { e.refreshed = true })
}

// refreshed reports whether Terraform has read a resource for this plan. It doesn't during an apply, or for the final plan of a destroy.
func (l *planLedger) refreshed(ref client.Ref) bool {
	return l.update(ref, func(*planEntry) {}).refreshed
}

// kept reports whether a block that has been planned so far manages a resource after the apply.
func (l *planLedger) kept(ref client.Ref) bool { return l.update(ref, func(*planEntry) {}).kept }

// keep records that a block manages o after the apply, and returns what other blocks have planned for it.
func (l *planLedger) keep(o object, written, created bool) planEntry {
	return l.update(o.ref, func(e *planEntry) {
		e.kept, l.keepsAny = true, true
		if written && e.written == nil && isPrerequisite(o.ref.Kind) {
			l.needed = append(l.needed, e)
		}
		if written {
			e.written = &o
			l.incomplete = l.incomplete || o.spec == nil && isPrerequisite(o.ref.Kind)
		}
		if created {
			e.created = &o
		}
	})
}

// keepUnnamed records a block whose resource has no name yet.
func (l *planLedger) keepUnnamed(kind client.Kind) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.keepsAny, l.incomplete = true, l.incomplete || isPrerequisite(kind)
}

// remove records that a block deletes o, and returns what other blocks have planned for it.
func (l *planLedger) remove(o object) planEntry {
	return l.update(o.ref, func(e *planEntry) { e.removed = &o })
}

// destroying reports whether a resource is deleted by terraform destroy, which refreshes in a separate pass and keeps nothing.
func (l *planLedger) destroying(ref client.Ref) bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	return !l.keepsAny && !l.entry(ref).refreshed
}

// isPrerequisite reports whether the servers may accept another resource only after one of this kind was written.
func isPrerequisite(kind client.Kind) bool {
	return !slices.Contains([]client.Kind{client.KindNode, client.KindIntention, client.KindJoinRule}, kind)
}

// prerequisites returns the planned writes that the given ones may depend on. If ok is false, some are unknown or there are too many.
func (l *planLedger) prerequisites(of []object) (all []object, ok bool) {
	l.mu.Lock()
	defer l.mu.Unlock()
	for _, e := range l.needed {
		if len(all) > maxPrerequisites {
			break
		}
		if !slices.ContainsFunc(of, e.written.sameRef) {
			all = append(all, *e.written)
		}
	}
	return all, !l.incomplete && len(all) <= maxPrerequisites
}

// writes returns the planned writes whose specs are known.
func (l *planLedger) writes() (all []object) {
	l.mu.Lock()
	defer l.mu.Unlock()
	for _, e := range l.entries {
		if e.written != nil && e.written.spec != nil {
			all = append(all, *e.written)
		}
	}
	return all
}

// removals returns the resources that the plan deletes so far.
func (l *planLedger) removals() (all []client.Ref) {
	l.mu.Lock()
	defer l.mu.Unlock()
	for _, e := range l.entries {
		if e.removed != nil {
			all = append(all, e.removed.ref)
		}
	}
	return all
}

// createToken records a new API token, and reports whether the plan deletes one with the same purpose.
func (l *planLedger) createToken(purpose string) bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.createdTokens == nil {
		l.createdTokens = map[string]bool{}
	}
	l.createdTokens[purpose] = true
	return slices.Contains(slices.Collect(maps.Values(l.removedTokens)), purpose)
}

// removeToken records a deleted API token, and reports whether the plan creates one with the same purpose.
func (l *planLedger) removeToken(accessor, purpose string) bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.removedTokens == nil {
		l.removedTokens = map[string]string{}
	}
	l.removedTokens[accessor] = purpose
	return l.createdTokens[purpose]
}

// keepToken records that a block manages an existing API token, and reports whether the plan deletes it.
func (l *planLedger) keepToken(accessor string) bool {
	l.mu.Lock()
	defer l.mu.Unlock()

	l.keptTokens = append(l.keptTokens, accessor)
	_, removed := l.removedTokens[accessor]

	return removed && !l.applying
}

// keepsToken reports whether keepToken was called for a token. During an apply, that doesn't count, because the block may have replaced it.
func (l *planLedger) keepsToken(accessor string) bool {
	l.mu.Lock()
	defer l.mu.Unlock()

	return slices.Contains(l.keptTokens, accessor) && !l.applying
}

// tokenRemovals returns the accessors of the API tokens that the plan deletes so far.
func (l *planLedger) tokenRemovals() []string {
	l.mu.Lock()
	defer l.mu.Unlock()
	return slices.Collect(maps.Keys(l.removedTokens))
}

func (l *planLedger) startApply() {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.applying = true
}

func (l *planLedger) goOffline() {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.offline = true
}

// status reports whether the apply has started, and whether the servers have failed to respond.
func (l *planLedger) status() (applying, offline bool) {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.applying, l.offline
}

// differs reports whether two descriptions of a resource are known to be different.
func (o object) differs(other object) bool {
	return o.full != nil && other.full != nil && !reflect.DeepEqual(o.full, other.full)
}
