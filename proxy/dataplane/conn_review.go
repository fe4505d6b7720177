package dataplane

import (
	"cmp"
	"context"
	"net"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/meshd/meshd/intentions"
	"github.com/meshd/meshd/proxy"
	"github.com/meshd/meshd/proxy/flow"
	"github.com/meshd/meshd/proxy/internal/link"
	"github.com/meshd/meshd/proxy/l7"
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

// reviewState is the part of a connection that plan changes and sweeps use to re-evaluate and close it. mu guards it.
type reviewState struct {
	mu      sync.Mutex
	sides   [2]net.Conn
	stream  link.Stream  // nil without a connection to another proxy; inbound: immutable
	sniffed *sniffedConn // while its protocol is not known

	requested *target       // what a captured or tunneling client asked for, or nil; mu guards only writes
	outside   string        // external target of a TCP session; mu guards only writes
	cluster   string        // outbound: of the route that was last taken; empty if that was refused
	inbound   *inboundRoute // inbound: as of the last review
	passed    *admission    // the checks that a TCP session passed when it started
	role      roleState
	swap      *swapUse // nil unless a call has needed the kernel's address rules
	admitted  bool     // inbound: the policy has been checked
	isHTTP    bool     // inbound: the policy is checked for each request
	spliced   bool     // it is a TCP session

	drained     bool
	cut         bool
	reason      Reason         // why it was cut
	idle        time.Duration  // of a TCP session, as in destination
	maxAge      time.Duration  // 0 is none
	left        time.Time      // when its instance, or its gateway listener or site, left the plan
	closing     *closeSchedule // nil unless a gradual close is scheduled
	stopFilters func()         // nil unless filters ran for a TCP session
}

// hold registers a side for abort to reset. If the connection was already aborted, it resets the side immediately.
func (c *reviewState) hold(i int, nc net.Conn) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.sides[i] = nc
	if c.cut && nc != nil {
		sock.Reset(nc)
	}
}

