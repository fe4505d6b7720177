package dataplane

import (
	"cmp"
	"context"
	"errors"
	"math/rand/v2"
	"net/netip"
	"slices"
	"time"

	"github.com/meshd/meshd/ca"
	"github.com/meshd/meshd/catalog/traffic"
	"github.com/meshd/meshd/internal/causes"
	"github.com/meshd/meshd/internal/retry"
	"github.com/meshd/meshd/proxy/internal/delivery"
	"github.com/meshd/meshd/proxy/internal/link"
	"github.com/meshd/meshd/proxy/internal/waitq"
	"github.com/meshd/meshd/proxy/l7"
	"github.com/meshd/meshd/proxy/meshlink"
	"github.com/meshd/meshd/proxy/sock"
)

// upstreamSide is the upstream side of a TCP session: its attempts, and the resources it holds until the session ends. It
// implements delivery.Route.
type upstreamSide struct {
	routeState
	dialer *meshDialer
	conn   *connection
	owner  *delivery.Session // nil once it is connected
	load   *load

	// These describe the latest attempt. reason is set if it failed without an instance to dial.
	endpoint *endpoint
	index    int
	opened   link.Stream
	err      error
	reason   Reason
	obstacle delivery.Obstacle // of the latest round of attempts
}

// connect opens the upstream side of a TCP session. Call done when the session is over.
func (m *meshDialer) connect(ctx context.Context, c *connection, route *upstreamRoute) (server sock.Duplex, done func(), reason Reason) {
	if c.adopted != nil {
		if server, done := c.adopted.takeSession(); server != nil {
			return server, done, ""
		}

		c.adopted.cancelReservation() // a single-threaded server would wait for its request instead of accepting the session
		ctx = link.WithOpen(c.adopted.tentative.With(ctx), meshlink.Open{Dialed: c.requested.address, Tentative: c.adopted.isHeld})
	}

	if c.public {
		ctx = link.WithOpen(ctx, meshlink.Open{Client: netip.IPv6Loopback()}) // as for unknownClient
	}

	f := m.newUpstreamSide(c, route)

	verdict := f.owner.Open(ctx)
	if verdict == delivery.Lose {
		c.losesData.Store(true)
	}

	if verdict != delivery.Deliver {
		defer f.release()
		return nil, nil, f.giveUp(ctx)
	}

	f.established()
	c.recheckRole(ctx, m.plan)

	return f.opened.Conn(), f.release, ""
}

func (m *meshDialer) newUpstreamSide(c *connection, route *upstreamRoute) *upstreamSide {
	waiter := &waitq.Waiter{}
	waiter.Backlog, waiter.Lane = m.intake.backlogOf(c)

	f := &upstreamSide{dialer: m, conn: c, routeState: routeState{route: route, now: time.Now(), asked: traffic.Request{Random: random()}}}
	if c.ingress != nil {
		f.asked.Client = c.ingress.peer.Address.Addr()
	}

	var socket delivery.Socket
	if client := c.clientConn(); client != nil { // otherwise, it is still in connect()
		socket, waiter.Client = delivery.Conn{Conn: client}, waitq.Socket{Conn: client}
	}

	f.owner = &delivery.Session{Client: delivery.NewClient(socket), Route: f, Lines: &m.lines, Waiter: waiter, Stopping: &m.shutdown.stopping}

	return f
}

// Destination implements delivery.Route.
func (f *upstreamSide) Destination() delivery.Destination {
	if f.to == nil {
		f.decide()
	}

	return delivery.Destination{Listener: f.conn.listener, Source: f.route.source.String(), Cluster: f.to.cluster.Name, Subset: f.to.subset}
}

