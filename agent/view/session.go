package view

import (
	"bytes"
	"errors"
	"fmt"
	"maps"
	"sync"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/listdiff"
	"github.com/meshd/meshd/server/meshpb"
)

// ErrProtocol is wrapped when a server violates the protocol. The stream is then reopened, which makes the server resend everything.
var ErrProtocol = errors.New("protocol violation by the server")

// TooLarge reports whether item is a placeholder for one that was too large to send.
func TooLarge(item []byte) bool { return string(item) == meshpb.TooLarge }

// session tracks what one stream has subscribed to and received. It turns the server's messages into snapshots.
type session struct {
	mu sync.Mutex // the stream's reader and its writer share the session
	// topics are the current topics, and subscribed counts how often each is listed.
	topics     []Topic
	subscribed map[Topic]int
	// incremental is set if the server accepts changes to a subscription.
	incremental bool
	// live are the topics that the server has sent on this stream. Only those may
	// change without a reset. The values are their digests, and digest is the sum.
	live   map[Topic]uint64
	digest uint64
	// released are the topics that were live until a Subscribe since the server's last message.
	released []Topic
	// started is set once a message has been applied. pruned is the last subscription whose other topics were dropped.
	started bool
	pruned  uint64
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
}

func newSession(number uint64) *session {
	return &session{number: number, subscribed: map[Topic]int{}, live: map[Topic]uint64{}, dropped: map[Topic]bool{}}
}

// subscribe returns the message that subscribes to topics. It records the set first, before any response can arrive.
// The caller must not modify topics afterward.
func (s *session) subscribe(topics []Topic) *meshpb.SyncRequest {
	s.mu.Lock()
	defer s.mu.Unlock()

	m := &meshpb.Subscribe{Incremental: s.incremental && s.subscriptions > 0}
	s.subscriptions, s.unconfirmed = s.subscriptions+1, s.heartbeats

	var added, removed []Topic

	// Removals come last, because a topic that has only moved in the list appears as both.
	for old, t := range listdiff.Sorted(s.topics, topics, func(a, b *Topic) int { return a.Compare(*b) }) {
		if t == nil {
			removed = append(removed, *old)
			continue
		}

		s.subscribed[*t]++
		if s.subscribed[*t] == 1 {
			added = append(added, *t)
		}
	}

	s.topics = topics
	if !m.GetIncremental() {
		added = topics
	}

	for _, t := range added {
		m.Topics = append(m.Topics, t.Wire())
	}

	for _, t := range removed {
		s.subscribed[t]--
		if s.subscribed[t] > 0 {
			continue
		}

		if m.GetIncremental() {
			m.Removed = append(m.Removed, t.Wire())
		}

		if s.isLive(t) {
			s.released = append(s.released, t)
			s.digest -= s.live[t]
		}

		delete(s.subscribed, t)
		delete(s.live, t)
		delete(s.dropped, t)
	}

	return &meshpb.SyncRequest{Message: &meshpb.SyncRequest_Subscribe{Subscribe: m}}
}