// client returns the address of the side that opened the connection, nil if there is none.
func (c *reviewState) client() net.Addr {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.sides[0] == nil {
		return nil
	}
	return c.sides[0].RemoteAddr()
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

	reason, streams = c.reviewSwap(now, s)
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

// ReasonRoleLost closes a connection that was made for a role or subset rule that its instance no longer matches.
const ReasonRoleLost Reason = "role-lost"

// roleState is what a connection remembers in order to follow instance roles. connection.mu guards it.
type roleState struct {
	// asked is the role that an inbound connection's server name stands for, as of the last plan that had the name.
	asked *proxy.InboundRole
	// holder is the instance that an outbound TCP session leads to, and subset is the subset that it was picked from.
	holder *endpoint
	subset string
}

// reviewedName returns the server name whose route governs an admitted inbound connection. If the name was for a role and has left the
// plan, that is the port's own name, and ok is false if the connection must be closed instead. c.mu must be held.
func (c *connection) reviewedName(s *snapshot) (name string, ok bool) {
	if in := s.inbounds[c.name]; in != nil {
		c.role.asked = in.Role
		return c.name, true
	}
	if c.role.asked == nil {
		c.role.asked = c.inbound.Role
	}
	asked := c.role.asked
	if asked == nil {
		return c.name, true
	}
	// If another port still has the role, only this port was renamed or removed.
	return asked.ServerName, asked.KeepSessions || slices.ContainsFunc(s.config.Inbounds, func(in proxy.Inbound) bool {
		return in.Role != nil && in.Service == c.inbound.Service && in.Role.Instance == asked.Instance && in.Role.Name == asked.Name
	})
}

// holderLostRole reports whether an outbound TCP session was opened for a role that its instance no longer has. The destination's proxy
// usually closes such a session first, but it can't if its agent is down, or if the session is older than the role's declaration.
// It also covers an instance that no longer matches a subset rule. c.mu must be held.
func (c *reviewState) holderLostRole(s *snapshot) bool {
	if c.role.subset == "" {
		return false
	}
	key := &c.role.holder.key
	role, _, _ := strings.Cut(c.role.subset, "@") // without the suffix that a rollout adds
	if outside := s.nonMembers[key.Cluster][role]; outside != nil {
		return slices.Contains(outside, key.Node+"/"+key.Instance)
	}
	holders, enforced := s.roleHolders[key.Cluster][role]
	return enforced && !slices.Contains(holders, key.Node+"/"+key.Instance)
}

// recheckRole makes reviews follow the role of a session that was just opened, and closes the session if its instance lost the role
// during the dial.
func (c *connection) recheckRole(ctx context.Context, plan *activePlan) {
	if c.subset == "" {
		return
	}
	c.mu.Lock()
	c.role.subset = c.subset
	lost := c.holderLostRole(plan.current())
	c.mu.Unlock()
	if lost {
		c.abort(ctx, ReasonRoleLost)
	}
}

// reroute finds the route for a request whose connection was accepted before its listener changed. The request gets the
// destination and the identity that it would get on a new connection from the same process. It may block until the servers have
// sent the new destination, which delays only this client.
func (p *Plane) reroute(c *connection, ex *l7.Exchange) (*upstreamRoute, *l7.Error) {
	route := c.routeOf(p.plan.awaitRepoint(c.listener))
	if route == nil && c.requested != nil {
		if key, err := p.onDemand.await(context.Background(), c.directoryName(), *c.requested); err == nil {
			s := p.plan.current()
			route = c.routeAt(s, cmp.Or(s.directories[c.directoryName()].holderKey(c), key))
			c.retire()
		}
	}
	if route != nil && !route.http && !route.auto && !route.unauthorized {
		route = route.forHTTP
		c.retire()
	}
	if route == nil {
		c.drain()
		return nil, &l7.Error{Reason: l7.NoRoute, Detail: "the upstream was removed, or its port does not use HTTP"}
	}
	if route.source != ex.Conn.Source {
		ex.Record.Source = route.source
		c.follow(route)
		c.retire()
	}
	return route, nil
}

// directoryName returns the listener of a connection whose client chose its own destination.
func (c *connIdentity) directoryName() string {
	listener, _, _ := strings.Cut(c.listener, " ")
	return listener
}

// reviewListener moves the HTTP client of a local listener to a new connection if this one no longer fits the plan. route is its
// route in s, or nil. A connection whose next request can be served is closed after that request, because closing an idle HTTP/1
// connection races with the client. c.mu must be held.
func (c *connection) reviewListener(s *snapshot, route *upstreamRoute) {
	switch {
	case c.forwarder != nil: // it routes each request
		if s.directories[c.forwarder.listener] == nil {
			c.drainLocked()
		}
	case route != nil && !route.http && !route.auto && route.forHTTP == nil:
		c.drainLocked()
	case c.requested != nil:
		if d := s.directories[c.directoryName()]; d == nil {
			c.drainLocked()
		} else if key, known := d.keyFor(c); known && key != c.listener {
			retire(c.http)
		}
	case route == nil && s.pending[c.listener] == nil:
		c.drainLocked()
	}
}

// deniedBy reports whether the plan now denies what an outbound connection was allowed to do. route is its route in s, or nil. The
// denial of a destination that the listener was pointed at later doesn't affect the calls in progress. c.mu must be held.
func (c *connection) deniedBy(s *snapshot, route *upstreamRoute) bool {
	switch {
	case c.cluster == "":
		return false
	case s.denies(c.cluster):
		return true
	case route == nil || route.cluster.Denied == "":
		return false
	default:
		return route.unauthorized && route.source == c.source || withoutPort(route.cluster.Name) == withoutPort(c.cluster)
	}
}

// withoutPort returns the part of a cluster's name that identifies the source and the destination.
func withoutPort(cluster string) string { return cluster[:strings.LastIndexByte(cluster, ':')+1] }

// sameService reports whether a forwarder's next target is another port of the service that its connection is bound to.
func (f *forwarder) sameService(to forwardTarget) bool {
	route := f.plane.plan.current().upstreams[to.upstream]
	return route != nil && !to.outside && !f.target.outside && route.cluster.Service == f.conn.target
}
