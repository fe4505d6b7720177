package topic

import (
	"cmp"
	"sync"
	"time"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/server/meshpb"
	"github.com/meshd/meshd/server/state"
)

// Subscriber is one agent's subscriptions. It records which topics have changed, not the changes, so a slow agent costs no memory.
// Its methods are safe for concurrent use, but only one goroutine may call Hub.Collect and Hub.Delivered for it.
type Subscriber struct {
	node      string
	admitted  func(state.Reader) error
	agreement Agreement

	// subs and lookups are guarded by Hub.mu. lookups has the subscriptions to topicInstances.
	subs    map[topicKey]*subscription
	lookups map[*subscription]struct{}

	mu    sync.Mutex
	dirty map[*subscription]struct{}
	spare map[*subscription]struct{} // empty, to be the next dirty
	all   bool                       // check every subscription, and whether the node is still admitted
	taken bool                       // the dirty set is being turned into a batch
	alive bool                       // a heartbeat needs a response
	// pending is the time of the oldest change that is dirty, and sending the time of the oldest one that is being sent.
	// Each is zero if there is none.
	pending, sending time.Time
	// told is the position of the newest batch. Nothing that this agent may see has changed since, unless something is dirty.
	told catalog.Position

	// work has one token whenever there may be something to send.
	work chan struct{}
}

// NewSubscriber returns a subscriber without topics. admitted returns an error
// once the node may no longer be served, and Hub.Collect passes that error on.
func NewSubscriber(node string, admitted func(state.Reader) error) *Subscriber {
	return &Subscriber{
		node: node, admitted: admitted,
		subs: make(map[topicKey]*subscription), lookups: make(map[*subscription]struct{}),
		dirty: make(map[*subscription]struct{}), spare: make(map[*subscription]struct{}),
		work: make(chan struct{}, 1),
	}
}

// Work returns a channel that receives a value whenever Hub.Collect may have something to send.
func (st *Subscriber) Work() <-chan struct{} { return st.work }

// Agreement returns what is known of the agent's copy of its topics.
func (st *Subscriber) Agreement() *Agreement { return &st.agreement }

// mark records that a subscription may have something to send. The dirty set is bounded by the number of topics, however slowly the agent
// reads.
func (st *Subscriber) mark(sub *subscription) {
	st.mu.Lock()
	defer st.mu.Unlock()
	st.dirty[cmp.Or(sub.parent, sub)] = struct{}{}
	st.stamp()
	st.Wake()
}

// MarkAll makes the next update re-evaluate every subscription, and whether the node is still admitted.
func (st *Subscriber) MarkAll() {
	st.mu.Lock()
	defer st.mu.Unlock()
	st.all = true
	st.stamp()
	st.Wake()
}

// stamp records the time of the oldest unsent change. mu is held.
func (st *Subscriber) stamp() {
	if st.pending.IsZero() {
		st.pending = time.Now()
	}
}

// Heartbeat requests an Alive message after everything that is currently pending.
func (st *Subscriber) Heartbeat() {
	st.mu.Lock()
	defer st.mu.Unlock()
	st.alive = true
	st.Wake()
}

// Wake makes Work deliver a value.
func (st *Subscriber) Wake() {
	select {
	case st.work <- struct{}{}:
	default:
	}
}

// take returns and clears the pending work.
func (st *Subscriber) take() (dirty map[*subscription]struct{}, all, alive bool) {
	st.mu.Lock()
	defer st.mu.Unlock()
	dirty, all, alive = st.dirty, st.all, st.alive
	st.dirty, st.all, st.alive, st.taken = st.spare, false, false, true
	st.pending, st.sending = time.Time{}, st.pending
	return dirty, all, alive
}

// made records the result of the work that take returned: a batch at a position, or nothing to send. It reuses dirty.
func (st *Subscriber) made(dirty map[*subscription]struct{}, batch *meshpb.Batch, at catalog.Position) {
	clear(dirty)
	st.mu.Lock()
	defer st.mu.Unlock()
	st.spare, st.taken = dirty, false
	if batch != nil {
		st.told = at
	} else {
		st.sending = time.Time{}
	}
}

// Delivered records that the last batch from Collect was sent.
func (t *Hub) Delivered(st *Subscriber) {
	st.mu.Lock()
	defer st.mu.Unlock()
	if !st.sending.IsZero() {
		t.delays.add(time.Since(st.sending))
	}
	st.sending = time.Time{}
}

// Behind returns the age of the oldest unsent change, or 0 if there is none, and the position of the newest batch.
func (st *Subscriber) Behind(now time.Time) (d time.Duration, told catalog.Position) {
	st.mu.Lock()
	defer st.mu.Unlock()
	for _, since := range []time.Time{st.sending, st.pending} {
		if !since.IsZero() {
			return now.Sub(since), st.told
		}
	}
	return 0, st.told
}

// Settled returns the position of the newest batch, and whether nothing remains to be sent.
func (st *Subscriber) Settled() (told catalog.Position, all bool) {
	st.mu.Lock()
	defer st.mu.Unlock()
	return st.told, !st.taken && !st.all && len(st.dirty) == 0
}