// Try implements delivery.Route.
func (f *upstreamSide) Try(ctx context.Context) delivery.Attempt {
	var pause time.Duration

	if f.outage.paused() || f.startRound() {
		pause = f.dial(ctx)
	}

	attempt := delivery.Attempt{
		Obstacle: f.obstacle, Pause: pause, Limited: f.to.patience > 0,
		Roles: f.to.cluster.Roles != nil || f.route.cluster.Roles != nil || f.conn.adopted != nil && f.conn.adopted.lease != nil,
	}

	if f.load != nil && !f.load.responded.Load() {
		attempt.Mute, attempt.OneWaySessions = f.load.endedSilently.Load(), f.load.oneWaySessions.Load()
	}

	if f.obstacle == delivery.None {
		attempt.Interrupted = f.endpoint.links.Attempts.InterruptedWithin(time.Since(f.conn.started))
	} else if pause == 0 {
		f.releaseLimits()
	}

	return attempt
}

// startRound routes the session by the current plan, and makes all instances available to it. It reports whether the session
// may be sent to them.
func (f *upstreamSide) startRound() bool {
	c, route := f.conn, f.route

	// Like an open session, a waiting one outlives its upstream, for example if a batch job has sent its data and exited.
	if f.to != nil {
		route = cmp.Or(f.routeIn(f.dialer.plan.current()), route)
	}

	f.reason, f.obstacle = "", delivery.Final
	c.endpoint, c.cause, c.dialErr, c.rejectedRemotely = "", "", nil, false

	switch {
	case route.source != f.route.source:
		f.reason = ReasonConnect
		return false
	case route.unauthorized: // the review of the new plan may not have reached the session yet
		f.reason = ReasonDenied
		return false
	}

	if route.cluster.Name != f.route.cluster.Name {
		c.follow(route)
	}

	turnedHTTP := route.http && !f.route.http
	f.routeState = routeState{route: route, now: time.Now(), asked: f.asked}
	f.decide()

	switch refusal := c.permit.Refused(); {
	case f.why == traffic.ByRedirect, turnedHTTP && f.to.sessions == nil:
		f.reason = ReasonProtocol
	case f.to.cluster.Denied != "":
		f.reason, c.dialErr = ReasonDenied, errors.New(f.to.cluster.Denied) // only the record names a route's target
	case refusal != nil:
		f.reason, c.cause = ReasonOverload, refusal.Error()
	default:
		f.obstacle = delivery.Outage
		f.admit()
	}

	return f.reason == ""
}

// admit applies the circuit breaker before a connection is made, because its limits exist to protect the instances.
func (f *upstreamSide) admit() {
	if over := f.to.breaker.takeSession(); over != "" {
		f.reason = f.overloaded(f.to.overflowed(over))
		return
	}

	f.load = f.to.breaker.load
}

// overloaded records which limit rejected the session.
func (f *upstreamSide) overloaded(failure *l7.Error) Reason {
	f.conn.cause, f.conn.dialErr = failure.Detail, failure.Err

	return ReasonOverload
}

// dial tries instances for as long as routeState.next has one, and sets f.obstacle to the least one that it has met. It returns
// how long next would wait then.
func (f *upstreamSide) dial(ctx context.Context) (pause time.Duration) {
	var outcome attemptOutcome

	if f.outage.paused() && f.outage.endpoint != nil && f.outage.endpoint.stalled() {
		f.obstacle = delivery.Slow
	}

	for least := delivery.Final; ; {
		outcome.call, outcome.plan = f, f.dialer.plan.current()
		outcome.clientLeft = (outcome.timeout != nil || f.outage != nil) && f.owner.Client.Sender() != delivery.Connected

		wasTrial := f.inTrial()
		next, wait := f.next(outcome, time.Now())

		if outcome.miss != missNone {
			f.missed(ctx, wasTrial, next)
		}

		switch {
		case next == actionFail:
			return 0
		case next == actionWait && f.outage.paused():
			return wait
		case next == actionWait && retry.Sleep(ctx, wait): // for another call's trial
			outcome = attemptOutcome{}
			continue
		case !f.dialNext(ctx):
			f.dialer.roles.Suspect(f.route.source, f.to.cluster.Service)
			f.reason = ReasonNoInstance

			return 0
		}

		obstacle := f.classify()
		least = min(least, obstacle)
		f.obstacle = least

		if obstacle == delivery.None {
			return 0
		}

		if ctx.Err() != nil || !f.othersMayHelp(obstacle) {
			f.missed(ctx, false, actionFail)
			return 0
		}

		outcome = f.outcomeOf(obstacle)
	}
}

