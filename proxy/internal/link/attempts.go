package link

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"sync"
	"sync/atomic"
	"time"

	"github.com/meshd/meshd/ca"
	"github.com/meshd/meshd/internal/causes"
	"github.com/meshd/meshd/proxy/flow"
	"github.com/meshd/meshd/proxy/internal/share"
	"github.com/meshd/meshd/proxy/internal/waitq"
	"github.com/meshd/meshd/proxy/meshgateway"
	"github.com/meshd/meshd/proxy/sock"
)

const (
	// queueChecks is how many times per connect timeout a queue checks whether its endpoint has gone silent.
	queueChecks = 10
	// recentSuccess is how long a successful attempt counts as evidence that a slow endpoint is alive.
	recentSuccess = time.Second
	// maxProbes is the number of attempts to a silent endpoint at which waiting calls stop adding their own.
	maxProbes = 4
	// silenceLifetime is how long a timeout counts as evidence that an endpoint is unreachable.
	silenceLifetime = 10 * time.Second
	// patientConnectTimeout applies while calls are waiting, in case the path is merely slow. It leaves time for the handshake within
	// Endpoint.SetupTimeout.
	patientConnectTimeout = 3 * time.Second
)

// ErrOverflow means that a dial was skipped because too many connections are already pending.
var ErrOverflow = errors.New("too many pending connections to the service")

// errStarved means that a dial ran out of time because this process, and not the endpoint, was too slow.
var errStarved error = &share.Refusal{Resource: share.CPU}

// IsStarved reports whether a dial failed because this process is short of CPU time.
func IsStarved(err error) bool { return errors.Is(err, errStarved) }

// Attempts limits the connection attempts to an endpoint, and records how they end. It is safe for concurrent use.
type Attempts struct {
	mu       sync.Mutex
	active   int
	window   window
	queue    waitq.Queue
	turnover turnover
	watchdog *time.Timer // nil unless calls have queued since its last check

	silentSince, silentUntil, patientUntil, connectedAt moment
	stalledUntil, interruptedAt, probedUntil            moment
	lastTimeout                                         atomic.Pointer[error]
}

// moment is an atomic point in monotonic time. The zero value is in the distant past.
type moment struct{ nanotime atomic.Int64 }

func (m *moment) set(fromNow time.Duration) { m.nanotime.Store(sock.Nanotime() + int64(fromNow)) }

// clear moves m to the distant past, so that after needs no clock. Every request asks whether its endpoint is silent.
func (m *moment) clear() { m.nanotime.Store(0) }

func (m *moment) after(fromNow time.Duration) bool {
	at := m.nanotime.Load()

	return at != 0 && at > sock.Nanotime()+int64(fromNow)
}

// start waits for a free slot, for as long as the queue is making progress. With a fixed deadline, every slot would go to a call that
// is about to time out. Unless it fails, call finish.
func (a *Attempts) start(ctx context.Context, connectTimeout time.Duration) error {
	call := waitq.CallOf(ctx)

	ticket := a.join(call.Waiter, connectTimeout)
	if ticket == nil {
		return nil
	}

	err := ticket.Await(ctx, call)
	if err != nil && ticket.Leave() {
		a.finish()
	}

	a.mu.Lock()
	defer a.mu.Unlock()

	if err == nil {
		a.turnover.opened()
	} else if errors.Is(err, waitq.ErrReused) {
		a.turnover.reused(time.Now())
	}

	return err
}

// join takes a free slot and returns nil, or returns a ticket for one.
func (a *Attempts) join(waiter *waitq.Waiter, connectTimeout time.Duration) *waitq.Ticket {
	a.mu.Lock()
	defer a.mu.Unlock()

	if a.queue.Len() == 0 && a.active < a.limitLocked() {
		a.active++
		return nil
	}

	if a.watchdog == nil {
		a.watchdog = time.AfterFunc(connectTimeout/queueChecks, func() { a.checkQueue(connectTimeout) })
	}

	return a.queue.Join(waiter)
}

