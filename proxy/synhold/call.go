package synhold

import (
	"context"
	"net"
	"net/netip"
	"time"
)

const (
	// retransmitTimeout is how long a client may be silent before it is assumed to have given up. It covers the first retransmissions,
	// after 1 and 2 s. Later, it grows with the client's backoff.
	retransmitTimeout = 2500 * time.Millisecond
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
	settled       chan struct{} // closed once the listener has accepted the connection, or the client has given up

	// Gate.mu guards these fields.
	client     *net.TCPConn
	giveUp     *time.Timer // cancels the context of WhileWaiting; nil if there is none
	acceptedAt time.Time
	lastSYN    time.Time
	nextSYNBy  time.Time // when a client that is still waiting will have retransmitted
	isSettled  bool
}

func newCall(g *Gate, syn segment, dialed netip.AddrPort) *Call {
	c := &Call{
		Listener: syn.to, Dialed: dialed, gate: g, syn: syn, lastSYN: time.Now(),
		retransmitted: make(chan struct{}, 1), settled: make(chan struct{}),
	}

	if earlier := g.unanswered[syn.seq%recentSYNs]; earlier.seq == syn.seq && !earlier.at.IsZero() {
		c.lastSYN = earlier.at
		c.noteSYNLocked()
	}

	return c
}

// noteSYNLocked follows the client's backoff, whose intervals double.
func (c *Call) noteSYNLocked() {
	now := time.Now()
	nextInterval := 2 * now.Sub(c.lastSYN)
	c.lastSYN, c.nextSYNBy = now, now.Add(nextInterval+nextInterval/4)
}

// patienceLocked returns how long the client may now be silent before it is assumed to have given up.
func (c *Call) patienceLocked() time.Duration { return max(retransmitTimeout, time.Until(c.nextSYNBy)) }

// WhileWaiting returns a context for one attempt. It is canceled once the client has stopped retransmitting, because a busy proxy would
// otherwise spend its time on handshakes for clients that have given up.
func (c *Call) WhileWaiting(parent context.Context) (_ context.Context, done func()) {
	ctx, cancel := context.WithCancel(parent)

	giveUp := time.AfterFunc(retransmitTimeout, func() {
		c.gate.mu.Lock()
		defer c.gate.mu.Unlock()

		if c.client != nil {
			return
		}

		cancel()

		select {
		case <-c.retransmitted: // too old to justify another attempt
		default:
		}
	})

	c.gate.mu.Lock()
	c.giveUp = giveUp
	giveUp.Reset(c.patienceLocked())
	c.gate.mu.Unlock()

	return ctx, func() {
		c.gate.mu.Lock()
		c.giveUp = nil
		c.gate.mu.Unlock()

		giveUp.Stop()
		cancel()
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
		c.settleLocked() // the client may reuse its port at once
	}
}

// AwaitRetransmission reports whether the client is still trying. It returns immediately if it has sent another SYN since the last call.
func (c *Call) AwaitRetransmission(ctx context.Context) bool {
	select {
	case <-c.retransmitted:
		return true
	case <-c.settled:
	case <-c.gate.stopping:
	case <-time.After(retransmitTimeout):
	case <-ctx.Done():
	}

	return false
}

// Finish ends the call, and returns its connection if the listener has accepted it. That can happen without Accept, if the listener has
// stopped holding SYNs. The caller owns the connection.
func (c *Call) Finish() *net.TCPConn {
	c.gate.mu.Lock()
	defer c.gate.mu.Unlock()

	if !c.isSettled && c.acceptedAt.IsZero() {
		c.gate.unanswered[c.syn.seq%recentSYNs] = unansweredSYN{seq: c.syn.seq, at: c.lastSYN}
	}

	c.settleLocked()

	return c.client
}

// settleLocked removes the call from its Gate.
func (c *Call) settleLocked() {
	if c.isSettled {
		return
	}

	c.isSettled = true
	close(c.settled)
	delete(c.gate.calls, endpoints{c.syn.from, c.syn.to})
	c.gate.signalIfIdleLocked()
}

func (c *Call) retransmittedLocked() {
	g := c.gate

	c.noteSYNLocked()

	if c.giveUp != nil {
		c.giveUp.Reset(c.patienceLocked())
	}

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
