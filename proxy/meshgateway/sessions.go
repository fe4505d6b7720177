package meshgateway

import (
	"math/rand/v2"
	"time"

	"github.com/meshd/meshd/proxy"
	"github.com/meshd/meshd/proxy/flow"
)

// sessionPort is the port name under which relayed connections are listed.
const sessionPort = "relay"

// Sessions returns a record for each connection that the gateway is relaying. Its destination is the gateway itself.
func (g *Gateway) Sessions() (all []flow.Record) {
	g.mu.Lock()
	defer g.mu.Unlock()

	for _, p := range g.peers {
		for l := range p.links {
			if l.inner == nil {
				continue
			}

			all = append(all, flow.Record{
				Kind: flow.TCP, Direction: flow.Inbound, Verdict: flow.Passed, Opened: true,
				Source: l.inner.source, Destination: p.own, Endpoint: p.instance, Port: sessionPort,
				Calls: 1, Time: l.inner.since,
			})
		}
	}

	return all
}

// closeSessionsWithin returns the shortest time that a drain gives the gateway's connections, or 0 if they may stay open.
func closeSessionsWithin(spec proxy.Peer, drains []proxy.Drain) (shortest time.Duration) {
	for _, d := range drains {
		within := d.CloseSessionsWithin.Std()
		if d.CoversInstance(spec.Gateway, spec.Link.Instance) && (shortest == 0 || within < shortest) {
			shortest = within
		}
	}

	return shortest
}

// closeDue reports whether a drain must close a busy link now. A gateway can't see the pauses between exchanges, so it picks a random
// time. Gateway.mu must be held.
func (l *link) closeDue(now time.Time) bool {
	within := l.peer.closeWithin
	if within <= 0 {
		l.closeAt = time.Time{}
		return false
	}

	if l.closeAt.IsZero() || l.closeAt.Sub(now) > within {
		l.closeAt = now.Add(rand.N(within)) //nolint:gosec // no secrecy needed
	}

	return !now.Before(l.closeAt)
}

// DialedSessions returns the number of connections that are relayed on links that the gateway dialed.
func (g *Gateway) DialedSessions() (n int) {
	g.mu.Lock()
	defer g.mu.Unlock()

	for _, p := range g.peers {
		for l := range p.links {
			if l.busy && l.dialer != nil {
				n++
			}
		}
	}

	return n
}

// CloseBetween makes the gateway close each relayed connection at a random time in a window.
func (g *Gateway) CloseBetween(from, until time.Time) {
	g.mu.Lock()
	defer g.mu.Unlock()

	g.closeFrom, g.closeUntil = from, until
}

// shutdownDue reports whether CloseBetween must close a busy link now. Gateway.mu must be held.
func (l *link) shutdownDue(now time.Time) bool {
	from, until := l.gateway.closeFrom, l.gateway.closeUntil
	if !until.After(from) {
		return false
	}

	if l.shutdownAt.IsZero() || l.shutdownAt.After(until) {
		l.shutdownAt = from.Add(rand.N(until.Sub(from))) //nolint:gosec // no secrecy needed
	}

	return !now.Before(l.shutdownAt)
}
