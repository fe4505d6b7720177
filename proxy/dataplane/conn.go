package dataplane

import (
	"cmp"
	"context"
	"log/slog"
	"net"
	"time"

	"github.com/meshd/meshd/ca/spiffe"
	"github.com/meshd/meshd/intentions"
	"github.com/meshd/meshd/proxy/flow"
	"github.com/meshd/meshd/proxy/flow/meter"
	"github.com/meshd/meshd/proxy/flow/tally"
	"github.com/meshd/meshd/proxy/internal/appdial"
	"github.com/meshd/meshd/proxy/internal/delivery"
	"github.com/meshd/meshd/proxy/internal/link"
	"github.com/meshd/meshd/proxy/internal/share"
	"github.com/meshd/meshd/proxy/internal/splice"
	"github.com/meshd/meshd/proxy/l7"
	"github.com/meshd/meshd/proxy/meshlink"
	"github.com/meshd/meshd/proxy/metrics"
	"github.com/meshd/meshd/proxy/sock"
)

// connection is a live connection to an application or another proxy: either both sides of a TCP session, or the client side of an
// HTTP connection. It is added to the connTable before its policy is checked, and stays there until after its last byte. Its parts are
// stored by value, because it can start as a TCP session and turn out to be HTTP.
type connection struct {
	connIdentity
	reviewState
	sessionState
	httpState

	dormancy  dormancyState
	telemetry *telemetry
	source    spiffe.ID // inbound: the peer; outbound: set by follow
	owner     owner     // the process at the other end of app
	calls     meter.Ref

	// Only the goroutine that serves the connection touches these fields. They are set before the first byte. For HTTP, each request has
	// a subject of its own.
	subject
	leaving    bool   // its calls go to hosts of egress rules
	sourceName string // inbound: as reported to applications
	tentative  bool   // inbound: see meshlink.Open.Tentative
	port       string // of the destination, unless it is outbound HTTP
	cause      string // detail for a rejection that the reason alone doesn't explain
	dialErr    error  // the error behind cause, if it comes from a dial or a circuit breaker
	// protocol is what was detected, and serverName the name that a TLS client asks for; empty if nothing was detected.
	protocol, serverName string
}

