package dataplane

import (
	"context"
	"errors"

	"github.com/meshd/meshd/proxy/flow"
	"github.com/meshd/meshd/proxy/internal/link"
	"github.com/meshd/meshd/proxy/internal/waitq"
	"github.com/meshd/meshd/proxy/sock"
	"github.com/meshd/meshd/proxy/synhold"
)

// startHeld starts serving a client whose SYN is held. It counts as one of the listener's connections from now on.
func (h adoptedHandler) startHeld(ctx context.Context, l *listener, call *synhold.Call) {
	permit := h.p.listeners.reserve(l)

	go func() {
		growStack(false)

		done := func() { h.p.listeners.release(permit) }

		if h.p.intake.full(ctx, l, waitq.Lane{Listener: l.name, Dialed: call.Dialed}) {
			accepted := call.Finish() // without a response, the client sends its SYN again
			if accepted == nil {
				done()
				return
			}
		}

		lacking := h.p.listeners.charge(ctx, l, permit)
		if lacking == "" {
			h.serveHeld(context.WithValue(ctx, permitKey{}, permit), l.name, call, done)
			return
		}

		defer done()

		h.p.shares.Reporter.Report(lacking, permit.User, "")
		h.p.telemetry.metrics.Refused.WithLabelValues(string(flow.Outbound), string(ReasonOverload)).Inc()
		call.Refuse()

		if accepted := call.Finish(); accepted != nil {
			sock.Reset(accepted)
		}
	}()
}

// serveHeld decides how a client's connect() ends, and serves its connection if it succeeds. It then calls done.
func (h adoptedHandler) serveHeld(ctx context.Context, listener string, call *synhold.Call, done func()) {
	c := h.answerHeld(ctx, listener, call)

	client := call.Finish()
	if client == nil {
		if c != nil {
			h.close(c)
		}

		done()

		return
	}

	client.StartKeepAlive()

	if c != nil {
		// The client may have given up, and another connection may have its port.
		if to, err := client.OriginalDestination(); err == nil && to == call.Dialed {
			c.movable = true
			c.adopted.attach(c, client)
			h.p.serveRegistered(ctx, c)
			c.afterSession(func() { h.close(c) })
			c.afterSession(done)

			return
		}

		h.close(c)
	}

	h.p.serveCaptured(ctx, client, listener, done)
}

// answerHeld makes one attempt to reach the application for each SYN, as the client does without the mesh. It returns the connection if
// one succeeds.
func (h adoptedHandler) answerHeld(ctx context.Context, listener string, call *synhold.Call) *connection {
	var failed *connection

	for attempt := range call.Attempts(ctx) {
		key, err := h.p.onDemand.await(ctx, listener, target{address: call.Dialed})
		if err != nil || !h.p.plan.current().isAdopted(listener, call.Dialed) {
			call.Accept(ctx) // the rules are ahead of the plan, or behind it
			return nil
		}

		c := h.open(attempt, adoptedCall{listener: listener, key: key, address: call.Dialed, retransmitted: failed != nil})
		if c.adopted.reason == "" {
			call.Accept(ctx)
			return c
		}

		h.close(c)
		failed = c

		if !c.adopted.silent() && attempt.Err() == nil {
			call.Refuse()
			break
		}
	}

	h.p.telemetry.refuse(ctx, failed, failed.adopted.reason)

	return nil
}

// silent reports whether a direct connection attempt would have had no response.
func (a *adoptedConn) silent() bool {
	return link.IsTimeout(a.err) || link.IsStarved(a.err) || errors.Is(a.err, link.ErrAppSilent)
}

// attach gives a held connection its client.
func (a *adoptedConn) attach(c *connection, client *sock.Conn) {
	c.mu.Lock()
	c.app = client
	c.mu.Unlock()

	a.isHeld = false
	c.hold(0, client)
	a.tentative.Confirm(a.session)
}
