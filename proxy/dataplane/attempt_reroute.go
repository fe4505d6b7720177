package dataplane

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"reflect"
	"slices"
	"time"

	"github.com/meshd/meshd/catalog/traffic"
	"github.com/meshd/meshd/internal/retry"
	"github.com/meshd/meshd/proxy/http1"
	"github.com/meshd/meshd/proxy/internal/link"
	"github.com/meshd/meshd/proxy/internal/waitq"
	"github.com/meshd/meshd/proxy/l7"
)

// A call whose connection attempt has timed out has reached no application, so it can move to the route of
// a newer plan. It keeps its deadlines and its source.

// longAttempt is how long a connection attempt runs before a change to its cluster may interrupt it.
const longAttempt = 3 * time.Second

var errClusterChanged = fmt.Errorf("the service changed before the instance responded: %w", context.DeadlineExceeded)

// movableCall is a TCP session or a request that can move to another route.
type movableCall interface {
	// routeIn returns the call's route in a plan, or nil if it has none.
	routeIn(s *snapshot) *upstreamRoute
	// prepareMove transfers what the call holds to next's destination. If it returns false, the call is unchanged.
	prepareMove(next *routeState) bool
}

// followPlan moves a call to its current route if that has changed. ready is set if it then has an instance to
// try at once. A call that can't move finishes its round of attempts, but doesn't wait for another.
func (w *routeState) followPlan(o attemptOutcome, now time.Time) (moved, ready bool) {
	outage := w.outage
	if outage == nil || outage.reviewed == o.plan || !outage.mayContinue(o, now) {
		return false, false
	}

	route := o.call.routeIn(o.plan)
	outage.reviewed = o.plan
	outage.stranded = route == nil || route.source != w.route.source || route.cluster.Denied != ""

	if outage.stranded || route.equivalent(w.route) {
		return false, false
	}

	next := w.onRoute(route, now)

	outage.stranded = !next.decideAfterTimeout() || !o.call.prepareMove(next)
	if outage.stranded {
		return false, false
	}

	if route.waiters != w.route.waiters {
		w.route.waiters.release(&outage.lease)
	}

	*w = *next
	outage.moved, outage.endpoint, outage.to = true, nil, w.to

	for i, e := range w.to.endpoints {
		if !e.responsive() {
			w.tried, w.refused = append(w.tried, i), append(w.refused, i)
			outage.endpoint = e
		}
	}

	ready = len(w.refused) < len(w.to.endpoints)
	outage.pausing = outage.pausing && !ready

	return true, ready
}

// onRoute returns the call's state on another route, without a destination.
func (w *routeState) onRoute(route *upstreamRoute, now time.Time) *routeState {
	next := &routeState{route: route, asked: w.asked, now: now, firstAttempt: w.firstAttempt, outage: w.outage}
	next.asked.Random = cmp.Or(next.asked.Random, random()) // a route without rules draws none

	if !route.cluster.Traffic.Override {
		next.asked.Override = ""
	}

	return next
}

// decideAfterTimeout is decide with a preference for a destination that responds. It reports whether the result has
// instances that the call may use.
func (w *routeState) decideAfterTimeout() bool {
	w.decide()

	var silent *routeState

	for w.why != traffic.ByRedirect && w.to.cluster.Denied == "" {
		if slices.ContainsFunc(w.to.endpoints, (*endpoint).responsive) {
			return true
		}

		if silent == nil && len(w.to.endpoints) > 0 {
			silent = new(*w)
		}

		w.spent = append(w.spent, w.to.Target)
		if !w.decide() {
			break
		}
	}

	if silent != nil {
		*w = *silent
	}

	return silent != nil
}

// equivalent reports whether two routes send calls to the same endpoints by the same rules. Every plan has new routes.
func (route *upstreamRoute) equivalent(other *upstreamRoute) bool {
	sameEndpoints := func(a, b *balancer) bool {
		return a == b || a != nil && b != nil && slices.Equal(a.endpoints, b.endpoints)
	}
	sameCluster := func(a, b *destination) bool { return reflect.DeepEqual(a.cluster, b.cluster) }

	return slices.EqualFunc(route.targets, other.targets, sameEndpoints) &&
		slices.EqualFunc(route.choices, other.choices, sameCluster) &&
		reflect.DeepEqual(&route.cluster, &other.cluster)
}

// routeForWaiting returns the route in s for a local client's call that is waiting on the route current, or nil.
func (c *connection) routeForWaiting(s *snapshot, current *upstreamRoute) *upstreamRoute {
	key := c.listener
	if s.pending[key] != nil { // the servers have yet to send the new destination
		return current
	}

	if d := s.directories[c.directoryName()]; d != nil && c.requested != nil {
		if latest, known := d.keyFor(c); known {
			key = latest
		}
	}

	if c.adopted != nil && key != c.listener { // only openAtHolder may choose another instance
		return nil
	}

	return c.routeAt(s, key)
}

