package http2

import (
	"sync/atomic"
	"time"

	"github.com/meshd/meshd/proxy/sock"
)

// One TCP connection carries at most a socket buffer per round trip. Clients that connect directly each have their own, so a pool
// spreads concurrent streams over several connections once they have saturated a distant one.
const (
	// socketBuffer is Linux's default limit on a send buffer.
	socketBuffer = 4 << 20
	// A connection counts as saturated if it moves a socketBuffer within saturatedRTTs round trips.
	saturatedRTTs = 3
	// minSpreadRTT is the round-trip time below which one connection carries gigabits per second.
	minSpreadRTT = 10 * time.Millisecond
	// maxSpread limits the connections that are opened for bandwidth.
	maxSpread = 8
)

// saturation detects that several streams are competing for one connection's socket buffer.
type saturation struct {
	detected atomic.Bool // until the pool has reacted

	// Guarded by conn.mu.
	bytes int
	since int64
}

// count adds data that c moved in either direction. c.mu must be held.
func (s *saturation) count(c *conn, n int) {
	rtt := c.pathWindow.minRTT
	if rtt < minSpreadRTT || c.limits.Budget == nil {
		return
	}

	s.bytes += n
	if s.bytes < socketBuffer {
		return
	}

	now := sock.Nanotime()
	if c.streams.len() > 1 && time.Duration(now-s.since) < saturatedRTTs*rtt {
		s.detected.Store(true)
	}

	s.bytes, s.since = 0, now
}

// planSpread asks for one connection per current exchange, if uc is saturated. p.mu must be held.
func (p *Pool) planSpread(uc *clientConn) {
	if !uc.saturation.detected.Load() {
		return
	}

	uc.saturation.detected.Store(false)
	uc.spreads = true

	exchanges := 0
	for _, other := range p.conns {
		exchanges += other.active
	}

	if !p.dialing {
		p.spreadDials = min(exchanges, maxSpread, p.cfg.MaxConns) - len(p.conns)
	}
}

// dialSpread opens the next connection that planSpread asked for. No exchange waits for it. p.mu must be held.
func (p *Pool) dialSpread() {
	if p.spreadDials > 0 && !p.dialing && !p.closed {
		p.spreadDials--
		p.dialing = true
		go p.dial()
	}
}

// leastBusy returns first, or a connection with fewer exchanges if first has been saturated. p.mu must be held.
func (p *Pool) leastBusy(first *clientConn) *clientConn {
	if !first.spreads {
		return first
	}

	best := first
	for _, uc := range p.conns {
		if uc.active < best.active && !uc.full() && !uc.suspect() {
			best = uc
		}
	}

	return best
}
