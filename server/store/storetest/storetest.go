// Package storetest is the conformance suite for store.Engine. It tests only what the interface guarantees, so it also works
// for engines backed by an external store.
package storetest

import (
	"context"
	"errors"
	"fmt"
	"testing"
	"testing/synctest"
	"time"

	"github.com/google/go-cmp/cmp"

	"github.com/meshd/meshd/server/store"
)

// waitTimeout bounds every wait of the suite. An engine that works never reaches it.
const waitTimeout = 60 * time.Second

// Factory makes the engines that are tested.
type Factory struct {
	// Open returns a running member of a new, empty store. It registers its own cleanup.
	Open func(t *testing.T) store.Engine
	// Peer returns another member of e's store. It is nil for single-member engines, which skip the tests that need two.
	Peer func(t *testing.T, e store.Engine) store.Engine
	// Elect ensures that e becomes the leader when it campaigns. It is nil if the first member to campaign wins.
	Elect func(t *testing.T, e store.Engine)
	// Reopen closes e and opens the same data again, as after a restart. Nil for engines that
	// store nothing.
	Reopen func(t *testing.T, e store.Engine) store.Engine
	// FakeClock runs each test in a testing/synctest bubble, where a busy machine can't cause an election. The engine must not use real sockets.
	FakeClock bool
}

// Run tests the engines that f makes.
func Run(t *testing.T, f Factory) {
	t.Helper()
	s := suite{Factory: f}
	s.run(t, "transactions are all or nothing", s.transactions)
	s.run(t, "conflicts tell the key", s.conflicts)
	s.run(t, "limits", s.limits)
	s.run(t, "keys", s.keys)
	s.run(t, "caller keeps its slices", s.ownership)
	s.run(t, "prefixes are isolated", s.prefixes)
	s.run(t, "compare-and-set under concurrency", s.counter)
	s.run(t, "batches are atomic", s.atomicBatches)
	s.run(t, "batches coalesce and lose no deletion", s.coalescing)
	s.run(t, "a deletion reaches a watcher that has the key", s.deletions)
	s.run(t, "watch resumes", s.resumption)
	s.run(t, "watch resets", s.resets)
	s.run(t, "watch waits", s.waiting)
	s.run(t, "stage", s.stage)
	s.run(t, "stage is exclusive", s.stageLost)
	s.run(t, "activate misses no write", s.activateConflict)
	s.run(t, "replace", s.replace)
	s.run(t, "cancelled contexts", s.cancelled)
	s.run(t, "close wakes waiters", s.closing)
	s.run(t, "lead", s.lead)
	s.run(t, "lead is fenced", s.fencing)
	s.run(t, "restart keeps everything", s.restart)
	s.run(t, "members agree", s.members)
	s.run(t, "random histories equal a map", s.model)
}

type suite struct{ Factory }

func (s suite) run(t *testing.T, name string, test func(*testing.T)) {
	t.Helper()

	if !s.FakeClock {
		t.Run(name, test)
		return
	}

	t.Run(name, func(t *testing.T) { synctest.Test(t, test) })
}

func (s suite) elect(t *testing.T, e store.Engine) {
	t.Helper()
	if s.Elect != nil {
		s.Elect(t, e)
	}
}

// short returns a context that bounds one test.
func short(t *testing.T) context.Context {
	t.Helper()
	ctx, stop := context.WithTimeout(t.Context(), waitTimeout)
	t.Cleanup(stop)
	return ctx
}

func put(key, value string) store.Op { return store.Op{Key: key, Value: []byte(value)} }
func del(key string) store.Op        { return store.Op{Key: key, Delete: true} }

func commit(t *testing.T, e store.Engine, ops ...store.Op) store.Position {
	t.Helper()
	return commitTxn(t, e, store.Txn{Ops: ops})
}

// commitTxn commits txn. It tries again while there is no leader.
func commitTxn(t *testing.T, e store.Engine, txn store.Txn) store.Position {
	t.Helper()
	ctx := short(t)
	for {
		p, err := e.Commit(ctx, txn)
		if errors.Is(err, store.ErrNoLeader) && ctx.Err() == nil {
			continue
		}
		if err != nil {
			t.Fatalf("commit %v: %v", txn, err)
		}
		return p
	}
}

