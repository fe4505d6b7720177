package dataplane

import (
	"cmp"
	"context"
	"log/slog"
	"net"
	"sync"
	"time"

	"github.com/meshd/meshd/ca/spiffe"
	"github.com/meshd/meshd/intentions"
	"github.com/meshd/meshd/proxy/flow"
	"github.com/meshd/meshd/proxy/flow/meter"
	"github.com/meshd/meshd/proxy/internal/appdial"
	"github.com/meshd/meshd/proxy/internal/link"
	"github.com/meshd/meshd/proxy/internal/share"
	"github.com/meshd/meshd/proxy/internal/splice"
	"github.com/meshd/meshd/proxy/l7"
	"github.com/meshd/meshd/proxy/metrics"
	"github.com/meshd/meshd/proxy/multiplex"
	"github.com/meshd/meshd/proxy/sock"
)

// expiryGrace is how long a TCP session may outlive its certificates while it is never idle.
const expiryGrace = time.Hour

// agedIdleTimeout is how long a TCP session past its maximum age must be silent to count as idle.
const agedIdleTimeout = 10 * time.Second

// leaveGrace is how long requests may outlive the registration of their instance if the plan no longer has the service's policy.
const leaveGrace = 10 * time.Second

// refusalGrace is how long a caller that was denied from the start may keep its HTTP connection, so that it can receive the reason.
const refusalGrace = 10 * time.Second

// connection is a live connection to an application or another proxy: either both sides of a TCP session, or the client side of an
// HTTP connection. It is added to the connTable before its policy is checked, and stays there until after its last byte. Its immutable
// fields are set before it is added.
type connection struct {
	telemetry *telemetry
	direction flow.Direction
	listener  string      // outbound: the name of the listener
	name      string      // inbound: the server name
	source    spiffe.ID   // inbound: the peer
	sourceKey uint64      // of the peer, for rate limits
	stream    link.Stream // nil without a connection to another proxy; outbound: mu guards it
	started   time.Time
	app       *sock.Conn // outbound: the application's side
	permit    *share.Permit
	origin    appdial.Origin // inbound

	// requested is the address or name that a captured or tunneling client asked for, and nil for other clients. mu guards writes.
	requested *target

	// ingress is nil except for clients of an ingress gateway.
	ingress *ingressConn
	// consul is nil except for callers that used a Consul name, such as Traefik.
	consul *consulCaller

	forwarder *forwarder // nil unless each request names its destination
	tunneled  bool       // inbound: a TCP session that is served as HTTP
	leaving   bool       // its calls go to hosts of egress rules
	outside   string     // external target of a TCP session; a gateway sets it under mu
	cause     string     // detail for a rejection that the reason alone doesn't explain
	dialErr   error      // the error behind cause, if it comes from a dial or a circuit breaker

	// owner is the process at the other end of app.
	owner owner
	calls meter.Ref

	usage   splice.Usage
	history meter.Ref
	// recent is for tracing.
	recent recentCall
	// Only the goroutine that serves the connection touches these fields. They are set before the first byte. For HTTP, each request has
	// a subject of its own.
	subject
	caller           callerAddress // of HTTP from the mesh; made for the first request
	callerOnce       sync.Once     // a request with admission checks reaches this on its own goroutine
	sourceName       string        // inbound: as reported to applications
	endpoint, node   string        // the instance of a TCP session; node is set only if it is outbound
	port             string        // of the destination, unless it is outbound HTTP
	subset           string
	rejectedRemotely bool // by the destination's proxy, which has already counted it
	zone             *metrics.ZoneBytes
	bulk             *multiplex.BulkMeter // nil unless it is an outbound TCP session
	// protocol is what was detected, and serverName the name that a TLS client asks for; empty if nothing was detected.
	protocol, serverName string

	mu       sync.Mutex
	cut      bool
	reason   Reason // why it was cut
	drained  bool
	idle     time.Duration // of a TCP session, as in destination
	maxAge   time.Duration // 0 is none
	cluster  string        // outbound: of the route that was last taken; empty if that was refused
	sides    [2]net.Conn
	spliced  bool // it is a TCP session
	http     httpConn
	sniffed  *sniffedConn  // while its protocol is not known
	requests *request      // the requests in progress; their heads may be read while mu is held
	inbound  *inboundRoute // inbound: as of the last review
	left     time.Time     // when its instance, or its gateway listener or site, left the plan
	admitted bool          // inbound: the policy has been checked
	isHTTP   bool          // inbound: the policy is checked for each request
	shared   bool          // HTTP/2: many requests run at a time, and each can be cut alone
	role     roleState
	closing  *closeSchedule // nil unless a gradual close is scheduled
	swap     *swapUse       // nil unless a call has needed the kernel's address rules

	inFlight    int       // the length of requests
	lastRequest time.Time // when the latest request started
	retirement  int       // the steps left in closing a reclaimed HTTP/1 link

	// passed holds the admission checks that a TCP session passed when it started. stopFilters is nil unless filters ran for it.
	passed      *admission
	stopFilters func()
}

