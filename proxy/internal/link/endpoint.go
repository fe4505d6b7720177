package link

import (
	"context"
	"errors"
	"fmt"
	"sync/atomic"
	"time"

	"github.com/meshd/meshd/ca"
	"github.com/meshd/meshd/ca/spiffe"
	"github.com/meshd/meshd/proxy/dial"
	"github.com/meshd/meshd/proxy/internal/resume"
	"github.com/meshd/meshd/proxy/internal/waitq"
	"github.com/meshd/meshd/proxy/l7"
	"github.com/meshd/meshd/proxy/meshgateway"
	"github.com/meshd/meshd/proxy/multiplex"
)

// dedicatedRequestLinks is how many dedicated HTTP/1.1 links an endpoint gets before it multiplexes. They are cheaper at low rates and
// for large responses.
const dedicatedRequestLinks = 3

// errNeedsLink means that a call needs a new dedicated link. Nothing of it has been sent.
var errNeedsLink = errors.New("no existing link is available")

// Target describes one instance of a destination, as one local service calls it.
type Target struct {
	Source, Service     spiffe.ID
	Cluster, Node       string
	Address, ServerName string
	// Leaf is the source's certificate, for calls that outlive its registration. It may be nil.
	Leaf *ca.Leaf
	// Dialer has the connect timeout. DefaultTimeout lets a slow path extend it.
	Dialer         *dial.Dialer
	DefaultTimeout bool
	// Relayed is set if the instance can be reached only through mesh gateways.
	Relayed bool
	// Ingress is set if Source is an ingress gateway.
	Ingress bool

	// Multiplexing requires Bulk and InFlight; see multiplex.GroupConfig.
	Multiplexing Multiplexing
	Bulk         *multiplex.BulkMeter
	InFlight     func() int64
	// MultiplexReservations is independent of Multiplexing, because it also applies to HTTP/2 ports.
	MultiplexReservations bool
}

// Endpoint owns the links to a Target, except for those in HTTP pools. It is safe for concurrent use, and its exported fields are
// read-only.
type Endpoint struct {
	Target
	// Requests has the channels for HTTP/1.1 requests, or is nil if they are never multiplexed.
	Requests *multiplex.Group
	Attempts Attempts
	// Distant is set if the latest connection had a long round trip.
	Distant atomic.Bool

	manager      *Manager
	tickets      resume.Cache
	kept         keptPool
	awaitingKept waitq.Queue
	sessions     *multiplex.Group // nil unless the service has opted in
	reservations *multiplex.Group // nil unless MultiplexReservations is set
	requestLinks atomic.Int32     // dedicated HTTP/1.1 links that are open or being dialed
	roundTrip    atomic.Int64
	// expires is the earliest expiry of a certificate that the instance has presented, in Unix seconds, or 0.
	expires atomic.Int64
	// viaGatewayUntil is the time until which mesh gateways are used instead of the address, in Unix nanoseconds.
	viaGatewayUntil atomic.Int64
	// declinesUntil is the time until which the instance is assumed not to support reservations.
	declinesUntil moment
}

// NewEndpoint returns an Endpoint without links.
func (m *Manager) NewEndpoint(target Target) *Endpoint {
	e := &Endpoint{Target: target, manager: m}

	if canMultiplex && target.Multiplexing.Requests {
		e.Requests = e.newGroup(false)
	}

	if canMultiplex && target.Multiplexing.Sessions {
		e.sessions = e.newGroup(true)
	}

	if canMultiplex && target.MultiplexReservations {
		e.reservations = e.newReservationGroup()
	}

	return e
}

// Open makes one attempt to open a stream with the protocol alpn. If it has to queue, the waitq.Call of ctx can end it early.
func (e *Endpoint) Open(ctx context.Context, alpn string) (Stream, error) {
	open := e.openNew
	if IsSession(alpn) {
		open = e.openSession
	}

	stream, err := open(ctx, alpn)
	if IsStarved(err) && ctx.Err() == nil { // the process may only have been paused
		return open(ctx, alpn)
	}

	return stream, err
}

// openSession takes a kept link or a slot for a new stream, whichever is free first.
func (e *Endpoint) openSession(ctx context.Context, alpn string) (Stream, error) {
	for {
		stream, err := e.reuseKept(ctx)
		if !errors.Is(err, errNeedsLink) {
			e.record(ctx, err)
			return stream, err
		}

		call := waitq.CallOf(ctx)
		call.Freed, call.Reuse = &e.awaitingKept, e.hasKept

		stream, err = e.openNew(waitq.WithCall(ctx, call), alpn)
		if !errors.Is(err, waitq.ErrReused) {
			return stream, err
		}
	}
}

