package terraform

import (
	"crypto/rand"
	"slices"
	"sync"

	"github.com/meshd/meshd/server/client"
)

// A ledger records the resources that this run has written. When a configuration block is renamed,
// Terraform creates the new resource and deletes the old one, concurrently and in any order. Both
// are the same resource in the mesh, so the delete must be skipped. The same applies to a replacement with create_before_destroy.
type ledger struct {
	mu      sync.Mutex
	entries map[string]*entry
}

type entry struct {
	mu      sync.Mutex
	written bool
}

// hold locks these resources against other writes and deletes in this run. To avoid deadlock,
// a caller must release its locks before acquiring more.
func (l *ledger) hold(refs ...client.Ref) *held {
	h := &held{entries: map[string]*entry{}}
	paths := make([]string, len(refs))
	for i, ref := range refs {
		paths[i] = ref.Path()
	}
	slices.Sort(paths) // a consistent lock order prevents deadlock
	for _, path := range slices.Compact(paths) {
		l.mu.Lock()
		if l.entries == nil {
			l.entries = map[string]*entry{}
		}
		e := l.entries[path]
		if e == nil {
			e = &entry{}
			l.entries[path] = e
		}
		l.mu.Unlock()
		e.mu.Lock()
		h.entries[path] = e
	}
	return h
}

// written reports whether this run wrote a resource. It waits for a write in progress.
func (l *ledger) written(ref client.Ref) bool {
	h := l.hold(ref)
	defer h.drop()

	return h.written(ref)
}

type held struct{ entries map[string]*entry }

// release unlocks the resources, and marks them as written if err is nil.
func (h *held) release(err error) {
	for _, e := range h.entries {
		e.written = e.written || err == nil
		e.mu.Unlock()
	}
}

// drop unlocks the resources without marking them as written.
func (h *held) drop() {
	for _, e := range h.entries {
		e.mu.Unlock()
	}
}

// written reports whether this run wrote a resource that is held.
func (h *held) written(ref client.Ref) bool { return h.entries[ref.Path()].written }

// A tokenLedger is the ledger for API tokens. A token has no ID until it is created, so writes are serialized.
type tokenLedger struct {
	mu   sync.Mutex
	made map[string]bool // by accessor
	// run is a value that lets this run reuse the secret of a token that it deleted, as Terraform does to renew an expired token or rename its block.
	// It is never stored, so the secret is revoked for any later run.
	run string
}

// handover returns run. The caller holds mu.
func (l *tokenLedger) handover() string {
	if l.run == "" {
		l.run = rand.Text()
	}
	return l.run
}

// create records the token that write creates or finds. The same secret with the same permissions is the same token.
func (l *tokenLedger) create(write func(handover string) (client.NewToken, error)) (client.NewToken, error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	made, err := write(l.handover())
	if err == nil {
		if l.made == nil {
			l.made = map[string]bool{}
		}
		l.made[made.Token.Accessor] = true
	}
	return made, err
}

// written reports whether this run created or found a token.
func (l *tokenLedger) written(accessor string) bool {
	l.mu.Lock()
	defer l.mu.Unlock()

	return l.made[accessor]
}

// delete calls remove, unless another configuration block now manages the token.
func (l *tokenLedger) delete(accessor string, remove func(handover string) error) error {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.made[accessor] {
		return nil
	}
	return remove(l.handover())
}
