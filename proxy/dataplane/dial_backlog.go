package dataplane

import (
	"context"
	"errors"
	"net"
	"time"

	"github.com/meshd/meshd/proxy/internal/link"
	"github.com/meshd/meshd/proxy/l7"
	"github.com/meshd/meshd/proxy/sock"
)

// An application whose accept queue is full drops connection attempts, and a direct client keeps trying until its kernel gives up. The
// destination's proxy does the same if the caller has no other instance to try. Otherwise, it reports the first timeout.

// mayAcceptLater reports whether to repeat a connection attempt that failed with err, for a call that waits until a deadline.
func mayAcceptLater(err error, deadline time.Time) bool {
	failure, ok := errors.AsType[*net.OpError](err)
	timedOut := ok && failure.Op == "dial" && failure.Timeout()

	return timedOut && time.Now().Before(deadline)
}

// waitsForApp reports whether a request that failed with err should be handed to the application's pool again.
func (s *deliverStage) waitsForApp(err error) bool {
	r := s.r
	directEgress := r.in.Egress && r.conn.forwarder != nil // there is no other instance to try
	if len(r.ex.Mesh.Wait) == 0 && !directEgress || l7.AsError(err).Reason != l7.ConnectFailed || r.try.call.Sent() {
		return false
	}

	limit, ok := parseTimeout(r.ex.Mesh.Wait)
	if !ok {
		limit = kernelConnectTimeout
	}

	return mayAcceptLater(err, r.ex.Record.Start.Add(limit)) && !r.isCanceled() && !r.ex.Client.Gone()
}

// awaitSession is dialSession, repeated while the application's accept queue is full and the caller is still connected. A caller that
// asked for a receipt wants to try elsewhere instead.
func (d *appDialer) awaitSession(ctx context.Context, c *connection, in *inboundRoute, alpn string, greeting []byte) (net.Conn, error) {
	growStack()

	for {
		app, err := d.dialSession(ctx, c, in, greeting)
		if err == nil || alpn == link.TCPReceipt || !mayAcceptLater(err, c.started.Add(kernelConnectTimeout)) || ctx.Err() != nil || c.clientLeft(sock.ClosedByPeer) {
			return app, err
		}

		c.cause, c.dialErr = "", nil
	}
}
