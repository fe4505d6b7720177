package topic

import (
	"cmp"
	"sync"
	"time"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/server/meshpb"
)

const (
	// MismatchAhead is reported for a host that holds revisions which the store doesn't have.
	MismatchAhead = "it has changes that the servers no longer have, probably because the store was restored"
	// stallTime is how long a proxy may make no progress on what its agent was sent.
	stallTime = 5 * time.Second
)

// Agreement tracks whether the agent of one stream holds what the server has sent it.
//
// The agent compares digests to find that out: it confirms positions, and asks for a resync.
type Agreement struct {
	mu sync.Mutex
	// subscriptions counts the Subscribe messages, and digested is the count at the last batch.
	subscriptions, digested uint64
	// requested is set while a resync is pending. held is the position that the host claims.
	requested bool
	held      catalog.Position
	// sent is the position of the last batch, and applied is what the last report confirmed. waiting is since when applied has been
	// behind without moving; it is zero while applied isn't behind.
	sent, applied catalog.Position
	waiting       time.Time
}

// subscribed records a Subscribe. Hub.mu is held.
func (a *Agreement) subscribed() {
	a.mu.Lock()
	defer a.mu.Unlock()
	a.subscriptions++
}

// owesDigest reports whether the agent waits for the digest of its newest subscription. It needs one even if no item has changed.
func (a *Agreement) owesDigest() bool {
	a.mu.Lock()
	defer a.mu.Unlock()
	return a.digested != a.subscriptions
}

// batched records a batch at a position. Hub.mu is held for reading.
func (a *Agreement) batched(at catalog.Position) {
	a.mu.Lock()
	defer a.mu.Unlock()
	a.digested, a.sent = a.subscriptions, at
	if a.waiting.IsZero() && !Reached(a.applied, at) {
		a.waiting = time.Now()
	}
}

// Progressed records the position that a proxy is known to enforce.
func (a *Agreement) Progressed(at catalog.Position) {
	a.mu.Lock()
	defer a.mu.Unlock()
	switch {
	case Reached(at, a.sent):
		a.waiting = time.Time{}
	case a.waiting.IsZero(), !at.IsZero() && at != a.applied:
		a.waiting = time.Now()
	}
	a.applied = at
}

// Stalled reports whether the proxy has stopped applying what was sent. A proxy that lags but makes progress isn't stalled.
func (a *Agreement) Stalled() bool {
	a.mu.Lock()
	defer a.mu.Unlock()
	return !a.sent.IsZero() && !a.waiting.IsZero() && time.Since(a.waiting) > stallTime
}

// content returns the digest of all that the stream's agent should hold. The digest comes from the sets,
// not from the batches, so it also reveals a change that was never sent. Hub.mu is held for reading.
func (st *Subscriber) content() *meshpb.Content {
	a := &st.agreement
	a.mu.Lock()
	out := &meshpb.Content{Subscription: a.subscriptions}
	a.mu.Unlock()
	for _, sub := range st.subs {
		out.Digest += sub.digest()
		for _, other := range sub.others {
			out.Digest += other.digest()
		}
	}
	return out
}

// digest summarizes the items that batcher.addAll sends.
func (sub *subscription) digest() uint64 {
	if sub.path == (meshpb.Path{}) {
		topic := cmp.Or(sub.parent, sub).topic
		sub.path = meshpb.PathOf(topic.GetKind(), topic.GetName(), topic.GetSource(), sub.prefix)
	}
	var visible meshpb.Digest
	switch sub.visibility {
	case visibilityOpen:
		visible = sub.set.digest
	case visibilityDenied:
		if it := sub.set.get(itemService); it != nil {
			visible.Add(it.key, it.json)
		}
		visible.Add(itemDenied, []byte(sub.denial))
	case visibilityUnset, visibilityClosed:
	}
	return visible.Under(sub.path)
}

// Request asks for a resync of a host that claims a position.
func (a *Agreement) Request(held catalog.Position) {
	a.mu.Lock()
	defer a.mu.Unlock()
	a.requested, a.held = true, held
}

// Fulfilled ends a pending request.
func (a *Agreement) Fulfilled() {
	a.mu.Lock()
	defer a.mu.Unlock()
	a.requested = false
}

// Pending returns the position of a host that waits for a resync.
func (a *Agreement) Pending() (held catalog.Position, ok bool) {
	a.mu.Lock()
	defer a.mu.Unlock()
	return a.held, a.requested
}
