package multiplex

import (
	"context"
	"errors"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/meshd/meshd/proxy/sock"
)

const (
	// minLinks is how many links a group of requests opens before any of them gets a second channel. Each link can use another core, and fails
	// separately, but costs a busy pool about 2% more CPU time.
	minLinks = 5
	// A group of n links gets another one when they have spread × n channels on average. Handshakes thus get rarer as a pool grows,
	// while it can still use more and more cores.
	spread = 4
)

// How long a group stops multiplexing.
const (
	pauseAfterClose   = time.Second
	pauseAfterFailure = 10 * time.Second
	pauseIfUnsuitable = 5 * time.Minute
)

// GroupConfig configures a Group.
type GroupConfig struct {
	// Sessions is set if the group carries TCP sessions instead of HTTP/1.1 requests.
	Sessions bool
	Budget   *sock.MemoryBudget
	// Bulk is shared by all groups of an upstream. The group reports large HTTP responses to it, but not the data of sessions.
	Bulk *BulkMeter
	// Usable reports whether a link's connection may get a new channel. It must not block.
	Usable func(Conn) bool
	// Paused is called when the group stops multiplexing for a while because of a problem. It must not block or use the group.
	Paused func(cause error, pause time.Duration)

	// InFlight returns the number of requests to the endpoint that are in progress. It must not block.
	InFlight func() int64
	// Queued returns how many of them are waiting for their turn to open a stream. It must not block.
	Queued func() int
	// Dial starts the link of a seat that no request is waiting for, or returns an error. It must apply its own timeout.
	Dial func(ctx context.Context, seat *Seat) error
}

// Group holds the multiplexed links from one source to one endpoint, and chooses the link for each channel. It has no goroutine or
// timer while it has no link, and is safe for concurrent use.
type Group struct {
	cfg     GroupConfig
	members atomic.Pointer[[]*member] // oldest first; replaced under mu
	turn    atomic.Int64
	pause   period
	demand  demand

	mu         sync.Mutex         // may be acquired while a link's lock is held, but not the other way around
	cancelDial context.CancelFunc // of the latest GroupConfig.Dial, or nil
	closed     bool
}

// member is a link that gets new channels, or that is being dialed.
type member struct {
	group   *Group
	created time.Time
	settled chan struct{}        // closed when the dial has ended
	link    atomic.Pointer[Link] // nil unless it has succeeded
	load    atomic.Int64         // seats and channels
}

// NewGroup returns a Group without links.
func NewGroup(cfg GroupConfig) *Group { return &Group{cfg: cfg} }

func (g *Group) list() []*member {
	members := g.members.Load()
	if members == nil {
		return nil
	}

	return *members
}

func (g *Group) paused() bool { return g.pause.running() || g.cfg.Bulk.pause.running() }

// Reserve returns a seat for a new channel, or nil if the group is paused or closed. It doesn't block.
func (g *Group) Reserve() *Seat {
	for !g.paused() {
		seat := g.reserve()
		if seat == nil {
			break
		}

		link := seat.member.link.Load()
		if link == nil || g.cfg.Usable(link.conn) {
			return seat
		}

		link.Drain() // this removes the member, along with its seats
	}

	return nil
}

func (g *Group) reserve() *Seat {
	g.mu.Lock()
	defer g.mu.Unlock()

	if g.closed {
		return nil
	}

	m := g.pick()
	if m == nil {
		return g.addMember()
	}

	m.load.Add(1)

	return &Seat{member: m}
}

// addMember returns the seat that dials a new link. g.mu must be held.
func (g *Group) addMember() *Seat {
	m := &member{group: g, created: time.Now(), settled: make(chan struct{})}
	m.load.Store(1)
	g.members.Store(new(append(slices.Clone(g.list()), m)))

	return &Seat{member: m, dials: true}
}

// pick returns the link for the next channel, or nil if it should get a new one. g.mu must be held.
func (g *Group) pick() *member {
	members := g.list()
	count := int64(len(members))

	var total int64
	var emptiest *member

	for _, m := range members {
		load := m.load.Load()
		if load == 0 || g.cfg.Sessions && load < maxSessions { // sessions fill one link first
			return m
		}

		total += load
		emptiest = lessLoaded(emptiest, m)
	}

	if count < minLinks || total >= count*min(spread*count, maxSessions) {
		return nil
	}

	// Requests that start together may all be downloads, so they must not all go to the emptiest link.
	turn := g.turn.Add(1)

	next := lessLoaded(members[turn%count], members[(turn+1)%count])
	if next.load.Load() >= maxSessions {
		return emptiest
	}

	return next
}

// lessLoaded prefers a, which may be nil.
func lessLoaded(a, b *member) *member {
	if a == nil || b.load.Load() < a.load.Load() {
		return b
	}

	return a
}

// TakeIdle returns an HTTP channel that was released earlier, or nil. It ignores pauses, because replacing each idle channel would make a
// request wait for a handshake. A link that is affected leaves the group by itself.
func (g *Group) TakeIdle() *Channel {
	members := g.list()
	if len(members) == 0 {
		return nil
	}

	count, turn := int64(len(members)), g.turn.Add(1)
	for i := range count {
		link := members[(turn+i)%count].link.Load()
		if link == nil {
			continue
		}

		if channel := link.caller.take(false); channel != nil {
			return channel
		}
	}

	return nil
}

// eachLink calls visit with the lock of each link that gets new channels. g may be nil.
func (g *Group) eachLink(visit func(*Link)) {
	if g == nil {
		return
	}

	for _, m := range g.list() {
		link := m.link.Load()
		if link != nil {
			link.mu.Lock()
			visit(link)
			link.mu.Unlock()
		}
	}
}

// IdleLinks returns the number of links without a session or a request. g may be nil.
func (g *Group) IdleLinks() (count int) {
	g.eachLink(func(l *Link) {
		if len(l.channels) == len(l.caller.idle) {
			count++
		}
	})

	return count
}

// Trim closes the links that IdleLinks counts. g may be nil.
func (g *Group) Trim() {
	g.eachLink(func(l *Link) {
		if len(l.channels) == len(l.caller.idle) {
			l.leave(nil)
		}
	})
}

// Flush stops using the current links for new channels, and briefly pauses the group. Their channels continue.
func (g *Group) Flush() {
	g.pause.extend(pauseAfterClose)
	g.eachLink(func(l *Link) { l.leave(nil) })
}

// Close stops the group permanently. Each link closes after its last channel. g may be nil.
func (g *Group) Close() {
	if g == nil {
		return
	}

	g.mu.Lock()
	g.closed = true
	if g.cancelDial != nil {
		g.cancelDial()
	}
	g.mu.Unlock()

	g.Flush()
}

// detach is called once, when the link stops getting new channels or its dial fails. cause is nil for a routine close.
func (m *member) detach(cause error) {
	g := m.group
	if g.packedMember() == m {
		g.demand.add(-maxScore)
	}

	var pause time.Duration

	switch {
	case errors.Is(cause, ErrLossy), errors.Is(cause, ErrUnsupported) && !g.cfg.Sessions:
		pause = pauseIfUnsuitable
	case errors.Is(cause, errRefused), cause != nil && m.link.Load() == nil: // the destination may not know of an opt-in yet
		pause = pauseAfterFailure
	}

	if pause > 0 {
		g.pause.extend(pause)
		g.cfg.Paused(cause, pause)
	}

	g.mu.Lock()
	defer g.mu.Unlock()

	others := slices.DeleteFunc(slices.Clone(g.list()), func(other *member) bool { return other == m })
	g.members.Store(&others)
}
