package rpc

import (
	"cmp"
	"fmt"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/meshd/meshd/ca/spiffe"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/server/meshpb"
	"github.com/meshd/meshd/server/state"
)

// Kinds of topics; meshpb.Topic describes them.
const (
	topicRoots      = "roots"
	topicNode       = "node"
	topicIntentions = "intentions"
	topicUpstream   = "upstream"
	topicServers    = "servers"
	topicTraffic    = "traffic"
)

// stream is one agent's Sync.
type stream struct {
	caller caller
	hello  *meshpb.Hello
	// admitted refuses the caller if its node is gone or is another's by now.
	admitted func(state.Reader) error

	// subs is guarded by topics.mu.
	subs map[topicKey]*subscription

	// heard is when the agent last said something.
	heard atomic.Pointer[time.Time]
	// problems are what is broken on its host.
	problems atomic.Pointer[[]byte]
	// lease is what was granted last.
	lease atomic.Pointer[grant]
	// subscribed says that the agent has told its topics: what comes now is their first
	// content.
	subscribed atomic.Bool
	agreement  agreement

	mu    sync.Mutex
	dirty map[*subscription]struct{}
	spare map[*subscription]struct{} // empty, to be the next dirty
	all   bool                       // every subscription, and whether the node is still admitted
	taken bool                       // what was dirty is being made into a batch
	alive bool                       // a heartbeat wants its answer
	// pending is when the first of what is dirty changed, taken that of what is being
	// sent; zero if nothing is.
	pending, sending time.Time
	// told is the position of the newest batch: nothing that this agent may see
	// has changed since, unless something is dirty.
	told   catalog.Position
	reason error
	ended  bool

	// work has one token whenever there may be something to send.
	work chan struct{}
	done chan struct{}
}

func newStream(c caller, hello *meshpb.Hello) *stream {
	st := &stream{
		caller: c, hello: hello, agreement: agreement{compares: hello.GetCompares()},
		subs:  make(map[topicKey]*subscription),
		dirty: make(map[*subscription]struct{}), spare: make(map[*subscription]struct{}),
		work: make(chan struct{}, 1),
		done: make(chan struct{}),
	}
	now, problems := time.Now(), hello.GetProblems()
	st.heard.Store(&now)
	st.problems.Store(&problems)
	return st
}

// mark notes that a subscription may have something to send. Its size is bounded
// by the number of topics, however slow the agent reads.
func (st *stream) mark(sub *subscription) {
	st.mu.Lock()
	defer st.mu.Unlock()
	st.dirty[cmp.Or(sub.parent, sub)] = struct{}{}
	st.stamp()
	st.wake()
}

func (st *stream) markAll() {
	st.mu.Lock()
	defer st.mu.Unlock()
	st.all = true
	st.stamp()
	st.wake()
}

// stamp notes when the oldest change came that was not sent. mu is held.
func (st *stream) stamp() {
	if st.pending.IsZero() {
		st.pending = time.Now()
	}
}

// heartbeat asks for an Alive after all that is to be sent by now.
func (st *stream) heartbeat() {
	st.mu.Lock()
	defer st.mu.Unlock()
	st.alive = true
	st.wake()
}

func (st *stream) wake() {
	select {
	case st.work <- struct{}{}:
	default:
	}
}

// end closes the stream for a reason; the first one counts.
func (st *stream) end(reason error) {
	st.mu.Lock()
	defer st.mu.Unlock()
	if !st.ended {
		st.ended, st.reason = true, reason
		close(st.done)
	}
}

func (st *stream) why() error {
	st.mu.Lock()
	defer st.mu.Unlock()
	return st.reason
}

// take returns what is to be done and forgets it.
func (st *stream) take() (dirty map[*subscription]struct{}, all, alive bool) {
	st.mu.Lock()
	defer st.mu.Unlock()
	dirty, all, alive = st.dirty, st.all, st.alive
	st.dirty, st.all, st.alive, st.taken = st.spare, false, false, true
	st.pending, st.sending = time.Time{}, st.pending
	return dirty, all, alive
}

