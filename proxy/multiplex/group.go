package multiplex

import (
	"errors"
	"slices"
	"sync"
	"sync/atomic"
	"time"
)

const (
	// minLinks is how many links a group opens before any of them gets a second channel. Each link can use another core, and fails
	// separately, but costs a busy pool about 2% more CPU time.
	minLinks = 5
	// A group of n links gets another one when they have spread × n channels on average. Handshakes thus get rarer as a pool grows,
	// while it can still use more and more cores.
	spread = 4
)

// GroupConfig configures a Group. All fields are required.
type GroupConfig struct {
	Budget *Budget
	// Bulk is shared by all groups of an upstream. The group reports large HTTP responses to it, but not the data of sessions.
	Bulk *BulkMeter
	// Usable reports whether a link's connection may get a new channel. It must not block.
	Usable func(Conn) bool
	// DialSubflow is called when channels of a link are waiting for the network.
	DialSubflow SubflowDialer
	// Paused is as in PoolConfig.
	Paused func(cause error, pause time.Duration)
}

// Group spreads channels over the multiplexed links from one source to one endpoint, in order to save handshakes (ADR 0090). Its users
// dial those links. It has no goroutine or timer while it has no link, and is safe for concurrent use.
type Group struct {
	cfg     GroupConfig
	members atomic.Pointer[[]*member] // replaced under mu
	turn    atomic.Int64
	pause   period

	mu     sync.Mutex // may be acquired while a link's lock is held, but not the other way around
	closed bool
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

	seat := &Seat{member: g.pick()}
	if seat.member == nil {
		seat.member = &member{group: g, created: time.Now(), settled: make(chan struct{})}
		seat.dials = true
		g.members.Store(new(append(slices.Clone(g.list()), seat.member)))
	}

	seat.member.load.Add(1)

	return seat
}

// pick returns the link for the next channel, or nil if it should get a new one. g.mu must be held.
func (g *Group) pick() *member {
	members := g.list()
	count := int64(len(members))

	var total int64
	var emptiest *member

	for _, m := range members {
		load := m.load.Load()
		if load == 0 {
			return m
		}

		total += load
		emptiest = lessLoaded(emptiest, m)
	}

	if count < minLinks || total >= count*min(spread*count, maxSessions) {
		return nil
	}

	// Sessions that start together tend to get busy together, so they must not all go to the emptiest link.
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

// TakeIdle returns an HTTP channel that was released earlier, or nil. g may be nil.
func (g *Group) TakeIdle() *Channel {
	if g == nil {
		return nil
	}

	members := g.list()
	if len(members) == 0 || g.pause.running() {
		return nil
	}

	// Idle channels stay in use after bulk, because replacing each one would make a request wait for a handshake.
	afterBulk := g.cfg.Bulk.pause.running()

	count, turn := int64(len(members)), g.turn.Add(1)
	for i := range count {
		link := members[(turn+i)%count].link.Load()
		if link == nil {
			continue
		}

		var channel *Channel

		link.mu.Lock()
		if !afterBulk || link.windows.grown == 0 { // a grown window means that the link carries a transfer
			channel = link.caller.popIdle()
		}
		link.mu.Unlock()

		if channel != nil {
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
	g.mu.Unlock()

	g.Flush()
}

func (m *member) detach(cause error) {
	g := m.group

	var pause time.Duration

	switch {
	case errors.Is(cause, ErrLossy), errors.Is(cause, ErrUnsupported):
		pause = pauseIfUnsuitable
	case errors.Is(cause, errRefused):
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

// NoteLarge implements linkOwner.
func (m *member) NoteLarge(bytes int64) { m.group.cfg.Bulk.Note(bytes) }

func (*member) flushed(int) {}

func (m *member) channelClosed() { m.load.Add(-1) }
