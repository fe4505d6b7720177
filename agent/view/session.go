package view

import (
	"bytes"
	"errors"
	"fmt"
	"maps"
	"sync"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/server/meshpb"
)

// ErrProtocol is wrapped when a server violates the protocol. The stream is then reopened, which makes the server resend everything.
var ErrProtocol = errors.New("protocol violation by the server")

// TooLarge reports whether item is a placeholder for one that was too large to send.
func TooLarge(item []byte) bool { return string(item) == meshpb.TooLarge }

// session tracks what one stream has subscribed to and received. It turns the server's messages into snapshots.
type session struct {
	mu         sync.Mutex // the stream's reader and its writer share the session
	subscribed map[Topic]bool
	// live are the topics that the server has sent on this stream. Only those may
	// change without a reset.
	live map[Topic]bool
	// heartbeats counts heartbeats sent, and alives counts responses. unconfirmed is the number of heartbeats sent before the
	// latest Subscribe; only the response to a later one confirms the new topic set.
	heartbeats, alives, unconfirmed uint64

	// number is Confirmation.Stream, and subscriptions counts the Subscribe messages.
	number, subscriptions uint64
	// dropped are the live topics that the server sent at an older position than the host already has. Their updates are ignored
	// until the server resets them again.
	dropped map[Topic]bool
	// differs is as in verdict.
	differs bool

	resumption resumption
	// settled is the last heartbeat response that was processed in full, with the resulting snapshot.
	settled aliveInputs
}

// aliveInputs identifies a heartbeat response and the snapshot that it applies to.
type aliveInputs struct {
	snapshot             *Snapshot
	at                   catalog.Position
	digest, subscription uint64
}

func newSession(number uint64) *session {
	return &session{number: number, dropped: map[Topic]bool{}}
}

// subscribe returns the message that subscribes to topics. It records the set first, before any response can arrive.
func (s *session) subscribe(topics []Topic) *meshpb.SyncRequest {
	s.mu.Lock()
	defer s.mu.Unlock()
	live := map[Topic]bool{}
	s.subscribed, s.unconfirmed = make(map[Topic]bool, len(topics)), s.heartbeats
	m := &meshpb.Subscribe{Topics: make([]*meshpb.Topic, len(topics))}
	for i, t := range topics {
		m.Topics[i], s.subscribed[t] = t.Wire(), true
		if s.live[t] {
			live[t] = true
		}
	}
	s.live, s.subscriptions = live, s.subscriptions+1
	maps.DeleteFunc(s.dropped, func(t Topic, _ bool) bool { return !live[t] })
	return &meshpb.SyncRequest{Message: &meshpb.SyncRequest_Subscribe{Subscribe: m}}
}

func (s *session) allLive(topics []Topic) bool {
	s.mu.Lock()
	defer s.mu.Unlock()

	for _, topic := range topics {
		if !s.live[topic] {
			return false
		}
	}

	return true
}

// addOffers adds the hashes of the host's content to a Subscribe message.
func (s *session) addOffers(request *meshpb.Subscribe) {
	s.mu.Lock()
	defer s.mu.Unlock()

	s.resumption.addOffers(request)
}

func (s *session) heartbeat(beat *meshpb.Heartbeat) *meshpb.SyncRequest {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.heartbeats++
	return &meshpb.SyncRequest{Message: &meshpb.SyncRequest_Heartbeat{Heartbeat: beat}}
}