// connIdentity is the part of a connection that doesn't change once it is in the connTable.
type connIdentity struct {
	direction flow.Direction
	listener  string // outbound: the name of the listener
	name      string // inbound: the server name
	sourceKey uint64 // of the peer, for rate limits
	started   time.Time
	app       *sock.Conn // outbound: the application's side
	public    bool       // outbound: a reverse proxy has marked it as a visitor's
	permit    *share.Permit
	origin    appdial.Origin // inbound
	ingress   *ingressConn   // nil except for clients of an ingress gateway
	consul    *consulCaller  // nil except for callers that used a Consul name, such as Traefik
	forwarder *forwarder     // nil unless each request names its destination
	adopted   *adoptedConn   // nil unless the client connected to an adopted address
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

// clientConn returns the client's side, or nil if it has yet to connect.
func (c *connection) clientConn() net.Conn {
	c.mu.Lock()
	defer c.mu.Unlock()

	return c.sides[0]
}

// closedWithoutData reports whether a client has closed before it sent anything. After data, a FIN may be a half-close.
func closedWithoutData(fd uintptr) bool {
	if !sock.ClosedByPeer(fd) {
		return false
	}
	n, _ := sock.Look(fd, make([]byte, 1))
	return n <= 0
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
	allowed := !reason.denies()
	if allowed && c.strandsDataLocked() { // before the announcement, which is in transit too
		c.losesData.Store(true)
	}
	c.announceCutLocked(reason) // first: resetting either side makes the pumps reset the other
	if allowed && c.usage.ClientEnded.Load() && splice.PlainSocket(c.sides[1]) != nil {
		_ = c.sides[1].Close() // an application that got the whole stream gets no reset, so it can still process it
	}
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

// strandsDataLocked reports whether the client of an outbound session has closed, and left data on this host. c.mu must be held.
func (c *connection) strandsDataLocked() bool {
	if c.direction != flow.Outbound || c.http != nil || c.sides[0] == nil {
		return false
	}

	client := delivery.Conn{Conn: c.sides[0]}.State()
	inTransit := c.usage.Sent.Load() > 0 && c.sides[1] != nil && c.stream != nil && c.stream.Undelivered()

	return client.Closed && !client.Reading && !client.HTTP && (client.Unread || inTransit)
}

// attrs describes the connection in the log.
func (c *connection) attrs(reason Reason) []slog.Attr {
	return []slog.Attr{
		slog.String("direction", string(c.direction)), slog.String("source", c.source.String()), slog.String("name", c.name),
		slog.String("listener", c.listener), slog.String("reason", string(reason)), slog.Duration("age", time.Since(c.started)),
	}
}

// meshSideLocked returns the side that leads to the other proxy, or nil. c.mu must be held.
func (c *connection) meshSideLocked() net.Conn {
	if c.direction == flow.Outbound {
		return c.sides[1]
	}

	return c.sides[0]
}

// announceCutLocked announces an abort on the links that it will reset. c.mu must be held.
func (c *connection) announceCutLocked(reason Reason) {
	if c.stream != nil && c.meshSideLocked() != nil { // otherwise, the link may already carry its next session
		// These reasons are about to reset the whole link, which discards queued frames. The link's own frame comes first, because it
		// is dropped while they are being written.
		if auth := c.stream.Auth(); auth.Multiplexed && (reason == ReasonRevoked || reason == ReasonUntrusted) {
			auth.AnnounceCut(string(reason))
		}

		c.stream.AnnounceCut(string(reason))
	}
	if c.direction == flow.Outbound {
		for r := c.requests; r != nil; r = r.after {
			r.announceCut(reason)
		}
	}
}

// announceCut announces the abort of an outbound request, if it has a link or a channel to itself.
func (r *request) announceCut(reason Reason) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if call, ok := r.awaited.(l7.SocketOwner); ok {
		call.WithSocket(func(socket net.Conn) {
			if announcer, ok := socket.(interface{ AnnounceCut(reason string) }); ok {
				announcer.AnnounceCut(string(reason))
			}
		})
	}
}

// cutOf returns the cut that made a connection fail, or the zero Cut if neither proxy closed it. linkErr is the error of a link that the
// connection doesn't own, and may be nil.
func (c *connection) cutOf(linkErr error) flow.Cut {
	c.mu.Lock()
	reason, cause := c.reason, meshlink.AsCut(linkErr)
	if c.stream != nil {
		cause = cmp.Or(c.stream.Cut(), cause)
	}
	c.mu.Unlock()

	self := c.direction.Party()
	switch {
	case reason != "":
		return flow.Cut{Reason: string(reason), By: self, ReportedBy: self}
	case cause == nil:
		return flow.Cut{}
	case cause.Remote:
		return flow.Cut{Reason: string(knownCutReason(cause)), By: self.Other(), ReportedBy: self}
	default:
		return flow.Cut{Reason: cause.Reason, By: self, ReportedBy: self}
	}
}

// knownCutReason validates a reason from another proxy, which must not be able to put arbitrary text into logs and counters.
func knownCutReason(cause *meshlink.CutError) Reason {
	if link.RefusalOf(cause) != nil {
		return ReasonOverload
	}

	switch reason := Reason(cause.Reason); reason {
	case ReasonPolicyChanged, ReasonRemoved, ReasonRoleLost, ReasonDraining, ReasonDrained, ReasonIdle, ReasonAged, ReasonExpired,
		ReasonUntrusted, ReasonRevoked, ReasonLost, ReasonFilterRefused, ReasonFilterFailed, ReasonFilterMissing,
		ReasonOverload, ReasonClientGone, ReasonAddressMoved:
		return reason
	default:
		return ReasonOther
	}
}

// sessionCut counts and returns the cut that ended a TCP session or a UDP link, if any. reason is empty if it ended normally.
func (f *flowCounter) sessionCut(c *connection, reason Reason) flow.Cut {
	if reason == "" {
		return flow.Cut{}
	}
	cut := c.cutOf(nil)
	f.countCut(meter.Link{Source: c.source, Destination: c.target, Instance: c.endpoint}, cut)
	return cut
}

// requestCut counts and returns the cut that made a request fail, if any.
func (f *flowCounter) requestCut(rec *l7.Record, r *request) flow.Cut {
	c := r.conn
	cut := c.cutOf(rec.Err)
	if r.cut { // only its stream was canceled; no review can reach the request anymore
		cut = flow.Cut{Reason: string(ReasonPolicyChanged), By: c.direction.Party(), ReportedBy: c.direction.Party()}
		if r.ingress.inUse() && r.ingress.overdue {
			cut.Reason = string(ReasonRemoved)
		}
	}
	if !r.mirrored {
		f.countCut(meter.Link{Source: rec.Source, Destination: r.target, Instance: rec.Endpoint}, cut)
	}
	return cut
}

func (f *flowCounter) countCut(edge meter.Link, cut flow.Cut) {
	if cut.Reason != "" && !edge.Destination.IsZero() {
		f.meter.Edge(edge).Counter(&meter.Outcome{Side: tally.Ejection, Reason: tally.CutReason(cut)}).Session()
	}
}