// contents is a state as text, easy to compare.
type contents map[string]string

func list(t *testing.T, e store.Engine, prefix string) (contents, store.Position) {
	t.Helper()
	snapshot, err := e.List(short(t), prefix)
	if err != nil {
		t.Fatalf("list %q: %v", prefix, err)
	}
	got := contents{}
	last := ""
	for _, p := range snapshot.Pairs {
		if p.Key <= last {
			t.Fatalf("list %q: key %q follows %q", prefix, p.Key, last)
		}
		if p.ModRevision == 0 || p.ModRevision > snapshot.Position.Revision {
			t.Fatalf("list %q: key %q has revision %d at %v", prefix, p.Key, p.ModRevision, snapshot.Position)
		}
		last = p.Key
		got[p.Key] = string(p.Value)
	}
	return got, snapshot.Position
}

func expect(t *testing.T, what string, got, want contents) {
	t.Helper()
	if diff := cmp.Diff(want, got); diff != "" {
		t.Fatalf("%s (-want +got):\n%s", what, diff)
	}
}

// barrier returns the position of a barrier, after which List on e is
// linearizable.
func barrier(t *testing.T, e store.Engine) store.Position {
	t.Helper()
	p, err := e.Barrier(short(t))
	if err != nil {
		t.Fatalf("barrier: %v", err)
	}
	return p
}

// reader applies a Watcher's batches to a state, and checks the guarantees of Batch.
type reader struct {
	watcher store.Watcher
	prefix  string
	at      store.Position
	state   contents
	batches int
	resets  int
	changes int
}

func newReader(ctx context.Context, e store.Engine, prefix string, after store.Position, state contents) *reader {
	if state == nil {
		state = contents{}
	}
	return &reader{watcher: e.Watch(ctx, prefix, after), prefix: prefix, at: after, state: state}
}

// next reads one batch.
func (r *reader) next(ctx context.Context) error {
	b, err := r.watcher.Next(ctx)
	if err != nil {
		return err
	}
	if err := r.apply(b); err != nil {
		return fmt.Errorf("batch %v to %v (reset %v): %w", b.From, b.To, b.Reset, err)
	}
	return nil
}

func (r *reader) apply(b store.Batch) error {
	if b.From != r.at {
		return fmt.Errorf("it follows one that ended at %v", r.at)
	}
	if !b.Reset && (b.From.Generation != b.To.Generation || b.To.Revision <= b.From.Revision) {
		return errors.New("it does not go forward")
	}
	if b.Reset {
		r.resets++
		r.state = contents{}
		if len(b.Deletes) > 0 {
			return fmt.Errorf("a reset deletes %q", b.Deletes)
		}
	}
	last := ""
	for _, p := range b.Puts {
		if p.Key <= last || len(p.Key) < len(r.prefix) || p.Key[:len(r.prefix)] != r.prefix {
			return fmt.Errorf("key %q after %q under prefix %q", p.Key, last, r.prefix)
		}
		if p.ModRevision == 0 || p.ModRevision > b.To.Revision || !b.Reset && p.ModRevision <= b.From.Revision {
			return fmt.Errorf("key %q has revision %d", p.Key, p.ModRevision)
		}
		last = p.Key
		r.state[p.Key] = string(p.Value)
	}
	last = ""
	for _, key := range b.Deletes {
		if key <= last || len(key) < len(r.prefix) || key[:len(r.prefix)] != r.prefix {
			return fmt.Errorf("deletion of %q after %q under prefix %q", key, last, r.prefix)
		}
		last = key
		delete(r.state, key)
	}
	r.at = b.To
	r.batches++
	r.changes += len(b.Puts) + len(b.Deletes)
	return nil
}

// until reads batches until the reader has reached p.
func (r *reader) until(t *testing.T, p store.Position) {
	t.Helper()
	ctx := short(t)
	for !r.at.Covers(p) {
		if err := r.next(ctx); err != nil {
			t.Fatalf("watch %q at %v, waiting for %v: %v", r.prefix, r.at, p, err)
		}
	}
}