// routeIn implements movableCall.
func (f *upstreamSide) routeIn(s *snapshot) *upstreamRoute {
	c := f.conn
	if c.ingress != nil {
		return c.ingressListener(s).sessionRoute(c.serverName, c.ingress.site)
	}

	return c.routeForWaiting(s, f.route)
}

// prepareMove implements movableCall.
func (f *upstreamSide) prepareMove(next *routeState) bool {
	next.to = cmp.Or(next.to.sessions, next.to)
	if len(next.to.endpoints) == 0 {
		return false
	}

	if breaker := &next.to.breaker; breaker.load != f.load {
		if over := breaker.takeSession(); over != "" {
			next.to.overflow(over)
			return false
		}

		f.load.sessions.Add(-1)
		f.load = breaker.load
	}

	if next.route.cluster.Name != f.route.cluster.Name {
		f.conn.follow(next.route)
	}

	return true
}

// routeIn implements movableCall.
func (r *request) routeIn(s *snapshot) *upstreamRoute {
	if r.ingress.inUse() {
		return r.conn.ingressListener(s).requestRoute(&r.ingress.edge, r.siteChoice)
	}

	route := r.conn.routeForWaiting(s, r.routing.route)
	if route != nil && !route.http && !route.auto {
		return route.forHTTP
	}

	return route
}

// prepareMove implements movableCall.
func (r *request) prepareMove(next *routeState) bool {
	route, to, head := next.route, next.to, &r.ex.Request

	switch {
	case !sameEdits(r.routing.to.Action.Rule, to.Action.Rule):
		return false
	case r.opaque && !route.router.RoutesOpaque(head.Readings):
		return false
	case route.blocks[r.version] && !r.blocking: // the server has given the request no goroutine to block
		return false
	}

	if to.breaker.load != r.slots.cluster.Load() {
		if over := to.breaker.takeRequest(to.shares(r.version)); over != "" {
			to.overflow(over)
			return false
		}

		r.slots.releaseCluster()
		r.slots.cluster.Store(to.breaker.load)
	}

	next.credit(&r.subject)
	r.ex.Record.Destination = route.destination
	r.skipPerTry = r.needs&withTimeouts == 0

	return true
}

// refreshAfterMove updates what a request's next attempt has inherited from its former route. The previous attempt
// must be closed.
func (r *request) refreshAfterMove() {
	r.ex.AwaitReady = r.retry.replaying && r.routing.hasAlternative()
	r.ex.Request.Fields = slices.DeleteFunc(r.ex.Request.Fields, func(f http1.Field) bool {
		return http1.EqualFold(f.Name, l7.FieldRule) || http1.EqualFold(f.Name, l7.FieldRoute)
	})
}

// sameEdits reports whether two rules change a request and its response in the same way. Edits can't be undone.
func sameEdits(a, b *traffic.Rule) bool {
	return reflect.DeepEqual(a.Rewrite, b.Rewrite) &&
		(a.Rewrite == nil || reflect.DeepEqual(a.Match, b.Match)) && // a rewrite replaces what was matched
		reflect.DeepEqual(a.RequestHeaders, b.RequestHeaders) &&
		reflect.DeepEqual(a.ResponseHeaders, b.ResponseHeaders)
}

// openUnlessChanged opens a stream to e. A service policy can give one attempt a call's whole connect timeout, so a
// long attempt times out early once its cluster differs from the one in s.
func (m *meshDialer) openUnlessChanged(
	ctx context.Context, s *snapshot, e *endpoint, alpn string,
) (link.Stream, error) {
	if e.links.DefaultTimeout || e.key.connect <= longAttempt {
		return e.links.Open(ctx, alpn)
	}

	attempt, interrupt := context.WithCancel(ctx)
	defer interrupt()

	cluster := s.clusterSpec(e.key.Cluster)
	watch := time.AfterFunc(longAttempt, func() {
		for attempt.Err() == nil && reflect.DeepEqual(cluster, m.plan.current().clusterSpec(e.key.Cluster)) {
			retry.Sleep(attempt, outagePoll)
		}

		interrupt()
	})
	defer watch.Stop()

	stream, err := e.links.Open(attempt, alpn)

	switch {
	case err == nil || attempt.Err() == nil || ctx.Err() != nil:
	case errors.Is(err, waitq.ErrReused), errors.Is(err, waitq.ErrClientLeft), errors.Is(err, link.ErrDenied):
		// The attempt had its result before the interruption.
	case errors.Is(err, waitq.ErrCanceled): // the instance wasn't dialed, so this must not count against it
		err = fmt.Errorf("%w: %w", link.ErrOverflow, errClusterChanged)
	default:
		err = errClusterChanged
		e.links.Attempts.Record(err)
	}

	return stream, err
}
