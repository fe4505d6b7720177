package resume

import (
	"container/list"
	"crypto/rand"
	"sync"
	"time"

	"github.com/meshd/meshd/ca/spiffe"
)

// sessionOverhead estimates the memory of a session, apart from its encoded state.
const sessionOverhead = 512

type handle [handleSize]byte

// session is what a ticket refers to.
type session struct {
	caller  spiffe.ID
	state   []byte // an encoded tls.SessionState, which includes the caller's chain
	binding Binding
	expires time.Time

	handle handle
	place  *list.Element // in the caller's holdings
	timer  *time.Timer
}

func (s *session) size() int { return len(s.state) + sessionOverhead }

// holdings are the sessions of one calling service, oldest first.
type holdings struct {
	sessions list.List
	size     int
}

// store holds sessions until they expire. When it is full, the service that holds the most loses its oldest one.
type store struct {
	budget int

	mu       sync.Mutex
	size     int
	byHandle map[handle]*session
	byCaller map[spiffe.ID]*holdings
}

func (s *store) find(key handle) *session {
	s.mu.Lock()
	defer s.mu.Unlock()

	return s.byHandle[key]
}

func (s *store) add(added *session) handle {
	_, _ = rand.Read(added.handle[:]) // it never fails

	s.mu.Lock()
	defer s.mu.Unlock()

	held := s.byCaller[added.caller]
	if held == nil {
		held = &holdings{}
		s.byCaller[added.caller] = held
	}

	s.byHandle[added.handle] = added
	added.place = held.sessions.PushBack(added)
	held.size += added.size()
	s.size += added.size()

	added.timer = time.AfterFunc(time.Until(added.expires), func() {
		s.mu.Lock()
		defer s.mu.Unlock()

		s.remove(added)
	})

	for s.size > s.budget {
		s.evict()
	}

	return added.handle
}

func (s *store) evict() {
	var largest *holdings

	for _, held := range s.byCaller {
		if largest == nil || held.size > largest.size {
			largest = held
		}
	}

	oldest, _ := largest.sessions.Front().Value.(*session) // the list holds nothing else
	s.remove(oldest)
}

func (s *store) remove(removed *session) {
	if s.byHandle[removed.handle] != removed { // it was evicted just as it expired
		return
	}

	removed.timer.Stop()
	delete(s.byHandle, removed.handle)

	held := s.byCaller[removed.caller]
	held.sessions.Remove(removed.place)
	held.size -= removed.size()
	s.size -= removed.size()

	if held.sessions.Len() == 0 {
		delete(s.byCaller, removed.caller)
	}
}
