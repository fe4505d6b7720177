package dataplane

import (
	"cmp"
	"context"
	"errors"
	"math/rand/v2"
	"net"
	"net/netip"
	"slices"
	"time"

	"github.com/meshd/meshd/ca"
	"github.com/meshd/meshd/catalog/traffic"
	"github.com/meshd/meshd/internal/causes"
	"github.com/meshd/meshd/proxy/internal/link"
	"github.com/meshd/meshd/proxy/internal/waitq"
	"github.com/meshd/meshd/proxy/l7"
	"github.com/meshd/meshd/proxy/meshlink"
	"github.com/meshd/meshd/proxy/sock"
)

// upstreamSide is the upstream side of a TCP session: its dial state, and the resources it holds until the session ends.
type upstreamSide struct {
	routeState
	dialer   *meshDialer
	conn     *connection
	load     *load
	endpoint *endpoint
	opened   link.Stream
	waiter   *waitq.Waiter // nil once it is connected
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

	f := &upstreamSide{dialer: m, conn: c, routeState: routeState{route: route, now: time.Now(), asked: traffic.Request{Random: random()}}}
	if c.ingress != nil {
		f.asked.Client = c.ingress.peer.Address.Addr()
	}
	for _, step := range [...]func(context.Context) Reason{
		f.choose, // first: the others need the destination
		f.admit,  // before a connection is made: the limits exist to protect the instances
		f.dial,   // last: it tries one instance after the other, which is safe until the client's first byte is read
	} {
		if reason := step(ctx); reason != "" {
			f.release()
			return nil, nil, reason
		}
	}
	return f.opened.Conn(), f.release, ""
}

func (f *upstreamSide) choose(context.Context) Reason {
	switch f.decide(); {
	case f.why == traffic.ByRedirect:
		return ReasonProtocol
	case f.to.cluster.Denied != "":
		return ReasonDenied
	default:
		return ""
	}
}

func (f *upstreamSide) admit(context.Context) Reason {
	refusal := f.conn.permit.Refused()
	if refusal != nil {
		f.conn.cause = refusal.Error()
		return ReasonOverload
	}

	if over := f.to.breaker.takeSession(); over != "" {
		return f.overloaded(f.to.overflowed(over))
	}
	f.load = f.to.breaker.load
	return ""
}

// overloaded records which limit rejected the session.
func (f *upstreamSide) overloaded(failure *l7.Error) Reason {
	f.conn.cause, f.conn.dialErr = failure.Detail, failure.Err

	return ReasonOverload
}

// dial carries out the decisions of routeState.next.
func (f *upstreamSide) dial(ctx context.Context) Reason {
	var (
		e       *endpoint
		index   int
		err     error
		outcome attemptOutcome
	)

	for {
		f.limit(&outcome)
		wasTrial := f.inTrial()
		next, wait := f.next(outcome, time.Now())

		if outcome.miss != missNone && next != actionQueue {
			f.missed(ctx, e, err, wasTrial)

			if next != actionFail && !wasTrial && !onlyWaited(err) {
				f.count(f.conn.telemetry.traffic.Retries, retryUndelivered)
			}
		}

		switch next {
		case actionFail:
			return f.failure(e, err)
		case actionWait:
			select {
			case <-ctx.Done():
				return ReasonConnect
			case <-time.After(wait):
			}

			outcome = attemptOutcome{}

			continue
		case actionQueue:
			f.now = time.Now()
			f.opened, err = e.links.DialDedicated(ctx, link.TCP)
		case actionTry:
			f.now, f.to = time.Now(), cmp.Or(f.to.sessions, f.to)

			e, index = f.pick(true)
			if e == nil {
				f.dialer.roles.Suspect(f.route.source, f.to.cluster.Service)
				return ReasonNoInstance
			}

			f.opened, err = f.dialInstance(ctx, e)
		}

		if err == nil {
			f.established(e, index)
			f.conn.recheckRole(ctx, f.dialer.plan)

			return ""
		}

		outcome = f.outcomeOf(e, err)

		// The kernel of a client that is still in connect() repeats the attempt, but that would cost it its place in the queue.
		leftToKernel := f.conn.adopted.held() && outcome.miss != missStarved && !outcome.stalled
		if outcome.miss == missNone || ctx.Err() != nil || leftToKernel {
			f.missed(ctx, e, err, false)
			return f.failure(e, err)
		}
	}
}

// limit adds what restricts the session's next step to an outcome.
func (f *upstreamSide) limit(outcome *attemptOutcome) {
	outcome.call, outcome.plan = f, f.dialer.plan.current()
	if (outcome.miss != missNone || f.outage != nil) && !f.conn.adopted.held() {
		outcome.clientLeft = f.conn.clientLeft(closedWithoutData)
	}

	if outcome.miss == missNone && f.outage.paused() && f.outage.endpoint != nil {
		outcome.stalled = f.outage.endpoint.stalled() && !f.outage.stranded && f.patient()
	}
}

// closedWithoutData reports whether a client has closed before it sent anything. After data, a FIN may be a half-close.
func closedWithoutData(fd uintptr) bool {
	if !sock.ClosedByPeer(fd) {
		return false
	}
	n, _ := sock.Look(fd, make([]byte, 1))
	return n <= 0
}