// dialNext makes one attempt at the next instance, and reports whether there was one.
func (f *upstreamSide) dialNext(ctx context.Context) bool {
	f.now, f.to = time.Now(), cmp.Or(f.to.sessions, f.to)

	e, index := f.pick(true)
	if e == nil {
		return false
	}

	f.endpoint, f.index, f.conn.endpoint = e, index, e.key.Instance
	f.conn.adopted.extendTimeout(e)

	if e.links.Attempts.Silent() && f.owner.Held() { // the path may only be slow
		e.links.Attempts.Probe()
	} else if deadline := f.connectBy(e); !deadline.IsZero() {
		limited, cancel := context.WithDeadline(ctx, deadline)
		defer cancel()

		ctx = limited
	}

	ctx = waitq.WithCall(ctx, waitq.Call{Left: f.clientReset, Waiter: f.owner.Waiter})
	f.opened, f.err = f.dialer.dialEndpoint(ctx, e, link.TCPReceipt)

	return true
}

// clientReset reports whether the client can receive nothing more, and has left nothing to deliver. A FIN may be a half-close.
func (f *upstreamSide) clientReset() bool {
	return sock.Poll(f.conn.clientConn()).HungUp && f.owner.Client.Sender() == delivery.Gone
}

// classify returns the obstacle of the latest attempt.
func (f *upstreamSide) classify() delivery.Obstacle {
	switch err := f.err; {
	case err == nil:
		return delivery.None
	case f.endpoint.slow(err, f.now), link.IsTimeout(err) && slices.ContainsFunc(f.to.endpoints, (*endpoint).stalled):
		return delivery.Slow
	case f.conn.adopted.held(): // the client's kernel repeats the attempt; only a slow proxy is worth keeping its place for
		return delivery.Final
	case errors.Is(err, waitq.ErrClientLeft), errors.Is(err, link.ErrDenied), errors.Is(err, ca.ErrNoLeaf), rejectsIdentity(err):
		return delivery.Final
	case errors.Is(err, link.ErrAppSilent):
		return delivery.Backlog
	default:
		return delivery.Outage
	}
}

// othersMayHelp reports whether the latest attempt has failed because of its instance, or needs routeState.next to apply a
// connect timeout.
func (f *upstreamSide) othersMayHelp(obstacle delivery.Obstacle) bool {
	switch err := f.err; {
	case obstacle == delivery.Final:
		return rejectsIdentity(err) && !f.conn.adopted.held()
	case obstacle == delivery.Slow && onlyWaited(err):
		return f.to.patience > 0
	case link.IsTimeout(err):
		return true
	default:
		return !errors.Is(err, link.ErrOverflow) && (!f.inTrial() || !link.IsLocalFailure(err))
	}
}

// outcomeOf describes the latest attempt, which has failed, for routeState.next.
func (f *upstreamSide) outcomeOf(obstacle delivery.Obstacle) attemptOutcome {
	e, err := f.endpoint, f.err
	outcome := attemptOutcome{miss: missUnreachable, endpoint: e, began: f.now, responded: errors.Is(err, link.ErrAppUnavailable)}

	if outcome.responded {
		outcome.miss = missRefused
	}

	switch {
	case obstacle >= delivery.Outage && !link.IsTimeout(err):
	case f.to.patience > 0: // it limits every wait
		outcome.timeout = err
	case obstacle == delivery.Outage: // the time in a queue wasn't part of it
		outcome.timeout, outcome.began = err, later(f.now, time.Now().Add(-e.links.SetupTimeout()))
	}

	return outcome
}

// missed records a failed attempt, given what follows it. A stopped instance is expected to fail, so a trial isn't counted.
func (f *upstreamSide) missed(ctx context.Context, wasTrial bool, next action) {
	c, e := f.conn, f.endpoint
	e.state.End()

	switch {
	case wasTrial:
		c.endpoint, c.rejectedRemotely = "", f.trial.responded
		return
	case errors.Is(f.err, link.ErrAppSilent) && next != actionTry: // waiting at a full backlog isn't a failure; see giveUp
		return
	case next != actionFail && !onlyWaited(f.err):
		f.count(c.telemetry.traffic.Retries, retryUndelivered)
	}

	c.telemetry.flows.countDial(c, e, f.err)
	c.telemetry.endpointFailed(ctx, e, f.err)
}

