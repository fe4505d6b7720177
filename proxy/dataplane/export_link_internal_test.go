package dataplane

import (
	"time"

	"github.com/meshd/meshd/proxy/internal/link"
)

// MaxIdleLinks is the size of an endpoint's pool of kept links.
const MaxIdleLinks = link.MaxIdle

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

// MaxIdleInboundLinks is how many idle links a destination keeps.
const MaxIdleInboundLinks = maxIdleInboundLinks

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

// CopyIdleLink adds n copies of one of a destination's idle links, as stand-ins for links from other callers.
func CopyIdleLink(p *Plane, n int) (remove func()) {
	l := p.conns.idleLinks.All()[0]
	copies := make([]inboundLink, n)
	for i := range copies {
		copies[i] = inboundLink{socket: l.socket, auth: l.auth, source: l.source, name: l.name, listener: l.listener, user: l.user}
		p.conns.idleLinks.Add(&copies[i])
	}
	return func() {
		for i := range copies {
			p.conns.idleLinks.Remove(&copies[i])
		}
	}
}
