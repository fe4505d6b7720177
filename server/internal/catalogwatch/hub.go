package catalogwatch

import (
	"bytes"
	"context"
	"reflect"
	"sync"
	"time"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/catalogpb"
	"github.com/meshd/meshd/internal/changes"
	"github.com/meshd/meshd/server/acl"
	"github.com/meshd/meshd/server/state"
)

const (
	// After waking watches, the hub wakes none for pausePerWatch each, up to maxHubPause. A large fleet then
	// receives a burst of changes in one message per agent.
	pausePerWatch = 200 * time.Microsecond
	maxHubPause   = 500 * time.Millisecond
	// expiryInterval is how often tokens are checked for expiry while the state doesn't change.
	expiryInterval = time.Second
	// maxQueuedSteps is how far a watch can fall behind before it gets the whole catalog instead.
	maxQueuedSteps = 4096
)

// A hub evaluates and encodes each change once, filters it once per token, and queues the result for
// that token's watches. It does no work while there are no watches. It is safe for concurrent use.
type hub struct {
	cfg       *Config
	activated changes.Signal

	mu       sync.Mutex
	snapshot *state.Snapshot // what tables reflect
	tables   []*catalogTable
	views    map[string]*tokenView // by the hash of the token's secret
}

// A tokenView is the state that the watches of one token share. It is guarded by hub.mu.
type tokenView struct {
	hash string
	// who was computed from record and book.
	who    acl.Identity
	record []byte
	book   *acl.Book
	// rejected is closed when the token is no longer valid.
	rejected chan struct{}
	// digests caches the digest of each bucket's visible records.
	digests map[uint32][]byte
	// queued is set if the watches have updates, but haven't been woken yet.
	queued bool
	// position is that of the latest update. Every watch reaches it, even if nothing else changes.
	position catalog.Position
	watches  map[*catalogWatch]struct{}
}

// A catalogWatch is one agent's subscription.
type catalogWatch struct {
	node    string
	view    *tokenView
	ready   chan struct{} // has a value if pending should be sent
	pending catalogBatch  // guarded by hub.mu
}

// A catalogBatch holds the updates that a watch hasn't sent yet.
type catalogBatch struct {
	steps              [][][]byte // each step is a list of encoded records, shared with other watches
	full, tokenChanged bool
	position           catalog.Position
}

// run follows the state until ctx is done.
func (h *hub) run(ctx context.Context) {
	var pause <-chan time.Time

	for ctx.Err() == nil {
		activated := h.activated.Next()

		var changed <-chan struct{}
		var expiry <-chan time.Time

		h.mu.Lock()
		if len(h.views) > 0 {
			h.advance()
			changed = h.cfg.State.Changed(h.snapshot)
			expiry = changes.Beat(expiryInterval)
		} else {
			h.snapshot, h.tables = nil, nil
		}

		if pause == nil {
			pause = h.wakeWatches()
		}
		h.mu.Unlock()

		select {
		case <-ctx.Done():
		case <-activated:
		case <-changed:
		case <-expiry:
		case <-pause:
			pause = nil
		}
	}
}

// wakeWatches wakes the watches that have updates, and returns the pause that follows, or nil. It requires h.mu.
func (h *hub) wakeWatches() <-chan time.Time {
	var pause time.Duration

	for _, view := range h.views {
		if !view.queued {
			continue
		}

		view.queued = false

		for watch := range view.watches {
			watch.wake()
			pause += pausePerWatch
		}
	}

	if pause == 0 {
		return nil
	}

	return time.After(min(pause, maxHubPause))
}

// advance moves to the newest snapshot, and queues the changes. Tokens are checked against
// the snapshot that the records come from, so nothing written after a revocation is sent. It requires h.mu.
func (h *hub) advance() {
	changed, rescanned := h.updateTables()
	now := h.cfg.Now()

	for hash, view := range h.views {
		valid, tokenChanged, rulesChanged := view.authenticate(h.snapshot, now)
		if !valid {
			close(view.rejected)
			delete(h.views, hash)

			continue
		}

		if h.cfg.TokenUsed != nil {
			token, _ := state.ValidToken(h.snapshot, hash)
			h.cfg.TokenUsed(hash, token, now)
		}

		if rulesChanged {
			clear(view.digests)
		}

		var step [][]byte

		for _, record := range changed {
			if acl.May(view.who, record.permission) {
				step = append(step, record.encoded)
				delete(view.digests, record.bucket)
			}
		}

		// After a rescan, agents need the position even if nothing else changed: a restore can lower it.
		if len(step) == 0 && !tokenChanged && !rescanned {
			continue
		}

		view.queued = true
		view.position = h.snapshot.Position()

		for watch := range view.watches {
			watch.enqueue(step, tokenChanged, rulesChanged)
		}
	}
}

// updateTables returns the records that changed, and whether it had to scan the whole state to find them.
func (h *hub) updateTables() (changed []catalogRecord, rescanned bool) {
	var writes []state.Change
	var incremental bool

	if h.snapshot == nil {
		h.snapshot = h.cfg.State.Snapshot()
		h.tables = newCatalogTables(h.cfg.CountCallers)
	} else {
		h.snapshot, writes, incremental = h.cfg.State.Changes(h.snapshot)
	}

	for _, table := range h.tables {
		if incremental {
			changed = append(changed, table.apply(table.follower.Step(h.snapshot, writes))...)
		} else {
			changed = append(changed, table.rescan(h.snapshot)...)
		}
	}

	return changed, !incremental
}