// httpConn is a connection of any version of HTTP.
type httpConn interface {
	Serve(ctx context.Context) error
	Drain()
	Abort(r l7.Reason)
}

// subject holds the target of a connection or request, and the policy decision for it.
type subject struct {
	edge     *metrics.Edge
	target   spiffe.ID
	decision intentions.Decision
	observed intentions.Observation
}

// follow records the route of an outbound connection. A connection that is already denied gets no cluster, because a policy
// change has nothing to close.
func (c *connection) follow(route *upstreamRoute) {
	c.mu.Lock()
	if c.cluster = ""; c.http == nil { // requests read it without the lock; see request.source
		c.source = route.source
	}
	if route.cluster.Denied == "" {
		c.cluster = route.cluster.Name
	}
	c.mu.Unlock()
	c.target = route.cluster.Service
	c.edge = c.telemetry.edge(flow.Outbound, route.source, route.cluster.Service)
}

// hold registers a side for abort to reset. If the connection was already aborted, it resets the side immediately.
func (c *connection) hold(i int, nc net.Conn) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.sides[i] = nc
	if c.cut && nc != nil {
		sock.Reset(nc)
	}
}

// client returns the address of the side that opened the connection, nil if there is none.
func (c *connection) client() net.Addr {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.sides[0] == nil {
		return nil
	}
	return c.sides[0].RemoteAddr()
}

// clientLeft applies a test to the client's socket. It also returns true if the proxy has closed that socket, or if there is none,
// as in a call to an authorizer.
func (c *connection) clientLeft(closed func(fd uintptr) bool) bool {
	c.mu.Lock()
	client, accepted := c.sides[0], c.stream
	c.mu.Unlock()

	if c.direction == flow.Inbound && accepted != nil {
		return accepted.Abandoned()
	}

	left := true
	sock.Control(client, func(fd uintptr) { left = closed(fd) })

	return left
}

// abort resets both sides of the connection. It returns false if the connection was already aborted.
func (c *connection) abort(ctx context.Context, reason Reason) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.cut {
		return false
	}
	c.cut, c.reason = true, reason
	c.announceCutLocked(reason) // first: resetting either side makes the pumps reset the other
	if c.stopFilters != nil {
		c.stopFilters()
	}
	if c.http != nil {
		c.http.Abort(abortReason(reason))
	}
	for _, side := range c.sides {
		if side != nil {
			sock.Reset(side)
		}
	}
	c.telemetry.metrics.Cut.WithLabelValues(string(c.direction), string(reason)).Inc()
	c.telemetry.log.LogAttrs(ctx, slog.LevelDebug, "connection closed by the proxy", c.attrs(reason)...)
	return true
}

// attrs describes the connection in the log.
func (c *connection) attrs(reason Reason) []slog.Attr {
	return []slog.Attr{
		slog.String("direction", string(c.direction)), slog.String("source", c.source.String()), slog.String("name", c.name),
		slog.String("listener", c.listener), slog.String("reason", string(reason)), slog.Duration("age", time.Since(c.started)),
	}
}

// abortReason translates a reason for HTTP.
func abortReason(r Reason) l7.Reason {
	switch r {
	case ReasonDraining, ReasonDrained:
		return l7.Draining
	case ReasonOverload:
		return l7.Overload
	case ReasonLost, ReasonClientGone:
		return l7.ClientGone
	default:
		return l7.PolicyChanged
	}
}

// retire asks HTTP to end after the next request. TCP sessions end by themselves.
func (c *connection) retire() {
	c.mu.Lock()
	defer c.mu.Unlock()
	retire(c.http)
}

// retire implements connection.retire for the HTTP side, which may be nil. For HTTP/2, draining is equivalent: it notifies the
// client and still serves requests that were sent before the notice arrived.
func retire(conn httpConn) {
	switch conn := conn.(type) {
	case nil:
	case interface{ Retire() }:
		conn.Retire()
	default:
		conn.Drain()
	}
}

// drain asks HTTP to end after the requests in progress.
func (c *connection) drain() {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.drainLocked()
}