// giveUp records why the session isn't delivered.
func (f *upstreamSide) giveUp(ctx context.Context) Reason {
	c := f.conn
	if f.to != nil {
		f.credit(&c.subject)
	}

	switch {
	case f.opened != nil:
		endAndAwaitEnd(f.opened.Conn()) // which keeps the link
		return ReasonClientGone
	case f.reason != "":
		return f.reason
	case f.err == nil: // it has only waited
		return ReasonConnect
	case errors.Is(f.err, link.ErrAppSilent):
		c.telemetry.flows.countDial(c, f.endpoint, f.err)
		c.telemetry.endpointFailed(ctx, f.endpoint, f.err)
		c.rejectedRemotely = false // see serveSession
	}

	return f.failure(f.endpoint, f.err)
}

// failure records why the session can't be opened, given its last attempt.
func (f *upstreamSide) failure(e *endpoint, err error) Reason {
	c := f.conn
	if c.adopted != nil {
		c.adopted.err = err
	}

	switch refusal := c.dialRefusal(err); {
	case errors.Is(err, waitq.ErrClientLeft):
		c.endpoint = ""
		return ReasonClientGone
	case errors.Is(err, link.ErrDenied):
		c.cause, c.dialErr = link.ErrDenied.Error(), err
	case errors.Is(err, link.ErrAppSilent):
		c.cause = link.ErrAppSilent.Error()
	case errors.Is(err, link.ErrOverflow) && !link.IsTimeout(err):
		return f.overloaded(f.to.dialOverflowed(err))
	case errors.Is(err, ca.ErrNoLeaf):
		c.endpoint = "" // no instance is to blame
		return ReasonNoLeaf
	case refusal != nil:
		c.endpoint, c.cause = "", refusal.Error()
		return ReasonOverload
	case errors.Is(err, causes.ErrHandshakeTimeout):
		c.cause, c.dialErr = causeOf(err), err
	default:
		c.cause = certificateCause(e, err)
	}

	return ReasonConnect
}

func (f *upstreamSide) established() {
	c, index := f.conn, f.index
	c.telemetry.flows.countDial(c, f.endpoint, nil)
	f.endOutage()
	f.to.pool.SessionOpened(index)
	f.credit(&c.subject)
	c.upstream = f.to.breaker.load
	c.zone, c.subset, c.port, c.node = f.to.zones[index], f.to.subset, f.to.cluster.Port, f.endpoint.key.Node
	c.mu.Lock()
	defer c.mu.Unlock()
	c.stream = f.opened
	c.idle, c.role.holder = f.to.idle, f.endpoint
	// Apply a maximum age only if it was set explicitly: an idle session may hold a lock or a subscription.
	if age := f.to.cluster.Traffic.Settings.MaxConnectionAge; age != nil {
		c.maxAge = jitter(age.Std())
	}
	f.owner = nil
	f.routeState = routeState{} // a session must not keep its plan in memory
}

func (f *upstreamSide) release() {
	if usage := &f.conn.usage; f.opened != nil && usage.Sent.Load() > 0 && usage.Received.Load() == 0 && usage.ServerEnded.Load() {
		f.load.endedSilently.Store(true)
	}

	f.releaseLimits()

	if f.opened != nil { // last, because it may wait for the destination
		f.endpoint.state.End()
		f.conn.hold(1, nil) // a review that still has the connection must not reset the link's next session
		f.opened.Release()
	}
}

// releaseLimits gives up the session's places at the circuit breaker and among its upstream's waiting calls.
func (f *upstreamSide) releaseLimits() {
	f.endOutage()

	if f.load != nil {
		f.load.sessions.Add(-1)
		f.load = nil
	}
}

// jitter varies d by up to 10%, so that connections opened together don't all close together.
func jitter(d time.Duration) time.Duration {
	return d - d/10 + rand.N(d/5+1) //nolint:gosec // no secrecy needed
}
