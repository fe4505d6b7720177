package synhold

import (
	"context"
	"iter"
	"net/netip"
	"time"

	"github.com/meshd/meshd/proxy/sock"
)

const (
	// retransmitTimeout is how long a client may be silent before it is assumed to have given up. It covers the first retransmissions,
	// after 1 and 2 s. Later, it grows with the client's backoff.
	retransmitTimeout = 2500 * time.Millisecond
	// maxSYNInterval is the longest that Linux waits between two SYNs (TCP_RTO_MAX).
	maxSYNInterval = 2 * time.Minute
	// claimTimeout is how long an accepted call waits for its connection. It covers one retransmission, in case the agent has failed.
	claimTimeout = 1500 * time.Millisecond
	// blockedAfter is the time after which a retransmission proves that an accepted SYN was lost, because they can't have crossed.
	blockedAfter = 2 * confirmTimeout
)

// Call is a client that is waiting in connect(). One goroutine serves it.
type Call struct {
	// Listener is the address to which the connection was redirected, and Dialed is the one that the client asked for.
	Listener, Dialed netip.AddrPort

	gate          *Gate
	syn           segment
	retransmitted chan struct{} // capacity 1
	settled       chan struct{} // closed once the listener has accepted the connection, or the call has ended without one

	// Gate.mu guards these fields.
	client     *sock.Conn
	cancel     context.CancelFunc // ends the attempts; nil until they start
	timer      *time.Timer        // calls expire
	acceptedAt time.Time
	lastSYN    time.Time
	patience   time.Duration // how long after lastSYN the next one is overdue
	isSettled  bool
}

// newCallLocked adds a call to a Gate. lastSYN is when the client sent its previous SYN, or the current time if that is unknown.
func newCallLocked(g *Gate, syn segment, dialed netip.AddrPort, lastSYN time.Time) *Call {
	c := &Call{
		Listener: syn.to, Dialed: dialed, gate: g, syn: syn, lastSYN: lastSYN,
		retransmitted: make(chan struct{}, 1), settled: make(chan struct{}),
	}
	c.timer = time.AfterFunc(retransmitTimeout, c.expire)
	c.noteSYNLocked()
	g.calls[endpoints{syn.from, syn.to}] = c

	return c
}

// noteSYNLocked follows the client's backoff. Its intervals double, and a quarter more allows for late timers.
func (c *Call) noteSYNLocked() {
	nextInterval := 2 * time.Since(c.lastSYN)
	c.lastSYN, c.patience = time.Now(), min(max(retransmitTimeout, nextInterval+nextInterval/4), maxSYNInterval)
	c.timer.Reset(c.patience)
}

// expire ends the call once the next SYN is overdue. The Gate remembers the call for longer: if it has missed the client's earlier SYNs,
// only the next one reveals how far the client has backed off.
func (c *Call) expire() {
	c.gate.mu.Lock()
	defer c.gate.mu.Unlock()

	switch silence := time.Since(c.lastSYN); {
	case silence >= maxSYNInterval:
		c.forgetLocked()
	case silence >= c.patience: // otherwise, a SYN has just reset the timer
		c.timer.Reset(maxSYNInterval - silence)

		if c.acceptedAt.IsZero() {
			c.settleLocked()
		}
	}
}

// Attempts yields once for the first SYN, and again whenever the client has sent another. The context is canceled once the next SYN is
// overdue, because a busy proxy would otherwise spend its time on handshakes for clients that have given up.
func (c *Call) Attempts(parent context.Context) iter.Seq[context.Context] {
	return func(yield func(context.Context) bool) {
		ctx, cancel := context.WithCancel(parent)
		defer cancel()

		c.gate.mu.Lock()
		c.cancel = cancel
		if c.isSettled && c.client == nil {
			cancel()
		}
		c.gate.mu.Unlock()

		for yield(ctx) && ctx.Err() == nil {
			select {
			case <-c.retransmitted:
				continue
			case <-c.settled:
			case <-c.gate.stopping:
			case <-ctx.Done():
			}

			return
		}
	}
}

// Accept lets the client's connect() succeed, and waits briefly until the listener has the connection. Finish then returns it.
func (c *Call) Accept(ctx context.Context) {
	c.respond(requestAccept)

	timeout := time.NewTimer(claimTimeout)
	defer timeout.Stop()

	select {
	case <-c.settled:
	case <-timeout.C:
	case <-ctx.Done():
	}
}

// Refuse makes the client's connect() fail as it would at a closed port.
func (c *Call) Refuse() { c.respond(requestRefuse) }

func (c *Call) respond(kind byte) {
	c.gate.mu.Lock()
	defer c.gate.mu.Unlock()

	if c.isSettled {
		return
	}

	c.gate.requestLocked(kind, c.syn)

	if kind == requestAccept {
		c.acceptedAt = time.Now()
	} else {
		c.forgetLocked() // the client may reuse its port at once
	}
}

// Finish ends the call, and returns its connection if the listener has accepted it. That can happen without Accept, if the listener has
// stopped holding SYNs. The caller owns the connection.
func (c *Call) Finish() *sock.Conn {
	c.gate.mu.Lock()
	defer c.gate.mu.Unlock()

	c.settleLocked()

	return c.client
}

func (c *Call) settleLocked() {
	if c.isSettled {
		return
	}

	c.isSettled = true
	close(c.settled)

	if c.cancel != nil && c.client == nil {
		c.cancel()
	}
}

// forgetLocked settles the call, and removes it from its Gate.
func (c *Call) forgetLocked() {
	c.settleLocked()
	c.timer.Stop()

	if key := (endpoints{c.syn.from, c.syn.to}); c.gate.calls[key] == c {
		delete(c.gate.calls, key)
	}
}

func (c *Call) retransmittedLocked() {
	g := c.gate

	c.noteSYNLocked()

	switch {
	case c.acceptedAt.IsZero():
		select {
		case c.retransmitted <- struct{}{}:
		default:
		}
	case time.Since(c.acceptedAt) > blockedAfter && g.unconfirmed == 0 && g.lastClaim.Before(c.acceptedAt):
		// Fail first, or the agent's hangup could become the cause. Run can't close the lease while g.mu is held.
		g.fail(ErrBlocked)
		trySend(g.lease.Agent, []byte{requestBlocked})
	default:
		g.requestLocked(requestAccept, c.syn)
	}
}
