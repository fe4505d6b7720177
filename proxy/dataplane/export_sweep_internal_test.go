package dataplane

import (
	"net"
	"time"
)

// Dormant returns the number of connections that a sweep at the given time would skip.
func Dormant(p *Plane, at time.Time) int {
	return p.conns.live.Len() - len(p.conns.live.Due(at))
}

// DormantLinks is Dormant for dialed links.
func DormantLinks(p *Plane, at time.Time) int {
	return p.conns.dialed.Len() - len(p.conns.dialed.Due(at))
}

// MoveSessions asks all TCP sessions to move, even if they are busy or have moved before.
func MoveSessions(p *Plane) {
	for _, c := range p.conns.live.All() {
		if c.usage.Open.Load() && c.movableSession != nil {
			c.movableSession.Move(&p.tasks)
		}
	}
}

// MovedSessions returns the number of open TCP sessions that have moved.
func MovedSessions(p *Plane) (moved int) {
	for _, c := range p.conns.live.All() {
		if c.usage.Open.Load() && c.movableSession != nil && c.movableSession.Moved() {
			moved++
		}
	}

	return moved
}

// ApplicationSocket returns the loopback socket of the only connection.
func ApplicationSocket(p *Plane) net.Conn { return p.conns.live.All()[0].loopbackSide() }

// Connections returns the size of the connection table.
func Connections(p *Plane) int { return p.conns.live.Len() }

// NodeIndex returns a value that identifies the sweeps' index of remote nodes, or nil if they haven't built one for the current plan.
func NodeIndex(p *Plane) any {
	p.mu.Lock()
	defer p.mu.Unlock()

	if nodes := p.conns.schedule.nodes; nodes != nil && nodes.up != nil {
		return nodes
	}

	return nil
}

// SessionBytes returns how much the clients of the open TCP sessions have sent.
func SessionBytes(p *Plane) (sent int64) {
	for _, c := range p.conns.live.All() {
		sent += c.usage.Sent.Load()
	}

	return sent
}
