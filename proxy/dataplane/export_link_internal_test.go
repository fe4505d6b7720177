package dataplane

import (
	"time"

	"github.com/meshd/meshd/proxy/internal/link"
)

// IdleLinks returns the number of kept links between sessions, in both directions.
func IdleLinks(p *Plane) int {
	n := p.conns.idleLinks.Len()
	for _, d := range p.conns.dialed.All() {
		if d.Pooled() {
			n++
		}
	}
	return n
}

// ExpireLinks does what the pools' timers would do at now.
func ExpireLinks(p *Plane, now time.Time) {
	for e := range p.plan.current().allEndpoints() {
		e.links.Trim(now.Add(-link.IdleTimeout))
	}
}

// AgeLinks makes a caller's links older by d. Sessions must not start or end meanwhile.
func AgeLinks(p *Plane, d time.Duration) {
	p.mu.Lock()
	defer p.mu.Unlock()

	for _, conn := range p.conns.dialed.All() {
		// The calls around the write take locks that order it with the link's users.
		conn.Endpoint.IdleLinks()
		conn.Auth.Opened = conn.Auth.Opened.Add(-d)
		conn.Auth.Proof()
	}
}

// SetHandshakeTimeout changes the timeout of outbound handshakes. Call it before the plane has any traffic, and then apply a plan.
func SetHandshakeTimeout(p *Plane, timeout time.Duration) { p.links.HandshakeTimeout = timeout }
