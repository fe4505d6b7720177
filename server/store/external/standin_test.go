package external_test

import (
	"context"
	"crypto/rand"
	"log/slog"
	"maps"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/meshd/meshd/server/store"
	"github.com/meshd/meshd/server/store/external"
	"github.com/meshd/meshd/tests/testutil/check"
)

// standIn is an in-memory stand-in for etcd, for tests on a fake clock. Its leases don't expire. The tests in
// tests/fault/stores use the real stores.
type standIn struct {
	mu      sync.Mutex
	data    contents
	changed chan struct{}
	breaks  int // how often the open watches were broken
	calls   map[string]int
	fault   fault
}

// contents is what a backup of the stand-in holds.
type contents struct {
	pairs   map[string]external.Pair
	leases  map[string]string // by key
	history []store.Commit
}

func (c contents) clone() contents {
	return contents{maps.Clone(c.pairs), maps.Clone(c.leases), slices.Clone(c.history)}
}

// fault can delay or fail a server's call before the stand-in handles it.
type fault func(ctx context.Context, server, call string) error

func newStandIn() *standIn {
	return &standIn{
		data:    contents{pairs: map[string]external.Pair{}, leases: map[string]string{}},
		changed: make(chan struct{}), calls: map[string]int{},
	}
}

// start runs an engine until the test ends.
func (s *standIn) start(t *testing.T, name string, seen store.Position) *external.Engine {
	t.Helper()

	e := external.New(external.Config{
		Kind: "stand-in", Endpoints: []external.Endpoint{client{s, name}}, Self: external.Server{Name: name}, Seen: seen,
	}, slog.New(slog.DiscardHandler))
	go func() { _ = e.Run(t.Context()) }()
	t.Cleanup(func() {
		check.NoError(t, e.Close())
		time.Sleep(time.Second) // the fake clock stops with the test, so let the calls in flight return
	})

	return e
}

// inject replaces the fault, breaks the open watches, and resets the call counts.
func (s *standIn) inject(f fault) {
	s.mu.Lock()
	defer s.mu.Unlock()

	s.fault, s.calls = f, map[string]int{}
	s.breaks++
	s.notify()
}

func (s *standIn) notify() {
	close(s.changed)
	s.changed = make(chan struct{})
}

func (s *standIn) count(call string) int {
	s.mu.Lock()
	defer s.mu.Unlock()

	return s.calls[call]
}

func (s *standIn) backUp() contents {
	s.mu.Lock()
	defer s.mu.Unlock()

	return s.data.clone()
}

func (s *standIn) restore(backup contents) {
	s.mu.Lock()
	defer s.mu.Unlock()

	s.data = backup.clone()
	s.breaks++
	s.notify()
}

func (s *standIn) list(prefixes ...string) (pairs []external.Pair) {
	s.mu.Lock()
	defer s.mu.Unlock()

	for key, pair := range s.data.pairs {
		if slices.ContainsFunc(prefixes, func(prefix string) bool { return strings.HasPrefix(key, prefix) }) {
			pairs = append(pairs, pair)
		}
	}

	return pairs
}

func (s *standIn) apply(w external.Write) (uint64, error) {
	s.mu.Lock()
	defer s.mu.Unlock()

	for _, c := range w.Checks {
		if s.data.pairs[c.Key].ModRevision != c.ModRevision {
			return 0, store.ErrConflict
		}
	}

	revision := uint64(len(s.data.history) + 1)
	for _, op := range w.Ops {
		delete(s.data.pairs, op.Key)
		if !op.Delete {
			pair := store.Pair{Key: op.Key, Value: op.Value, ModRevision: revision}
			s.data.pairs[op.Key], s.data.leases[op.Key] = external.Pair{Pair: pair, Leased: w.Lease != ""}, w.Lease
		}
	}
	if w.Drop != "" {
		maps.DeleteFunc(s.data.pairs, func(key string, _ external.Pair) bool { return strings.HasPrefix(key, w.Drop) })
	}
	s.data.history = append(s.data.history, store.Commit{Revision: revision, Ops: w.Ops})
	s.notify()

	return revision, nil
}

// client is one server's external.Endpoint for the stand-in.
type client struct {
	*standIn

	server string
}

// enter counts a call, and applies the fault to it.
func (c client) enter(ctx context.Context, call string) error {
	time.Sleep(time.Millisecond) // the round trip, which also lets the clock advance during a busy loop

	c.mu.Lock()
	c.calls[call]++
	injected := c.fault
	c.mu.Unlock()

	if injected == nil || ctx.Err() != nil {
		return ctx.Err()
	}

	return injected(ctx, c.server, call)
}

func (client) Address() string                             { return "memory" }
func (client) Close() error                                { return nil }
func (c client) CheckQuota(ctx context.Context) error      { return c.enter(ctx, "quota") }
func (c client) Renew(ctx context.Context, _ string) error { return c.enter(ctx, "renew") }

func (c client) Read(ctx context.Context, prefixes ...string) ([]external.Pair, error) {
	call := "read"
	if len(prefixes) > 1 {
		call = "load"
	}
	err := c.enter(ctx, call)

	return c.list(prefixes...), err
}

func (c client) Count(ctx context.Context, prefix string) (int, error) {
	err := c.enter(ctx, "count")

	return len(c.list(prefix)), err
}

func (c client) Write(ctx context.Context, w external.Write) (uint64, error) {
	call := "write"
	switch last := w.Ops[len(w.Ops)-1].Key; {
	case w.Checks[0].Key != "meta/stage":
	case last == external.HeadKey:
		call = "activate"
	case strings.HasPrefix(last, "g/"):
		call = "batch"
	default:
		call = "stage"
	}
	if err := c.enter(ctx, call); err != nil {
		return 0, err
	}

	revision, err := c.apply(w)
	if err != nil {
		return 0, err
	}

	return revision, c.enter(ctx, call+" applied")
}

func (c client) Watch(ctx context.Context, after uint64, apply func([]store.Commit) error) error {
	c.mu.Lock()
	opened := c.breaks
	c.mu.Unlock()

	err := c.enter(ctx, "watch")
	for err == nil {
		c.mu.Lock()
		history, changed, broken := c.data.history, c.changed, c.breaks != opened
		c.mu.Unlock()

		switch newest := uint64(len(history)); {
		case broken:
			err = errReset
		case after < newest:
			err = apply(history[after:])
			after = newest
		default:
			select {
			case <-changed:
			case <-ctx.Done():
				err = ctx.Err()
			}
		}
	}

	return err
}

func (c client) Grant(ctx context.Context) (string, time.Duration, error) {
	return rand.Text(), 6 * time.Second, c.enter(ctx, "grant")
}

func (c client) Revoke(ctx context.Context, lease string) error {
	if err := c.enter(ctx, "revoke"); err != nil {
		return err
	}

	c.mu.Lock()
	defer c.mu.Unlock()
	maps.DeleteFunc(c.data.pairs, func(key string, _ external.Pair) bool { return c.data.leases[key] == lease })

	return nil
}