// batch returns the snapshot after b, and whether any item changed.
func (s *session) batch(now *Snapshot, b *meshpb.Batch) (next *Snapshot, changed bool, err error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	at := positionOf(b.GetPosition())
	if at.Generation == "" {
		return nil, false, fmt.Errorf("%w: batch has no generation", ErrProtocol)
	}
	next = now.copyAt(at)
	fresh := map[Topic]bool{} // the items were copied for this batch and may be written
	matches := matchesOf(b)
	for index, wire := range b.GetReset_() {
		t := TopicOf(wire)
		if !s.subscribed[t] {
			continue
		}

		restored, err := s.resumption.restore(t, matches[index])
		if err != nil {
			return nil, false, err
		}

		s.live[t] = true
		if next.topics[t].position.After(at) {
			s.dropped[t] = true // the server lags, or its store was restored: only the server can tell
			continue
		}
		delete(s.dropped, t)
		restored.position = at
		next.topics[t] = restored
		fresh[t] = true
	}
	for _, item := range b.GetItems() {
		t, key, data := TopicOf(item.GetTopic()), item.GetKey(), item.GetJson()
		if !s.subscribed[t] || s.dropped[t] {
			continue
		}
		if len(data) > meshpb.MaxItem {
			return nil, false, fmt.Errorf("%w: item %q is too large (%d bytes, limit %d)", ErrProtocol, key, len(data), meshpb.MaxItem)
		}
		if !fresh[t] {
			old := next.topics[t]
			switch {
			case !s.live[t] || !next.Has(t):
				return nil, false, fmt.Errorf("%w: received updates for topic %v before its initial content", ErrProtocol, t)
			case old.position.After(at):
				s.dropped[t] = true
				continue
			case old.position.Generation != at.Generation:
				return nil, false, fmt.Errorf("%w: topic %v changed its generation without a reset", ErrProtocol, t)
			}
			next.topics[t] = content{position: at, items: maps.Clone(old.items), digest: old.digest}
			fresh[t] = true
		}
		held := next.topics[t]
		held.put(key, data)
		next.topics[t] = held
	}

	for _, wire := range b.GetReset_() {
		topic := TopicOf(wire)
		if fresh[topic] && next.shareIfEqual(now, topic) {
			delete(fresh, topic)
		}
	}

	if fresh[Addresses()] {
		next.renewDirectory()
	}
	s.advanceLive(next, at)
	s.compare(next, at, b.GetContent())
	return next, len(fresh) > 0, nil
}

// shareIfEqual reuses the previous items of a topic if a reset has changed nothing, and reports whether it did. A reconnection then causes
// no new plan and no write to disk.
func (s *Snapshot) shareIfEqual(previous *Snapshot, topic Topic) bool {
	before, after := previous.topics[topic], s.topics[topic]
	if before.position.Generation != after.position.Generation || !maps.EqualFunc(before.items, after.items, bytes.Equal) {
		return false
	}

	after.items = before.items
	s.topics[topic] = after

	return true
}

// alive returns the snapshot after a heartbeat response, and whether any item changed. Once the server confirms the latest
// subscription, it has sent everything that this host is entitled to, so other topics are dropped. The roots and server
// addresses are kept, because the host can't reconnect without them.
func (s *session) alive(now *Snapshot, a *meshpb.Alive) (next *Snapshot, changed bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.alives++
	at := positionOf(a.GetPosition())

	// Snapshots are immutable, so the same inputs would give the same result.
	inputs := aliveInputs{snapshot: now, at: at, digest: a.GetContent().GetDigest(), subscription: a.GetContent().GetSubscription()}
	if inputs == s.settled && inputs.subscription == s.subscriptions {
		return now, false
	}

	next = now.copyAt(at)
	s.advanceLive(next, at)
	s.compare(next, at, a.GetContent())
	if s.alives <= s.unconfirmed {
		return next, false
	}
	s.resumption = resumption{} // no offer is outstanding, and the remaining content is about to be dropped
	before := len(next.topics)
	maps.DeleteFunc(next.topics, func(t Topic, _ content) bool { return !s.live[t] && t != Roots() && t != Servers() })
	if !s.subscribed[Addresses()] {
		next.directory = nil
	}
	s.settled = inputs
	s.settled.snapshot = next
	return next, len(next.topics) < before || next.directory != now.directory
}

// advanceLive moves the topics that this stream keeps up to date to a newer
// position.
func (s *session) advanceLive(next *Snapshot, at catalog.Position) {
	for t := range s.live {
		if c, ok := next.topics[t]; ok && at.After(c.position) && !s.dropped[t] {
			c.position = at
			next.topics[t] = c
		}
	}
}

// copyAt returns a copy whose topics may be replaced. Its position is at, unless
// that is older within the same generation.
func (s *Snapshot) copyAt(at catalog.Position) *Snapshot {
	next := &Snapshot{position: at, topics: make(map[Topic]content, len(s.topics)), directory: s.directory, confirmation: s.confirmation}
	if at.Generation == "" || s.position.After(at) {
		next.position = s.position
	}
	maps.Copy(next.topics, s.topics)
	return next
}

func positionOf(p *meshpb.Position) catalog.Position {
	return catalog.Position{Generation: p.GetGeneration(), Revision: p.GetRevision()}
}

func wirePosition(p catalog.Position) *meshpb.Position {
	return &meshpb.Position{Generation: p.Generation, Revision: p.Revision}
}