func (a *Attempts) limitLocked() int {
	now := time.Now()
	if a.window.coolingDown(now) && a.turnover.high(now) {
		return 0
	}

	// More connections would only fill the paused proxy's accept queue.
	if a.Silent() && a.Stalled() {
		return a.window.floor()
	}

	if a.window.overdue(now) && (a.window.recentlyCongested(now) || a.ConnectedWithin(congestionLifetime)) {
		return a.window.floor()
	}

	return a.window.limit(now)
}

func (a *Attempts) finish() {
	a.mu.Lock()
	defer a.mu.Unlock()

	a.active--
	a.admitLocked()
}

func (a *Attempts) admitLocked() {
	for a.queue.Len() > 0 && a.active < a.limitLocked() && a.queue.Serve() {
		a.active++
	}
}

// checkQueue ends the waits that have lasted a connect timeout at a silent endpoint, so that those calls can try another.
// It also notices when a reduced limit expires.
func (a *Attempts) checkQueue(connectTimeout time.Duration) {
	a.mu.Lock()
	defer a.mu.Unlock()

	if a.Silent() && !a.ConnectedWithin(connectTimeout) {
		a.queue.Expire(connectTimeout)
	}

	a.admitLocked()

	if a.queue.Len() == 0 {
		a.watchdog = nil
		return
	}

	a.watchdog.Reset(connectTimeout / queueChecks)
}

// trackSetup counts a handshake or a new channel on d until done is called.
func (a *Attempts) trackSetup(d *Conn) (done func()) {
	if d.ViaGateway { // as in observeSetup
		return func() {}
	}

	a.mu.Lock()
	defer a.mu.Unlock()

	a.window.startSetup(time.Now(), d.Endpoint.RoundTrip())

	return func() {
		a.mu.Lock()
		defer a.mu.Unlock()

		a.window.endSetup()
	}
}

// observeSetup adapts the limit to a handshake or a channel on d that has just succeeded.
func (a *Attempts) observeSetup(d *Conn, start time.Time) {
	if d.ViaGateway { // the round trip beyond the gateway is unknown
		return
	}

	a.mu.Lock()
	defer a.mu.Unlock()

	a.window.observe(start, time.Now(), d.Endpoint.RoundTrip())
}

// observeTimeout adapts the limit to a handshake on d that has just timed out. Otherwise, a destination
// too slow to finish any handshake would get maxAttempts more as soon as the overdue ones had failed.
func (a *Attempts) observeTimeout(d *Conn, start time.Time) {
	// An endpoint that has accepted nothing lately may be frozen or partitioned. Its limit
	// stays, so that hanging attempts don't block new ones when it returns.
	alive := a.ConnectedWithin(time.Since(start) / 2)
	if !alive || d.ViaGateway {
		return
	}

	a.mu.Lock()
	defer a.mu.Unlock()

	a.window.observeSlow(start, time.Now())
}

// Congested reports whether the endpoint is accepting streams, but slowly. A timeout then means overload, and not a dead host.
func (a *Attempts) Congested() bool {
	a.mu.Lock()
	defer a.mu.Unlock()

	return a.limitLocked() < maxAttempts && a.ConnectedWithin(recentSuccess)
}

// SlowWithin reports whether the endpoint has been slow to accept streams, and has accepted one within the last d. Unlike for Congested,
// setups that are only piling up don't count, because an outage starts in the same way.
func (a *Attempts) SlowWithin(d time.Duration) bool {
	a.mu.Lock()
	defer a.mu.Unlock()

	return a.window.limit(time.Now()) < maxAttempts && a.ConnectedWithin(d)
}

// Record records the result of an attempt.
func (a *Attempts) Record(err error) {
	switch {
	case err == nil:
		a.connectedAt.set(0)
		a.silentUntil.clear()
		a.stalledUntil.clear()
	case IsLocalFailure(err):
	case IsTimeout(err):
		if !a.Silent() {
			a.silentSince.set(0)
		}

		if errors.Is(err, meshgateway.ErrOutage) { // only the local gateway had been acknowledging
			a.stalledUntil.clear()
		}

		a.silentUntil.set(silenceLifetime)
		a.lastTimeout.Store(new(err))
	default:
		a.silentUntil.clear()
		a.stalledUntil.clear()
	}
}