func (c *connection) drainLocked() {
	if c.sniffed != nil {
		c.sniffed.settle(isLeaving)
	}
	if c.http != nil && !c.drained {
		c.http.Drain()
	}
	c.drained = true
}

// review returns the reason to close the connection under snapshot s, or "". On HTTP/2, it cancels individual requests instead,
// and returns their number.
func (c *connection) review(now time.Time, s *snapshot) (reason Reason, streams int) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.cut {
		return "", 0
	}
	if c.direction == flow.Inbound {
		reason, streams = c.reviewInbound(now, s)
	} else if c.ingress != nil {
		reason, streams = c.reviewIngress(now, s)
	} else {
		reason = c.reviewOutbound(s)
	}
	switch {
	case reason != "":
		return reason, 0
	case c.http != nil:
		return c.reviewHTTP(now), streams
	default:
		return c.reviewTCP(now, cmp.Or(c.idle, s.limits.StreamIdle)), 0
	}
}

// reviewInbound re-evaluates an inbound connection against the snapshot's policy.
func (c *connection) reviewInbound(now time.Time, s *snapshot) (reason Reason, streams int) {
	if !c.admitted { // admit is about to check the policy, and rechecks if the plan changes meanwhile
		return "", 0
	}
	name, hasRole := c.reviewedName(s)
	in, before := s.inbounds[name], c.inbound
	switch {
	case !hasRole:
		return ReasonRoleLost, 0
	case c.forwarder != nil && c.identityRevoked(s):
		return ReasonPolicyChanged, 0
	case in != nil:
		c.inbound, c.left = in, time.Time{}
	case !c.survivesRemoval(now, s, name):
		return ReasonRemoved, 0
	default:
		in = c.inbound
	}

	reason, streams = reviewSwap(c, now, s)
	if reason != "" {
		return reason, 0
	}

	if !c.isHTTP {
		d := in.policy.Decide(intentions.Request{Source: c.source, Destination: in.destination, Port: in.Port, Now: now})
		if !d.Allowed || in.lost(c.outside) || in.admission.stricterThan(c.passed) {
			return ReasonPolicyChanged, 0
		}
		return "", 0
	}
	reviewConsulCaller(c, s)
	if !in.policy.MayAllow(c.source) {
		if before.policy.MayAllow(c.source) || now.Sub(c.started) > refusalGrace {
			return ReasonPolicyChanged, 0
		}
		retire(c.http) // it has only been refused: a reset could turn its next 403 into a 502
	}
	for r := c.requests; r != nil; r = r.after {
		if !r.passed.Load() || r.refused || r.stillAllowed(in, now) {
			continue
		}
		if !c.shared {
			return ReasonPolicyChanged, 0
		}
		if r.Cancel(l7.PolicyChanged); !r.cut {
			r.cut = true
			streams++
		}
	}
	return "", streams
}

func (c *connection) reviewOutbound(s *snapshot) Reason {
	if c.uncaptured(s) {
		return ReasonRemoved
	}
	route := c.routeOf(s)
	if c.deniedBy(s, route) {
		return ReasonPolicyChanged
	}
	if c.http == nil && c.holderLostRole(s) {
		return ReasonRoleLost
	}
	if c.http != nil && c.app != nil { // not a UDP link
		c.reviewListener(s, route)
	}
	return ""
}

// reviewHTTP closes a connection when one of its newest certificates expires. Normally, both sides have proved renewed ones long
// before that, or the caller's proxy has switched connections (see renewMargin). Any that remain are drained shortly before expiry.
func (c *connection) reviewHTTP(now time.Time) Reason {
	peer := c.authLocked().Proof()
	if peer.Expired(now) {
		return ReasonExpired
	}
	if peer.Expired(now.Add(drainMargin)) {
		c.drainLocked()
	}
	if c.aged(now) {
		c.maxAge = 0
		retire(c.http)
	}
	return ""
}

func (c *connection) aged(now time.Time) bool { return c.maxAge > 0 && now.Sub(c.started) > c.maxAge }

// reviewTCP closes a session that has been idle for longer than limit (0 means no limit), or that is idle at all after one of its
// newest certificates has expired.
func (c *connection) reviewTCP(now time.Time, limit time.Duration) Reason {
	idle, asking := c.lastWrite(now)
	peer := c.authLocked().Proof()
	switch {
	case peer.Expired(now) && (idle >= sweepInterval || peer.Expired(now.Add(-expiryGrace))):
		return ReasonExpired
	case c.spliced && limit > 0 && idle > limit:
		return ReasonIdle
	case c.aged(now) && idle >= min(c.maxAge, agedIdleTimeout) && !asking:
		return ReasonAged
	default:
		return ""
	}
}