func (s *session) allLive(topics []Topic) bool {
	s.mu.Lock()
	defer s.mu.Unlock()

	for _, topic := range topics {
		if !s.isLive(topic) {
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
	next = s.advance(now, at)
	fresh := map[Topic]bool{} // the items were copied for this batch and may be written
	matches := matchesOf(b)
	for index, wire := range b.GetReset_() {
		t := TopicOf(wire)
		if s.subscribed[t] == 0 {
			continue
		}

		restored, err := s.resumption.restore(t, matches[index])
		if err != nil {
			return nil, false, err
		}

		if next.topics.get(t).position.After(at) {
			s.setLive(next, t)
			next.pin(t, false)
			s.dropped[t] = true // the server lags, or its store was restored: only the server can tell
			continue
		}
		delete(s.dropped, t)
		restored.position, restored.follows = at, true
		next.topics.set(t, restored)
		s.setLive(next, t)
		fresh[t] = true
	}
	for _, item := range b.GetItems() {
		t, key, data := TopicOf(item.GetTopic()), item.GetKey(), item.GetJson()
		if s.subscribed[t] == 0 || s.dropped[t] {
			continue
		}
		if len(data) > meshpb.MaxItem {
			return nil, false, fmt.Errorf("%w: item %q is too large (%d bytes, limit %d)", ErrProtocol, key, len(data), meshpb.MaxItem)
		}
		if !fresh[t] {
			old := next.topics.get(t)
			switch {
			case !s.isLive(t) || !next.Has(t):
				return nil, false, fmt.Errorf("%w: received updates for topic %v before its initial content", ErrProtocol, t)
			case old.position.After(at):
				s.dropped[t] = true
				next.pin(t, false)
				continue
			case old.position.Generation != at.Generation:
				return nil, false, fmt.Errorf("%w: topic %v changed its generation without a reset", ErrProtocol, t)
			}
			next.topics.set(t, content{position: at, items: maps.Clone(old.items), digest: old.digest, follows: true})
			fresh[t] = true
		}
		held := next.topics.get(t)
		held.put(key, data)
		next.topics.set(t, held)
	}

	for t := range fresh {
		s.setLive(next, t)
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
	s.compare(next, at, b.GetContent())
	return next, len(fresh) > 0, nil
}

// shareIfEqual reuses the previous items of a topic if a reset has changed nothing, and reports whether it did. A reconnection then causes
// no new plan and no write to disk.
func (s *Snapshot) shareIfEqual(previous *Snapshot, topic Topic) bool {
	before, after := previous.topics.get(topic), s.topics.get(topic)
	if before.position.Generation != after.position.Generation || !maps.EqualFunc(before.items, after.items, bytes.Equal) {
		return false
	}

	after.items = before.items
	s.topics.set(topic, after)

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
	settled := s.started && len(s.released) == 0 && at == now.followed

	next = s.advance(now, at)
	s.compare(next, at, a.GetContent())

	if s.alives > s.unconfirmed && s.pruned != s.subscriptions {
		s.prune(next)
	}

	changed = next.Len() < now.Len() || next.directory != now.directory
	if settled && !changed && next.confirmation == now.confirmation {
		return now, false
	}

	return next, changed
}

// prune drops the content that the server didn't send for the latest subscription.
func (s *session) prune(next *Snapshot) {
	s.pruned = s.subscriptions
	s.resumption = resumption{} // no offer is outstanding, and the remaining content is about to be dropped

	for t, held := range next.topics.all() {
		if !held.follows && !s.isLive(t) && t != Roots() && t != Servers() {
			next.topics.delete(t)
		}
	}

	if s.subscribed[Addresses()] == 0 {
		next.directory = nil
	}
}

// advance returns a copy of a snapshot for a message at a position, to which the topics that this stream keeps up to date have moved.
func (s *session) advance(now *Snapshot, at catalog.Position) *Snapshot {
	next := now.copyAt(at)

	for _, t := range s.released {
		next.pin(t, false)
	}

	// No topic moves backward with its server, or follows another stream than the one that sent it.
	if !s.started || at != next.followed && !at.After(next.followed) {
		for t := range next.topics.all() {
			next.pin(t, s.started)
		}
	}

	next.followed = at
	s.started, s.released = true, nil

	return next
}

// copyAt returns a copy whose topics may be replaced. Its position is at, unless
// that is older within the same generation.
func (s *Snapshot) copyAt(at catalog.Position) *Snapshot {
	next := &Snapshot{position: at, topics: s.topics.clone(), followed: s.followed, directory: s.directory, confirmation: s.confirmation}
	if at.Generation == "" || s.position.After(at) {
		next.position = s.position
	}
	return next
}

func positionOf(p *meshpb.Position) catalog.Position {
	return catalog.Position{Generation: p.GetGeneration(), Revision: p.GetRevision()}
}

func wirePosition(p catalog.Position) *meshpb.Position {
	return &meshpb.Position{Generation: p.Generation, Revision: p.Revision}
}