func (e *Endpoint) hasKept() bool {
	e.kept.mu.Lock()
	defer e.kept.mu.Unlock()

	return len(e.kept.idle) > 0
}

// openNew opens a stream within the limit on attempts.
func (e *Endpoint) openNew(ctx context.Context, alpn string) (Stream, error) {
	switch err := e.Attempts.start(ctx, e.Dialer.Timeout); {
	case errors.Is(err, context.Canceled):
		return nil, err
	case err != nil:
		return nil, fmt.Errorf("%w: other connection attempts to %s are in progress: %w", ErrOverflow, e.Address, err)
	}
	defer e.Attempts.finish()

	call := ctx
	if alpn == HTTP1 || alpn == HTTP2 {
		limited, cancel := context.WithTimeout(ctx, e.SetupTimeout())
		defer cancel()

		ctx = limited
	}

	pauses := &e.manager.pauses
	pauses.begin()
	defer pauses.end()

	start := time.Now()
	stream, err := e.choose(ctx, alpn)

	err = markRemoteTimeout(err, start, e.manager.HandshakeTimeout)
	if (IsTimeout(err) || errors.Is(err, ErrAppSilent)) && pauses.pausedSince(start) {
		err = errStarved
	}

	e.record(call, err)

	return stream, err
}

// record records the result of an attempt. One that the call's own deadline cut short can confirm a silence, but doesn't prove one.
func (e *Endpoint) record(call context.Context, err error) {
	if err == nil || !outOfTime(call) || e.Attempts.Silent() {
		e.Attempts.Record(err)
	}
}

// choose implements the table in DESIGN.md, for a call that has found nothing idle in an HTTP pool.
func (e *Endpoint) choose(ctx context.Context, alpn string) (Stream, error) {
	var group *multiplex.Group

	switch {
	case alpn == Reservation && e.declinesUntil.after(0):
		return nil, ErrNoReservations
	case alpn == Reservation, IsSession(alpn):
		stream, err := e.reuseKept(ctx)
		if !errors.Is(err, errNeedsLink) {
			return stream, err
		}

		group = e.sessions
		if alpn == Reservation {
			group = e.reservations
		}
	case alpn != HTTP1 || !l7.MayShare(ctx):
	case e.claimRequestLink():
		defer e.requestLinks.Add(-1) // by then, the link counts itself
	default:
		group = e.Requests
	}

	if group != nil && !e.tooDistant(alpn) && !e.Attempts.Silent() {
		stream, err := e.openChannel(ctx, alpn, group)
		if !errors.Is(err, errNeedsLink) {
			return stream, err
		}
	}

	return e.dialDedicated(ctx, alpn)
}

// claimRequestLink counts a dial if there are too few dedicated HTTP/1.1 links, and reports whether it did.
func (e *Endpoint) claimRequestLink() bool {
	for {
		count := e.requestLinks.Load()
		if count >= dedicatedRequestLinks {
			return false
		}

		if e.requestLinks.CompareAndSwap(count, count+1) {
			return true
		}
	}
}

// SetupTimeout returns how long one attempt to open an HTTP link may take, not counting its wait for other attempts.
func (e *Endpoint) SetupTimeout() time.Duration {
	timeout := e.Dialer.Timeout + e.manager.HandshakeTimeout
	if e.Relayed {
		timeout += meshgateway.OpenTimeout
	}

	return timeout
}

// reuseTimeout returns how long the destination's proxy may take to accept a stream on an existing link.
func (e *Endpoint) reuseTimeout() time.Duration {
	return min(e.Dialer.Timeout+e.manager.AppTimeout, e.manager.HandshakeTimeout)
}

// ExpiresBefore reports whether the instance has presented a certificate that expires before t.
func (e *Endpoint) ExpiresBefore(t time.Time) bool {
	until := e.expires.Load()

	return until != 0 && t.After(time.Unix(until, 0))
}

// IdleLinks returns the number of kept and multiplexed links without a call.
func (e *Endpoint) IdleLinks() int {
	e.kept.mu.Lock()
	kept := len(e.kept.idle)
	e.kept.mu.Unlock()

	return kept + e.sessions.IdleLinks() + e.reservations.IdleLinks() + e.Requests.IdleLinks()
}

// Trim closes the idle multiplexed links, and the kept links that haven't been used after the given time.
func (e *Endpoint) Trim(lastUse time.Time) {
	e.kept.expire(lastUse.Add(IdleTimeout))
	e.sessions.Trim()
	e.reservations.Trim()
	e.Requests.Trim()
}

// Retire closes the idle links now, and the others when they become idle.
func (e *Endpoint) Retire() {
	e.kept.retire()
	e.sessions.Close()
	e.reservations.Close()
	e.Requests.Close()
}
