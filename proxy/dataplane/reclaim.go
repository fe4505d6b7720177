package dataplane

import (
	"context"
	"slices"
	"sync"
	"time"

	"github.com/meshd/meshd/proxy/flow"
	"github.com/meshd/meshd/proxy/http2"
	"github.com/meshd/meshd/proxy/internal/appdial"
	"github.com/meshd/meshd/proxy/internal/httppool"
	"github.com/meshd/meshd/proxy/internal/share"
	"github.com/meshd/meshd/proxy/l7"
	"github.com/meshd/meshd/proxy/sock"
)

const (
	// retirementSweeps is how many sweeps a reclaimed HTTP/1 link stays open for a request in transit.
	retirementSweeps = 3
	// abandonedAfter is how long a half-closed session must be silent before sweeps check on its client.
	abandonedAfter = 5 * time.Second

	// After a scan of more than smallTable connections, the next one waits for scanPause per connection. That bounds the CPU time that a
	// user can consume by being refused.
	smallTable = 256
	scanPause  = 20 * time.Microsecond
)

// reclaimer frees the resources that no client is using: first idle links, and then the sessions of clients that are gone. Under
// memory pressure, it also ends the heaviest users' work.
type reclaimer struct {
	plan      *activePlan
	conns     *connTable
	telemetry *telemetry
	pressure  *share.Pressure

	nextCensus time.Time // only setMemory uses it

	mu       sync.Mutex // serializes MakeRoom, so that a burst of claims waits for one scan
	nextScan time.Time
}

// Limits implements share.Proxy.
func (r *reclaimer) Limits() (connections int, configured bool, listeners int) {
	s := r.plan.current()

	return s.limits.Connections, s.config.Limits.Connections != 0, len(s.config.Listeners)
}

// pauseAfterScan returns how long to wait before scanning a table of the given size again.
func pauseAfterScan(connections int) time.Duration {
	return time.Duration(max(connections-smallTable, 0)) * scanPause
}

// MakeRoom reclaims until a claim fits, or nothing is left to reclaim.
func (r *reclaimer) MakeRoom(ctx context.Context, wanted share.Claim) {
	r.mu.Lock()
	defer r.mu.Unlock()

	now := time.Now()
	if now.Before(r.nextScan) || wanted.Fits() {
		return
	}

	all := r.conns.live.All()
	r.conns.drainMultiplexedLinks() // callers then close their idle channels

	reclaimed, dominant := 0, wanted.Dominates()
	for _, unused := range unusedLinks(all, now) {
		// A heavy user must not make its neighbors pay for a handshake with every request.
		if dominant && unused.conn.permit.User != wanted.User && now.Sub(unused.since) < share.RecentUse {
			continue
		}

		unused.conn.yield()
		reclaimed++

		if reclaimed > len(all)/16 && wanted.Fits() { // a batch, so that the next claims need no scan
			return
		}
	}

	if lacking := wanted.Lacks(); lacking != "" {
		closeAbandoned(ctx, all, now, lacking)
	}

	r.nextScan = now.Add(pauseAfterScan(len(all)))
}

// closeAbandonedOf ends the abandoned sessions of a full listener. Only its accept loop may call it.
func (r *reclaimer) closeAbandonedOf(ctx context.Context, l *listener) {
	now := time.Now()
	if now.Before(l.nextScan) {
		return
	}

	all := r.conns.live.All()
	l.nextScan = now.Add(pauseAfterScan(len(all)))

	own := slices.DeleteFunc(all, func(c *connection) bool { return c.permit == nil || c.permit.Listener != &l.permits })
	closeAbandoned(ctx, own, now, share.Connections)
}

// reclaimAll reclaims everything that hasn't been used recently.
func (r *reclaimer) reclaimAll(ctx context.Context, all []*connection, now time.Time) {
	r.TrimPools(share.RecentUse)

	for _, unused := range unusedLinks(all, now) {
		if now.Sub(unused.since) >= share.RecentUse && (!unused.conn.auth().Multiplexed || unused.conn.isReservation()) {
			unused.conn.yield()
		}
	}

	closeAbandoned(ctx, all, now, share.Memory)
}

// clustersNearLimit returns the clusters whose circuit breakers are about to reject calls.
func (s *snapshot) clustersNearLimit() map[string]bool {
	nearLimit := map[string]bool{}
	for name, cluster := range s.clusters {
		breaker := &cluster.breaker
		if 5*breaker.sessions.Load() >= 4*int64(breaker.limits.Connections) || 5*breaker.requests.Load() >= 4*int64(breaker.perInstance) {
			nearLimit[name] = true
		}
	}

	return nearLimit
}

// reclaim finishes closing a reclaimed link, refunds descriptors, and ends an abandoned session.
func (c *connection) reclaim(ctx context.Context, now time.Time, nearLimit map[string]bool) {
	if c.permit == nil {
		return
	}

	c.mu.Lock()
	if c.shared {
		c.permit.Shrink(c.inFlight)
	}

	c.continueRetirementLocked()
	urgent := nearLimit[c.cluster]
	c.mu.Unlock()

	if lostData := c.closeIfAbandoned(ctx, now, urgent); lostData {
		_ = c.permit.Report(share.Connections, "a circuit breaker is almost full")
	}
}

// eachPool calls visit for the HTTP pools of every endpoint, application and external host.
func (s *snapshot) eachPool(visit func(*httppool.Pools)) {
	for e := range s.allEndpoints() {
		visit(&e.Pools)
	}

	s.eachApp(func(app *appdial.App) { app.EachPool(visit) })
}

