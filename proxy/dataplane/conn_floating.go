package dataplane

import (
	"cmp"
	"context"
	"errors"
	"time"

	"github.com/meshd/meshd/internal/retry"
	"github.com/meshd/meshd/proxy/internal/floating"
)

// ReasonAddressMoved closes a connection to an adopted address that its instance's host no longer has.
const ReasonAddressMoved Reason = "address-moved"

// ReasonAddressVacant rejects a connection to a floating address that no instance has.
const ReasonAddressVacant Reason = "address-vacant"

// openAtHolder is open for a floating address. If the address moves during an attempt, it starts over at the new holder, which
// is safe because nothing has been read from the client. A later move closes the connection.
func (h adoptedHandler) openAtHolder(ctx context.Context, call adoptedCall, group floating.Key) *connection {
	for giveUpAt := time.Now().Add(defaultPatience); ; {
		lease, err := h.p.floating.tracker.Acquire(ctx, group, call.address.Addr())
		if errors.Is(err, floating.ErrVacant) {
			call.vacant = true
		} else if err != nil {
			call.key = "" // the call was given up, and must not reach the recorded instance instead
		}

		if lease == nil {
			return h.openInstance(ctx, call, nil)
		}

		atHolder := call
		atHolder.key = cmp.Or(h.p.plan.current().directories[call.listener].keyAt(call.listener, call.address, lease.Instance), call.key)

		attempt, cancel := context.WithCancel(ctx)
		if !lease.OnMove(cancel) {
			cancel()
		}

		c := h.openInstance(attempt, atHolder, lease)
		if c.adopted.reason == "" {
			lease.Confirm(attempt)
		} else if c.adopted.err != nil {
			lease.Suspect()
		}

		// A silent holder may be about to be replaced. A held client waits for that by itself, but an accepted one would get a reset.
		keepTrying := call.client != nil && c.adopted.silent() && time.Now().Before(giveUpAt) && !c.clientLeft(closedWithoutData)
		keepTrying = keepTrying && !c.losesData.Load()
		if keepTrying {
			retry.Sleep(attempt, outagePoll)
		}

		cancel()

		if !keepTrying && lease.OnMove(func() { c.abort(ctx, ReasonAddressMoved) }) {
			return c
		}

		c.hold(0, nil) // a review that still has c must not reset the client
		h.close(c)
	}
}

// holderKey returns the key of snapshot.upstreams that keeps a connection to a floating address with its instance, or "" for any other
// connection. d may be nil.
func (d *directory) holderKey(c *connection) string {
	if c.adopted == nil || c.adopted.lease == nil {
		return ""
	}

	return d.keyAt(c.directoryName(), c.requested.address, c.adopted.lease.Instance)
}

// keyFor returns the key of snapshot.upstreams for what an open connection's client asked for.
func (d *directory) keyFor(c *connection) (key string, known bool) {
	key, known = d.find(*c.requested)

	return cmp.Or(d.holderKey(c), key), known
}
