package share

import (
	"container/list"
	"sync"
	"time"
)

const (
	// lobbyGrace is how long a connection may stay in a full lobby before its origin counts as stalled.
	lobbyGrace = 3 * time.Second
	// stalledGrace replaces it for a stalled origin. It lets a host that has recovered finish a handshake.
	stalledGrace = 500 * time.Millisecond
)

// Lobby limits the connections that aren't charged to any user, because they are still in their handshake or are only waiting to be told
// of a refusal. It is safe for concurrent use.
type Lobby struct {
	vacated chan struct{} // one token

	mu      sync.Mutex
	size    int
	origins map[string]*origin
}

// origin holds the seats of one client address or listener.
type origin struct {
	name    string
	seats   list.List // of *Seat, oldest first
	stalled bool      // its last seat to be vacated was evicted
}

// Seat is one connection's place in a Lobby.
type Seat struct {
	lobby   *Lobby
	origin  *origin
	element *list.Element // nil once the seat is vacated
	since   time.Time
	evict   func()
}

// NewLobby returns an empty Lobby.
func NewLobby() *Lobby {
	return &Lobby{vacated: make(chan struct{}, 1), origins: map[string]*origin{}}
}

// Enter seats a connection. If capacity seats are taken, it blocks until one is vacated, so that a burst waits in the listener's backlog.
// If the origin with the most seats has stalled, Enter takes that origin's oldest seat instead, and calls its evict function.
func (l *Lobby) Enter(from string, capacity int, evict func()) *Seat {
	seat := &Seat{lobby: l, evict: evict}

	for {
		evicted, wait := l.tryEnter(seat, from, capacity)
		if evicted != nil {
			evicted.evict()
		}

		if wait == 0 {
			return seat
		}

		select {
		case <-l.vacated:
		case <-time.After(wait):
		}
	}
}

// tryEnter returns how long to wait before trying again, or 0 if the seat was added.
func (l *Lobby) tryEnter(seat *Seat, from string, capacity int) (evicted *Seat, wait time.Duration) {
	l.mu.Lock()
	defer l.mu.Unlock()

	if l.size >= max(capacity, 1) {
		largest := l.largestOrigin()
		evicted = largest.oldest()

		grace := lobbyGrace
		if largest.stalled {
			grace = stalledGrace
		}

		wait = grace - time.Since(evicted.since)
		if wait > 0 {
			return nil, wait
		}

		largest.stalled = true
		l.remove(evicted)
	}

	if l.origins[from] == nil {
		l.origins[from] = &origin{name: from}
	}

	seat.origin, seat.since = l.origins[from], time.Now()
	seat.element = seat.origin.seats.PushBack(seat)
	l.size++

	return evicted, 0
}

func (l *Lobby) largestOrigin() *origin {
	var largest *origin
	for _, o := range l.origins {
		if largest == nil || o.seats.Len() > largest.seats.Len() {
			largest = o
		}
	}

	return largest
}

func (o *origin) oldest() *Seat {
	seat, _ := o.seats.Front().Value.(*Seat) // the list holds nothing else

	return seat
}

func (l *Lobby) remove(seat *Seat) {
	seat.origin.seats.Remove(seat.element)
	seat.element = nil
	l.size--

	if seat.origin.seats.Len() == 0 {
		delete(l.origins, seat.origin.name)
	}
}

// Leave vacates the seat. It does nothing if the seat is nil or already vacated.
func (s *Seat) Leave() {
	if s == nil {
		return
	}

	s.lobby.mu.Lock()
	defer s.lobby.mu.Unlock()

	if s.element == nil {
		return
	}

	s.origin.stalled = false
	s.lobby.remove(s)

	select {
	case s.lobby.vacated <- struct{}{}:
	default:
	}
}
