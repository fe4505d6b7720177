package consulapi

import (
	"cmp"
	"context"
	"errors"
	"reflect"
	"slices"
	"sync"

	"github.com/meshd/meshd/agent/source"
)

// errAborted is the result of an edit whose batch didn't finish, which takes a panic in another request.
var errAborted = errors.New("the change was interrupted: try again")

// A pendingEdit is a change to one registration. Server.writing guards it.
type pendingEdit struct {
	key    string
	change func(*registration) error

	old, updated registration
	err          error
}

// edit changes one registration, and returns once the change is on disk and in effect on this host. change receives the zero
// value if there is no registration, and sets the zero value to remove one. It may run on another goroutine. On error, nothing
// has changed.
func (s *Server) edit(ctx context.Context, key string, change func(*registration) error) error {
	own := &pendingEdit{key: key, change: change, err: errAborted}

	s.mu.Lock()
	s.queued = append(s.queued, own)
	s.mu.Unlock()

	s.writing.Lock()
	defer s.writing.Unlock()

	for {
		edits := takeBatch(s, own)
		if len(edits) == 0 {
			return own.err
		}

		b := newEditBatch(s)
		for _, e := range edits {
			b.add(ctx, e)
		}

		b.commit(ctx)
	}
}

// takeBatch dequeues the oldest edit of each registration, or nothing if an earlier batch included own.
func takeBatch(s *Server, own *pendingEdit) (edits []*pendingEdit) {
	s.mu.Lock()
	defer s.mu.Unlock()

	if !slices.Contains(s.queued, own) {
		return nil
	}

	var later []*pendingEdit
	taken := map[string]bool{}

	for _, e := range s.queued {
		if taken[e.key] {
			later = append(later, e)
			continue
		}

		taken[e.key] = true
		edits = append(edits, e)
	}

	s.queued = later

	return edits
}

// An editBatch is a set of edits to different registrations that share one disk write and one update of the agent. Each edit succeeds
// or fails by itself.
type editBatch struct {
	server *Server
	// registrations includes the accepted edits.
	registrations registrations
	accepted      []*pendingEdit
}

func newEditBatch(s *Server) editBatch {
	return editBatch{server: s, registrations: s.registered().clone()}
}

// add accepts an edit, or sets its result if it is invalid or changes nothing. It may commit the earlier edits first.
func (b *editBatch) add(ctx context.Context, e *pendingEdit) {
	e.old = b.registrations.get(e.key)
	e.updated = e.old

	if err := e.change(&e.updated); err != nil {
		e.err = err
		return
	}

	if reflect.DeepEqual(e.old, e.updated) && b.server.inForce(e.updated) {
		e.err = nil
		return
	}

	err := b.admit(e)
	if err != nil && len(b.accepted) > 0 {
		// An earlier edit may be about to free the port, name or check ID.
		b.commit(ctx)
		*b = newEditBatch(b.server)

		err = b.admit(e)
	}
	if err != nil {
		e.err = err
		return
	}

	b.registrations.put(e.key, e.updated)
	b.accepted = append(b.accepted, e)
}

// admit extends Server.admit to the accepted edits, which aren't active yet and may still be rolled back.
func (b *editBatch) admit(edit *pendingEdit) error {
	r := edit.updated
	if r.ID == "" {
		return nil
	}

	if err := b.server.admit(edit.key, r, b.registrations); err != nil {
		return err
	}

	claims := r.Definition.Claims()

	for _, e := range b.accepted {
		err := cmp.Or(r.checkIDConflict(&e.old), claimConflict(claims, e.updated.Definition.Claims(), originOf(e.key)))
		if err != nil {
			return err
		}
	}

	return nil
}

// commit saves the accepted edits, waits for them to take effect, and sets their results.
func (b *editBatch) commit(ctx context.Context) {
	if len(b.accepted) == 0 {
		return
	}

	if err := b.server.store(b.registrations); err != nil {
		for _, e := range b.accepted {
			e.err = err
		}

		return
	}

	var waits sync.WaitGroup
	for _, e := range b.accepted {
		waits.Go(func() { e.err = b.activate(ctx, e) })
	}
	waits.Wait()

	failed := slices.DeleteFunc(b.accepted, func(e *pendingEdit) bool { return e.err == nil })
	if len(failed) > 0 {
		b.rollBack(ctx, failed)
	}
}

// activate waits for a saved edit to take effect, and gives its new checks their initial status.
func (b *editBatch) activate(ctx context.Context, e *pendingEdit) error {
	if err := b.server.await(ctx, e.old, e.updated); err != nil {
		return err
	}

	for _, c := range e.updated.Checks {
		if !e.old.hasCheck(c.ID) {
			b.server.host.Checks.Assume(source.Key(e.updated.Definition), c.Check.Name, c.Status)
		}
	}

	return nil
}

func (b *editBatch) rollBack(ctx context.Context, failed []*pendingEdit) {
	b.registrations = b.registrations.clone() // readers share the stored map
	for _, e := range failed {
		b.registrations.put(e.key, e.old)
	}

	if err := b.server.store(b.registrations); err != nil {
		for _, e := range failed {
			e.err = errors.Join(e.err, err)
		}

		return
	}

	// A client may read its registration next. An error means that the old one wasn't in effect before either.
	var waits sync.WaitGroup
	for _, e := range failed {
		waits.Go(func() { _ = b.server.await(ctx, e.updated, e.old) })
	}
	waits.Wait()
}