// subscribe starts a watch that is at least as new as the server's state. It returns nil if the token is invalid.
func (h *hub) subscribe(node, hash string) *catalogWatch {
	candidate := &tokenView{
		hash:     hash,
		rejected: make(chan struct{}),
		digests:  map[uint32][]byte{},
		watches:  map[*catalogWatch]struct{}{},
	}

	// An invalid token must not make the server load the tables.
	valid, _, _ := candidate.authenticate(h.cfg.State.Snapshot(), h.cfg.Now())
	if !valid {
		return nil
	}

	h.mu.Lock()
	defer h.mu.Unlock()

	if len(h.views) == 0 {
		h.activated.Announce()
	}

	if h.snapshot != h.cfg.State.Snapshot() {
		h.advance()
	}

	if h.views[hash] == nil {
		valid, _, _ = candidate.authenticate(h.snapshot, h.cfg.Now())
		if !valid {
			return nil
		}

		candidate.position = h.snapshot.Position()
		h.views[hash] = candidate
	}

	watch := &catalogWatch{node: node, view: h.views[hash], ready: make(chan struct{}, 1)}
	watch.view.watches[watch] = struct{}{}
	watch.enqueue(nil, true, true)
	watch.wake()

	return watch
}

// flush makes a node's watches of a token send their updates without the usual pause. It returns the position at which
// those watches are as new as the server's state.
func (h *hub) flush(node, hash string) catalog.Position {
	h.mu.Lock()
	defer h.mu.Unlock()

	if h.views[hash] != nil && h.snapshot != h.cfg.State.Snapshot() {
		h.advance()
	}

	view := h.views[hash]
	if view == nil {
		return h.cfg.State.Snapshot().Position() // a later watch starts there
	}

	if view.queued {
		for watch := range view.watches {
			if watch.node == node {
				watch.wake()
			}
		}
	}

	return view.position
}

// unsubscribe ends a watch, and returns the last valid identity of its token.
func (h *hub) unsubscribe(watch *catalogWatch) acl.Identity {
	h.mu.Lock()
	defer h.mu.Unlock()

	view := watch.view
	delete(view.watches, watch)

	if len(view.watches) == 0 && h.views[view.hash] == view {
		delete(h.views, view.hash)
	}

	return view.who
}

// take removes and returns a watch's pending updates. It reports false if the token was rejected.
func (h *hub) take(watch *catalogWatch) (catalogBatch, bool) {
	h.mu.Lock()
	defer h.mu.Unlock()

	view := watch.view
	if view.isRejected() {
		return catalogBatch{}, false
	}

	select {
	case <-watch.ready: // this batch includes what was queued since the watch woke up
	default:
	}

	batch := watch.pending
	batch.position = h.snapshot.Position()
	watch.pending = catalogBatch{}

	return batch, true
}

// readBucket returns the records in a bucket that a token can see, and whether they differ from the agent's digest.
func (h *hub) readBucket(view *tokenView, number uint32, digest []byte) (visible [][]byte, differs bool) {
	h.mu.Lock()
	defer h.mu.Unlock()

	current, cached := view.digests[number]
	if view.isRejected() || cached && bytes.Equal(current, digest) {
		return nil, false
	}

	var sums []catalogpb.Sum

	for _, table := range h.tables {
		for _, record := range table.buckets[number] {
			if !acl.May(view.who, record.permission) {
				continue
			}

			visible = append(visible, record.encoded)
			if !cached {
				sums = append(sums, record.sum)
			}
		}
	}

	if !cached {
		current = catalogpb.Digest(sums)
		view.digests[number] = current
	}

	return visible, !bytes.Equal(current, digest)
}

// authenticate checks the token against a snapshot, and reports what changed since the last check.
func (v *tokenView) authenticate(s *state.Snapshot, now time.Time) (valid, tokenChanged, rulesChanged bool) {
	token, ok := state.ValidToken(s, v.hash)
	if !ok || token.Expired(now) {
		return false, false, false
	}

	record, _ := state.Tokens.Get(s, v.hash)

	sameRecord := bytes.Equal(record.Raw, v.record)
	if sameRecord && s.Access() == v.book {
		return true, false, false
	}

	who := token.Identity(now, s.Access())
	rulesChanged = !reflect.DeepEqual(who.Rules(), v.who.Rules())
	v.who, v.record, v.book = who, record.Raw, s.Access()

	return true, rulesChanged || !sameRecord, rulesChanged
}

// isRejected needs no lock.
func (v *tokenView) isRejected() bool {
	select {
	case <-v.rejected:
		return true
	default:
		return false
	}
}

// enqueue never blocks, so that a slow agent delays no other.
func (w *catalogWatch) enqueue(step [][]byte, tokenChanged, full bool) {
	pending := &w.pending
	pending.tokenChanged = pending.tokenChanged || tokenChanged
	pending.full = pending.full || full || len(pending.steps) >= maxQueuedSteps

	if pending.full {
		pending.steps = nil
	} else {
		pending.steps = append(pending.steps, step)
	}
}

func (w *catalogWatch) wake() {
	select {
	case w.ready <- struct{}{}:
	default:
	}
}