// Silent reports whether the latest attempt has timed out, and was recent.
func (a *Attempts) Silent() bool { return a.silentUntil.after(0) }

// Stalled reports whether the endpoint's proxy isn't responding, although its host is reachable.
func (a *Attempts) Stalled() bool { return a.stalledUntil.after(0) }

// noteStall makes the endpoint count as stalled for at least d, or until an attempt gets a response.
func (a *Attempts) noteStall(d time.Duration) {
	if !a.stalledUntil.after(d) {
		a.stalledUntil.set(d)
	}
}

// SilentFor returns the time since the first of the latest series of timeouts.
func (a *Attempts) SilentFor() time.Duration {
	return time.Duration(sock.Nanotime() - a.silentSince.nanotime.Load())
}

// LastTimeout returns the error for a call that has stopped waiting for an attempt. The latest timeout says which step hangs.
func (a *Attempts) LastTimeout() error {
	return *cmp.Or(a.lastTimeout.Load(), &context.DeadlineExceeded)
}

// ConnectedWithin reports whether an attempt has succeeded within the last d.
func (a *Attempts) ConnectedWithin(d time.Duration) bool { return a.connectedAt.after(-d) }

// InterruptedWithin reports whether an attempt has shown an outage within the last d, which it may have outlasted: it needed
// several retransmissions, the endpoint's proxy wasn't running, or an external host was slow to respond.
func (a *Attempts) InterruptedWithin(d time.Duration) bool { return a.interruptedAt.after(-d) }

// ExtendTimeout gives the next attempts more time.
func (a *Attempts) ExtendTimeout() { a.patientUntil.set(patientConnectTimeout) }

// Probe is ExtendTimeout for a waiting call or a held session. Calls that can't wait should keep their own timeout while HasProbe is true.
func (a *Attempts) Probe() {
	a.ExtendTimeout()
	a.probedUntil.set(patientConnectTimeout)
}

// HasProbe reports whether a call to Probe is in effect.
func (a *Attempts) HasProbe() bool { return a.probedUntil.after(0) }

// MayProbe records that a call is waiting for the endpoint, and reports whether it should make another attempt now.
func (a *Attempts) MayProbe() bool {
	a.Probe()

	a.mu.Lock()
	defer a.mu.Unlock()

	return !a.Silent() || a.active < maxProbes
}

func (a *Attempts) hasWaiters() bool { return a.patientUntil.after(0) }

// IsLocalFailure reports whether connecting failed because of this host, an overloaded proxy, a missing feature, a denial or a caller that
// gave up, and not because of the endpoint.
func IsLocalFailure(err error) bool {
	return errors.Is(err, context.Canceled) || errors.Is(err, ca.ErrNoLeaf) || errors.Is(err, ErrOverflow) || sock.Exhausted(err) ||
		IsRefusal(err) || errors.Is(err, ErrDenied) || errors.Is(err, ErrNoReservations)
}

// IsTimeout reports whether connecting failed because the endpoint didn't respond.
func IsTimeout(err error) bool {
	if err == nil {
		return false
	}

	failure := causes.OfConnection(err)

	return failure == flow.FailureTimeout || failure == flow.FailureHandshake
}

// markHandshakeTimeout distinguishes the timeout of a TLS handshake from a port that doesn't respond, because the remedies differ.
func markHandshakeTimeout(err error, start time.Time, timeout time.Duration) error {
	if err = markRemoteTimeout(err, start, timeout); !IsTimeout(err) {
		return err
	}

	return fmt.Errorf("%w: %w", causes.ErrHandshakeTimeout, err)
}

// markRemoteTimeout turns a late reset of a connection attempt into a timeout. If this process stalls, the destination's handshake
// timeout can expire before its own.
func markRemoteTimeout(err error, start time.Time, timeout time.Duration) error {
	if err == nil || time.Since(start) < timeout || causes.OfConnection(err) != flow.FailureReset {
		return err
	}
	return fmt.Errorf("%w: %w", context.DeadlineExceeded, err)
}
