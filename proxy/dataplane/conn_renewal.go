package dataplane

import (
	"time"

	"github.com/meshd/meshd/proxy/flow"
	"github.com/meshd/meshd/proxy/internal/link"
	"github.com/meshd/meshd/proxy/l7"
)

// maxOffers limits the renewals that one sweep starts in each direction. One new certificate can apply to thousands of links, and
// proving it on all of them at once would delay requests.
const maxOffers = 250

// renewLinks proves renewed certificates on the links that are in use, and picks up the frames of those that aren't being read. It
// runs in the sweep rather than in Apply, because by then the pools have closed their idle connections with the old certificate.
func (t *connTable) renewLinks(now time.Time, s *snapshot) {
	offers := 0
	for _, c := range t.live.all() {
		if auth := c.pollLink(); c.direction == flow.Inbound && offers < maxOffers && auth.OfferRenewal(now, s.trust()) {
			offers++
		}
	}
	offers = 0
	for _, d := range t.dialed.All() {
		if offers < maxOffers && !d.Pooled() && d.Auth.OfferRenewal(now, s.trust()) {
			offers++
		}
	}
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