// PooledSockets counts the sockets that no permit covers.
func (r *reclaimer) PooledSockets() int {
	current := r.plan.current()
	count := r.conns.idleLinks.Len()

	current.eachPool(func(ps *httppool.Pools) {
		if ps.HTTP1 != nil {
			count += ps.HTTP1.Idle()
		}

		if ps.HTTP2 != nil {
			count += ps.HTTP2.Sockets()
		}
	})

	for e := range current.allEndpoints() {
		count += e.links.IdleLinks()
	}

	return count
}

// TrimPools closes the pooled connections and kept links that have been idle for at least age.
func (r *reclaimer) TrimPools(age time.Duration) {
	current, now := r.plan.current(), time.Now()

	current.eachPool(func(ps *httppool.Pools) {
		if ps.HTTP1 != nil {
			ps.HTTP1.Trim(age)
		}

		if ps.HTTP2 != nil {
			ps.HTTP2.Trim(age)
		}
	})

	for e := range current.allEndpoints() {
		e.links.Trim(now.Add(-age))
	}

	r.conns.closeIdleLinks(func(l *inboundLink) bool {
		return now.Sub(l.auth.Opened)-time.Duration(l.idleAtAge.Load()) < age || l.sending()
	})
}

// unusedLink is an HTTP connection from another proxy that has no request in progress.
type unusedLink struct {
	conn  *connection
	since time.Time
}

// unusedLinks returns the links that can be reclaimed, least recently used first.
func unusedLinks(all []*connection, now time.Time) []unusedLink {
	var links []unusedLink

	for _, c := range all {
		c.mu.Lock()
		awaitsFirstRequest := c.lastRequest.IsZero() && now.Sub(c.started) < share.RecentUse
		if c.isIdleHTTPLocked() && c.fromMeshLocked() && !awaitsFirstRequest {
			links = append(links, unusedLink{c, c.lastRequest})
		}
		c.mu.Unlock()
	}

	slices.SortFunc(links, func(a, b unusedLink) int { return a.since.Compare(b.since) })

	return links
}

// isIdleHTTPLocked reports whether c holds a place only to wait for another request. A tunneled connection is a client's TCP session, so
// it doesn't count. c.mu must be held.
func (c *connection) isIdleHTTPLocked() bool {
	switch c.http.(type) {
	case *l7.ServerConn, *http2.ServerConn, *reservation:
		return c.requests == nil && !c.tunneled && c.permit != nil && c.permit.Refused() == nil && !c.permit.Yielded()
	default:
		return false
	}
}

// yield gives up an unused link's place at once, and starts closing the link in a way that loses no request.
func (c *connection) yield() {
	c.mu.Lock()
	defer c.mu.Unlock()

	if !c.isIdleHTTPLocked() {
		return
	}

	c.wake()
	c.permit.Shrink(0)
	c.permit.SetYielded(true)
	retire(c.http)

	_, isReservation := c.http.(*reservation)
	if !isReservation && !c.shared && !c.authLocked().Multiplexed { // otherwise, the caller is told to go away, and acknowledges that
		c.retirement = retirementSweeps + 1
		c.continueRetirementLocked()
	}
}

// continueRetirementLocked takes the next step in closing a reclaimed HTTP/1 link. HTTP/1 has no GOAWAY, so the link stays open until the
// caller's host has had the announcement for a while. The announcement is repeated in case the caller read it along with its last response.
// c.mu must be held.
func (c *connection) continueRetirementLocked() {
	if c.retirement == 0 || c.requests != nil {
		return
	}

	if c.retirement <= retirementSweeps && c.stream.Undelivered() {
		return
	}

	c.retirement--

	switch {
	case c.retirement == 0:
		c.drainLocked()
	case c.authLocked().Frames != nil:
		c.authLocked().Frames.AnnounceRetirement()
	}
}

// undeliveredToServer reports whether the next hop has yet to receive some of the client's data.
func (c *connection) undeliveredToServer() bool {
	c.mu.Lock()
	defer c.mu.Unlock()

	if c.direction == flow.Outbound && c.stream != nil {
		return c.stream.Undelivered()
	}

	return sock.Undelivered(c.sides[1])
}

func closeAbandoned(ctx context.Context, all []*connection, now time.Time, lacking share.Resource) {
	for _, c := range all {
		if lostData := c.closeIfAbandoned(ctx, now, true); lostData {
			_ = c.permit.Report(lacking, "")
		}
	}
}

// closeIfAbandoned ends a session or an HTTP/1 request whose client is provably gone, although its server hasn't noticed. A FIN is no
// proof, but the reset that a keep-alive probe gets from a closed socket is. Unless room is urgently needed, the client's data must have
// been delivered, as it would be on a direct connection.
func (c *connection) closeIfAbandoned(ctx context.Context, now time.Time, urgent bool) (lostData bool) {
	halfClosed := c.usage.ClientEnded.Load()
	if c.permit == nil || !halfClosed && !urgent {
		return false
	}

	silence, clientWroteLast := c.lastWrite(now)
	waiting := halfClosed || clientWroteLast

	c.mu.Lock()
	client := c.sides[0]
	if c.requests != nil && !c.shared {
		silence, waiting = c.requests.ex.SilentFor(), true
	}
	c.mu.Unlock()

	switch {
	case !waiting || silence < share.RecentUse:
		return false
	case !urgent && (silence < abandonedAfter || c.undeliveredToServer()):
		return false
	case !sock.Poll(client).HungUp || c.usage.ServerEnded.Load(): // in this order: our own FIN also completes a hangup
		return false
	}

	lostData = c.usage.Open.Load() && c.undeliveredToServer()

	c.abort(ctx, ReasonClientGone)
	c.permit.Release() // a claim may be waiting

	return lostData
}
