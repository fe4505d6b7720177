package view

import (
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/server/meshpb"
)

// mismatchView is reported while the digest of the topics differs from the server's.
const mismatchView = "its agent is out of sync with the servers"

// A Confirmation records that the content of a Snapshot was equal to a server's. The zero value confirms nothing.
type Confirmation struct {
	// Stream is the View's sequence number for the stream. A confirmation is valid only on its own stream, because the store
	// may have been restored since.
	Stream   uint64
	Position catalog.Position
}

// Confirmation returns the newest position at which the snapshot's content, or the content that it was derived from, matched the server's.
func (s *Snapshot) Confirmation() Confirmation { return s.confirmation }

// setLive records that the server has sent a topic, whose content is now that in next. s.mu is held.
func (s *session) setLive(next *Snapshot, t Topic) {
	digest := next.topics.get(t).digest.Under(meshpb.PathOf(t.Kind, t.Name, t.Source, ""))

	s.digest += digest - s.live[t]
	s.live[t] = digest
}

func (s *session) isLive(t Topic) bool {
	_, live := s.live[t]
	return live
}

// compare checks the live topics of next against the server's digest, and records the result in next. s.mu is held.
func (s *session) compare(next *Snapshot, at catalog.Position, want *meshpb.Content) {
	if len(s.dropped) > 0 {
		next.confirmation = Confirmation{}
		return
	}
	if want == nil || want.GetSubscription() != s.subscriptions {
		return // the server is rewinding this host, or hasn't seen the newest Subscribe yet
	}
	next.confirmation = Confirmation{Stream: s.number, Position: at}
	if s.differs = s.digest != want.GetDigest(); s.differs {
		next.confirmation = Confirmation{}
	}
}

// verdict summarizes whether the host's content is in sync with the server.
type verdict struct {
	dropped bool // a batch was older than what the host holds
	differs bool // the digests differ
}

func (s *session) verdict() verdict {
	s.mu.Lock()
	defer s.mu.Unlock()
	return verdict{dropped: len(s.dropped) > 0, differs: s.differs}
}

func (v verdict) needsResync() bool { return v.dropped || v.differs }

// qualify adjusts a proxy's applied state to what may be reported on the given stream.
func (v verdict) qualify(a Applied, stream uint64) Applied {
	if a.Confirmation.Stream != stream || v.needsResync() {
		a.Confirmation = Confirmation{}
	}
	if v.differs {
		a.Mismatch = mismatchView
	}
	return a
}

// resyncMessage asks the server for all topics again.
func resyncMessage(held catalog.Position) *meshpb.SyncRequest {
	return &meshpb.SyncRequest{Message: &meshpb.SyncRequest_Resync{Resync: &meshpb.Resync{Held: wirePosition(held)}}}
}