func (f *upstreamSide) dialInstance(ctx context.Context, e *endpoint) (link.Stream, error) {
	f.conn.endpoint = e.key.Instance
	f.conn.adopted.extendTimeout(e)

	// A receipt costs a round trip. Without one, the destination's proxy decides how long to wait at a full backlog.
	alpn := link.TCP
	if f.hasAlternative() || f.inTrial() || f.to.patience > 0 || f.conn.adopted != nil {
		alpn = link.TCPReceipt
	}

	if deadline := f.connectBy(e); !deadline.IsZero() {
		limited, cancel := context.WithDeadline(ctx, deadline)
		defer cancel()

		ctx = limited
	}

	if f.waiter == nil {
		f.waiter = f.newWaiter()
	}

	call := waitq.Call{Left: f.clientReset, Waiter: f.waiter}

	return f.dialer.dialEndpoint(waitq.WithCall(ctx, call), e, alpn)
}

func (f *upstreamSide) newWaiter() *waitq.Waiter {
	waiter := &waitq.Waiter{}
	waiter.Backlog, waiter.Lane = f.dialer.intake.backlogOf(f.conn)

	if client := f.clientConn(); client != nil { // otherwise, it is still in connect()
		waiter.Client = waitq.Socket{Conn: client}
	}

	return waiter
}

func (f *upstreamSide) clientConn() net.Conn {
	f.conn.mu.Lock()
	defer f.conn.mu.Unlock()

	return f.conn.sides[0]
}

// patient reports whether the session waits for a slow proxy without a time limit. A client that has closed may be unable to see a
// failure, so its connect timeout doesn't apply.
func (f *upstreamSide) patient() bool {
	if f.to.patience == 0 {
		return true
	}

	client := f.clientConn()

	return client != nil && waitq.Socket{Conn: client}.Closed()
}

// clientReset reports whether the client can receive nothing more, and has left nothing to deliver. A FIN may be a half-close.
func (f *upstreamSide) clientReset() bool {
	client := f.clientConn()

	return client != nil && sock.Poll(client).HungUp && f.conn.clientLeft(closedWithoutData)
}

// outcomeOf classifies a failed attempt. It returns the zero value if the cause is on this host, so that no other attempt would help.
func (f *upstreamSide) outcomeOf(e *endpoint, err error) attemptOutcome {
	outcome := attemptOutcome{miss: missUnreachable, endpoint: e, began: f.now, responded: errors.Is(err, link.ErrAppUnavailable)}

	switch {
	case errors.Is(err, waitq.ErrClientLeft):
		return attemptOutcome{}
	case link.IsStarved(err), onlyWaited(err) && e.responsive():
		outcome.miss = missStarved
	case link.IsTimeout(err):
		outcome.timeout = err

		if f.to.patience == 0 { // the time in a queue wasn't part of the outage
			outcome.began = later(f.now, time.Now().Add(-e.links.SetupTimeout()))
		}
	case errors.Is(err, link.ErrOverflow), errors.Is(err, ca.ErrNoLeaf), errors.Is(err, link.ErrDenied), f.inTrial() && link.IsLocalFailure(err):
		return attemptOutcome{}
	case errors.Is(err, link.ErrAppSilent):
		outcome.miss = missBacklog
	case outcome.responded:
		outcome.miss = missRefused
	}

	outcome.waitedLong = outcome.timeout == nil && time.Since(f.now) >= longAttempt
	outcome.patient = f.patient()
	slowProxy := e.timedOutWhileAlive(err, f.now) || slices.ContainsFunc(f.to.endpoints, (*endpoint).stalled)
	outcome.stalled = outcome.patient && outcome.timeout != nil && slowProxy

	return outcome
}

// onlyWaited reports whether an attempt ran out of time on this host, before the instance had a chance to respond.
func onlyWaited(err error) bool {
	if errors.Is(err, link.ErrOverflow) {
		return link.IsTimeout(err) && !errors.Is(err, errClusterChanged)
	}

	return link.IsStarved(err)
}

// missed records a failed attempt. A stopped instance is expected to fail, so a trial isn't counted.
func (f *upstreamSide) missed(ctx context.Context, e *endpoint, err error, wasTrial bool) {
	c := f.conn
	e.state.End()

	if wasTrial {
		c.endpoint, c.rejectedRemotely = "", f.trial.responded
		return
	}

	c.telemetry.flows.countDial(c, e, err)
	c.telemetry.endpointFailed(ctx, e, err)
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

func (f *upstreamSide) established(e *endpoint, index int) {
	c := f.conn
	c.telemetry.flows.countDial(c, e, nil)
	f.endpoint = e
	f.endOutage()
	f.to.pool.SessionOpened(index)
	f.credit(&c.subject)
	c.bulk = &f.to.breaker.bulk
	c.zone, c.subset, c.port, c.node = f.to.zones[index], f.to.subset, f.to.cluster.Port, f.endpoint.key.Node
	c.mu.Lock()
	defer c.mu.Unlock()
	c.stream = f.opened
	c.idle, c.role.holder = f.to.idle, f.endpoint
	// Apply a maximum age only if it was set explicitly: an idle session may hold a lock or a subscription.
	if age := f.to.cluster.Traffic.Settings.MaxConnectionAge; age != nil {
		c.maxAge = jitter(age.Std())
	}
	f.waiter = nil
	f.routeState = routeState{} // a session must not keep its plan in memory
}

func (f *upstreamSide) release() {
	f.endOutage()

	if f.endpoint != nil {
		f.endpoint.state.End()
	}
	if f.load != nil {
		f.load.sessions.Add(-1)
	}
	if f.opened != nil { // last, because it may wait for the destination
		f.conn.hold(1, nil) // a review that still has the connection must not reset the link's next session
		f.opened.Release()
	}
}

// jitter varies d by up to 10%, so that connections opened together don't all close together.
func jitter(d time.Duration) time.Duration {
	return d - d/10 + rand.N(d/5+1) //nolint:gosec // no secrecy needed
}