// made notes what became of what take returned: a batch at a position, or
// nothing to send. It takes dirty back.
func (st *stream) made(dirty map[*subscription]struct{}, batch *meshpb.Batch, at catalog.Position) {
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

// delivered notes that the batch that was made last is on its way.
func (st *stream) delivered(delays *histogram) {
	st.mu.Lock()
	defer st.mu.Unlock()
	if !st.sending.IsZero() {
		delays.add(time.Since(st.sending))
	}
	st.sending = time.Time{}
}

// behind tells how long the oldest change waits that was not sent, and the position
// before it; 0 if nothing waits.
func (st *stream) behind(now time.Time) (d time.Duration, told catalog.Position) {
	st.mu.Lock()
	defer st.mu.Unlock()
	for _, since := range []time.Time{st.sending, st.pending} {
		if !since.IsZero() {
			return now.Sub(since), st.told
		}
	}
	return 0, st.told
}

// settled returns the position of the newest batch, and whether that was all
// there was to tell.
func (st *stream) settled() (told catalog.Position, all bool) {
	st.mu.Lock()
	defer st.mu.Unlock()
	return st.told, !st.taken && !st.all && len(st.dirty) == 0
}

type topicKey struct{ kind, name, source string }

// visibility is what a subscriber may see of a set.
type visibility uint8

const (
	visibilityUnset  visibility = iota // nothing was sent yet
	visibilityClosed                   // not the caller's to see
	visibilityDenied                   // no intention allows it: the service, but no instances
	visibilityOpen
)

// subscription is one topic of one stream. visibility and cursor are written by the
// stream's sender under topics.mu for reading, or by others under topics.mu.
type subscription struct {
	stream      *stream
	topic       *meshpb.Topic
	source      catalog.Name
	destination catalog.Name
	peer        string // that has the destination

	set        *itemset
	visibility visibility
	denial     string // the item that says why, of visibilityDenied
	cursor     uint64
	path       meshpb.Path // computed by the sender at its first use
	// open tells readers other than the sender whether visibility is visibilityOpen.
	open atomic.Bool

	// others bring the services that the destination sends to into an upstream topic; see
	// topics.follow. Each has a parent, and a prefix for its keys.
	others []*subscription
	parent *subscription
	prefix string
}

func (sub *subscription) key() topicKey {
	return topicKey{sub.topic.GetKind(), sub.topic.GetName(), sub.topic.GetSource()}
}

func newSubscription(st *stream, topic *meshpb.Topic) (*subscription, error) {
	sub := &subscription{stream: st, topic: topic}
	var err error
	name := topic.GetName()
	if topic.GetKind() == topicImport {
		sub.peer, name = catalog.CutPeer(name)
	}
	switch topic.GetKind() {
	case topicImport, topicExports, topicGateway:
		if sub.destination, err = catalog.ParseName(name); err != nil {
			return nil, fmt.Errorf("name: %w", err)
		}
		sub.source = sub.destination
	case topicIntentions, topicInstances, topicUpstream, topicTraffic:
		if sub.destination, err = catalog.ParseName(topic.GetName()); err != nil {
			return nil, fmt.Errorf("name: %w", err)
		}
	}
	if topic.GetKind() == topicUpstream || topic.GetKind() == topicImport {
		if sub.source, err = catalog.ParseName(topic.GetSource()); err != nil {
			return nil, fmt.Errorf("source: %w", err)
		}
	}
	return sub, nil
}

// update is what a stream has to send to be at a position. Either message may be nil.
type update struct {
	at    catalog.Position
	batch *meshpb.Batch
	alive *meshpb.Alive
	// recount says that the host may count for a rollout now, without another report.
	recount bool
}

// send writes the batch, calls batched, and then writes the heartbeat response, which may block for longer.
func (u update) send(wire syncStream, batched func()) error {
	if u.batch != nil {
		if err := wire.Send(&meshpb.SyncResponse{Message: &meshpb.SyncResponse_Batch{Batch: u.batch}}); err != nil {
			return err
		}
	}
	if batched(); u.alive == nil {
		return nil
	}
	return wire.Send(&meshpb.SyncResponse{Message: &meshpb.SyncResponse_Alive{Alive: u.alive}})
}

// collect returns the stream's next update.
func (t *topics) collect(st *stream) (next update, err error) {
	t.mu.RLock()
	defer t.mu.RUnlock()
	dirty, all, alive := st.take()
	defer func() { st.made(dirty, next.batch, next.at) }()
	next.at = t.snapshot.Position()
	if all {
		// Not at t.snapshot: it may be older than the node itself.
		if err := st.admitted(t.state.Snapshot()); err != nil {
			return next, err
		}
		for _, sub := range st.subs {
			dirty[sub] = struct{}{}
		}
	}
	if owed := st.agreement.owesDigest(); len(dirty) > 0 || owed {
		if out := t.batch(st, dirty); len(out.GetReset_()) > 0 || len(out.GetItems()) > 0 || owed {
			out.Content, next.batch = st.content(), out
			next.recount = st.agreement.batched(next.at)
		}
	}
	if alive {
		next.alive = &meshpb.Alive{Position: toWire(next.at), Content: st.content()}
	}
	return next, nil
}

// batch returns what is new in some topics of a stream. mu is held for reading.
func (t *topics) batch(st *stream, dirty map[*subscription]struct{}) *meshpb.Batch {
	out := &meshpb.Batch{Position: toWire(t.snapshot.Position())}
	node, known := state.Nodes.Get(t.snapshot, st.caller.node)
	for sub := range dirty {
		if st.subs[sub.key()] != sub {
			continue // it was dropped since
		}
		want := visibilityClosed
		if known && node.Err == nil {
			want = t.visibility(sub, node.Value)
		}
		t.add(out, sub, want, node.Value)
	}
	return out
}

// add puts what is new of one topic into a batch.
func (t *topics) add(out *meshpb.Batch, sub *subscription, want visibility, node catalog.Node) {
	reset := t.show(sub, want)
	for _, other := range sub.others {
		own := visibilityClosed
		if want == visibilityOpen {
			own = t.visibility(other, node)
		}
		reset = t.show(other, own) || reset
	}
	items := t.addChanges
	if reset {
		out.Reset_, items = append(out.Reset_, sub.topic), t.addAll
	}
	for _, one := range append([]*subscription{sub}, sub.others...) {
		items(out, one)
		one.cursor = one.set.seq
	}
}

// show sets what a subscriber sees, and reports whether it needs the whole topic anew.
func (t *topics) show(sub *subscription, want visibility) (reset bool) {
	denial := ""
	if want == visibilityDenied {
		denial = t.denial(sub)
	}
	reset = want != sub.visibility || sub.cursor < sub.set.floor || denial != sub.denial
	sub.visibility, sub.denial = want, denial
	sub.open.Store(want == visibilityOpen)
	return reset
}

func (t *topics) addAll(out *meshpb.Batch, sub *subscription) {
	switch sub.visibility {
	case visibilityOpen:
		for it := range sub.set.all {
			out.Items = append(out.Items, wireItem(sub, it))
		}
	case visibilityDenied:
		if it := sub.set.get(itemService); it != nil {
			out.Items = append(out.Items, wireItem(sub, it))
		}
		out.Items = append(out.Items, &meshpb.Item{
			Topic: cmp.Or(sub.parent, sub).topic, Key: sub.prefix + itemDenied, Json: []byte(sub.denial), Revision: t.revision(),
		})
	case visibilityUnset, visibilityClosed:
	}
}

func (t *topics) addChanges(out *meshpb.Batch, sub *subscription) {
	if sub.visibility == visibilityClosed {
		return
	}
	from := len(out.GetItems())
	for it := range sub.set.since(sub.cursor) {
		if sub.visibility == visibilityOpen || it.key == itemService {
			out.Items = append(out.Items, wireItem(sub, it))
		}
	}
	slices.Reverse(out.GetItems()[from:])
}

func wireItem(sub *subscription, it *item) *meshpb.Item {
	return &meshpb.Item{Topic: cmp.Or(sub.parent, sub).topic, Key: sub.prefix + it.key, Json: it.json, Revision: it.revision}
}

func (t *topics) identity(service catalog.Name) spiffe.ID {
	return spiffe.Service(t.trustDomain, service.Namespace, service.Name)
}

// visibility decides what the caller's node may see of a topic: the permissions of its
// record, and what runs on it.
func (t *topics) visibility(sub *subscription, node catalog.Node) visibility {
	switch sub.kind() {
	case topicPeers, topicImport, topicExports:
		return t.peerVisibility(sub, node)
	case topicRoots, topicCA, topicEgress, topicNode, topicServers, topicBundles:
		return visibilityOpen
	case topicGateway:
		if node.MayRun(sub.source) {
			return visibilityOpen
		}
	case topicIntentions, topicTraffic:
		if node.MayRun(sub.destination) || t.snapshot.Runs(sub.stream.caller.node, sub.destination) ||
			sub.topic.GetKind() == topicIntentions && t.direct[sub.destination] {
			return visibilityOpen
		}
	case topicListed, topicAddresses:
		return visibilityOpen
	case topicInstances:
		if t.anyMayCall(sub, node) {
			return visibilityOpen
		}
		return visibilityDenied
	case topicUpstream:
		if !node.MayRun(sub.source) {
			return visibilityClosed
		}
		if !t.mayCall(sub) {
			return visibilityDenied
		}
		return visibilityOpen
	}
	return visibilityClosed
}
