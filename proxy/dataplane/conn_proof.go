package dataplane

import (
	"time"

	"github.com/meshd/meshd/ca"
	"github.com/meshd/meshd/proxy/flow"
	"github.com/meshd/meshd/proxy/internal/link"
	"github.com/meshd/meshd/proxy/l7"
)

const (
	// renewMargin is how long before a peer certificate expires its connection pools are replaced. Only the client side can close a
	// keep-alive connection without a race, so it has to act first, and clocks may differ by 5 min.
	renewMargin = 6 * time.Minute
	// renewPause is the minimum interval between replacements of a pool, since the remote side may not have a newer certificate yet.
	renewPause = time.Minute
	// drainMargin is how long before expiry the server side starts draining the connection.
	drainMargin = 10 * time.Second
)

// reviewProof checks a link's certificates against the revoked keys and, if they may have changed, against the roots.
func (s *snapshot) reviewProof(proof link.Proof, now time.Time, rootsChanged bool, known link.Verdicts) Reason {
	switch {
	case proof.Revoked(&s.config.Bundle):
		return ReasonRevoked
	case rootsChanged && !proof.Trusted(now, &s.config.Bundle, known):
		return ReasonUntrusted
	default:
		return ""
	}
}

// trust returns what links need to know of the snapshot.
func (s *snapshot) trust() link.Trust {
	return link.Trust{Bundle: &s.config.Bundle, Leaves: s.leaves, Epoch: s.trustEpoch}
}

// inheritTrustEpoch sets s.trustEpoch, which changes whenever the roots, the revoked keys or the leaving root do.
func (s *snapshot) inheritTrustEpoch(before *snapshot) {
	if s.trustEpoch = before.trustEpoch; !s.config.Bundle.Equal(before.config.Bundle) || s.config.Leaving != before.config.Leaving {
		s.trustEpoch++
	}
}

// auth returns the authentication state of the connection's link, or nil if it has none.
func (c *reviewState) auth() *link.Auth {
	c.mu.Lock()
	defer c.mu.Unlock()

	return c.authLocked()
}

func (c *reviewState) authLocked() *link.Auth {
	if c.stream == nil {
		return nil
	}

	return c.stream.Auth()
}

// leavingCount is the cache that Leaving keeps between calls: a bundle's verdicts on the certificates of open connections.
type leavingCount struct {
	bundle ca.Bundle
	known  link.Verdicts
}

// Leaving returns the number of connections with other proxies that would be closed if the plan's Leaving root were removed.
func (p *Plane) Leaving() int {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.leaving.update(p.plan.current(), &p.conns)
}

// update counts the connections in a table that depend on the leaving root.
func (l *leavingCount) update(s *snapshot, conns *connTable) (n int) {
	before := *l
	if *l = (leavingCount{}); s.config.Leaving.IsZero() {
		return 0
	}
	if !before.bundle.SameRoots(s.remainingRoots) {
		before.known = nil
	}
	*l = leavingCount{s.remainingRoots, link.Verdicts{}}
	count := func(proof link.Proof) {
		if proof.Own != nil && s.config.Peer(proof.ID.TrustDomain) != nil { // a peer would cut it for our certificate
			proof = proof.WithOwnChain()
		}
		l.known.Inherit(before.known, proof)
		if !proof.Trusted(time.Now(), &s.remainingRoots, l.known) {
			n++
		}
	}
	for _, c := range conns.live.All() {
		if proof := c.auth().Proof(); proof.AtDestination() { // the others are among the dialed ones
			count(proof)
		}
	}
	for _, d := range conns.dialed.All() {
		if !d.Pooled() { // closing an idle link interrupts nothing
			count(d.Auth.Proof())
		}
	}
	return n
}

// maxOffers limits the renewals that one sweep starts in each direction. One new certificate can apply to thousands of links, and
// proving it on all of them at once would delay requests.
const maxOffers = 250

// renewalRound proves renewed certificates on the links of one direction. It runs in the sweep rather than in Apply, because by then
// the pools have closed their idle connections with the old certificate.
type renewalRound struct {
	now    time.Time
	trust  link.Trust
	offers int
}

// offer reports whether a link needs a renewal, and starts it if the round has room. auth may be nil.
func (r *renewalRound) offer(auth *link.Auth) (pending bool) {
	leaf := auth.PendingRenewal(r.now, r.trust)
	if leaf != nil && r.offers < maxOffers && auth.Frames.Renew(leaf, r.now) {
		r.offers++
	}

	return leaf != nil
}

// pollLink handles waiting frames in the two states in which no goroutine reads a link: a half-closed TCP session, and an HTTP/1
// response at the destination. It returns the connection's authentication state, or nil for an idle HTTP/1 connection, which the
// caller's pool would discard if it received a frame.
func (c *connection) pollLink() *link.Auth {
	c.mu.Lock()
	auth, current, http, idle := c.authLocked(), c.stream, c.http, c.requests == nil
	c.mu.Unlock()
	if !auth.Renewable() {
		return nil
	}
	if auth.Multiplexed { // it always has a reader
		return auth
	}
	current.PollFrames()
	if server, ok := http.(*l7.ServerConn); ok && c.direction == flow.Inbound {
		if idle && !c.tunneled { // tunneled was set before c.http
			return nil
		}
		server.BetweenReads(auth.Frames.Poll)
	}
	return auth
}
