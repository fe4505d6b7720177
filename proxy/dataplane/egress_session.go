package dataplane

import (
	"context"
	"errors"
	"net"
	"time"

	"github.com/meshd/meshd/proxy/egress"
	"github.com/meshd/meshd/proxy/internal/appdial"
	"github.com/meshd/meshd/proxy/internal/delivery"
	"github.com/meshd/meshd/proxy/internal/link"
	"github.com/meshd/meshd/proxy/internal/waitq"
	"github.com/meshd/meshd/proxy/sock"
)

var errAbandoned = errors.New("the client gave up before the host responded")

// externalRoute connects a TCP session to the host of an egress rule. It implements delivery.Route.
type externalRoute struct {
	conn   *connection
	dialer *appdial.Dialer
	host   *appdial.App
	hello  []byte // the client's ClientHello, if it has been read

	// These are the result of the latest attempt.
	server net.Conn
	err    error
}

// Destination implements delivery.Route.
func (r *externalRoute) Destination() delivery.Destination {
	return delivery.Destination{Source: r.conn.source.String(), Cluster: r.conn.outside}
}

// Try implements delivery.Route.
func (r *externalRoute) Try(ctx context.Context) delivery.Attempt {
	r.conn.mu.Lock()
	cut := r.conn.cut
	r.conn.mu.Unlock()

	if cut { // data that was read ahead outlives the client's side
		r.err = net.ErrClosed
		return delivery.Attempt{Obstacle: delivery.Final}
	}

	start := time.Now()
	r.server, r.err = r.dialer.Dial(ctx, r.host, 0, r.hello)

	switch {
	case r.err == nil:
		return delivery.Attempt{Interrupted: time.Since(start) > link.OutageConnectTime}
	case dialTimedOut(r.err): // a direct connect() would keep trying too
		return delivery.Attempt{Obstacle: delivery.Backlog}
	case errors.Is(r.err, egress.ErrAddress):
		return delivery.Attempt{Obstacle: delivery.Final}
	default:
		return delivery.Attempt{Obstacle: delivery.Outage}
	}
}

// open returns the connection to the host, and the client's data that must be forwarded first.
func (r *externalRoute) open(ctx context.Context, m *meshDialer, client net.Conn) (_ net.Conn, early []byte, _ error) {
	var socket delivery.Socket = delivery.Conn{Conn: client}
	var stream *delivery.Stream

	if r.conn.forwarder == nil { // a gateway learns the host only after it has sent its receipt
		stream = delivery.ReadAhead(client)
		socket = stream
	}

	session := delivery.Session{Client: delivery.NewClient(socket), Route: r, Lines: &m.lines, Waiter: &waitq.Waiter{}, Stopping: &m.shutdown.stopping}
	verdict := session.Open(ctx)

	if stream != nil {
		early = stream.Stop()
	}

	if verdict == delivery.Deliver {
		return r.server, early, nil
	}

	if verdict == delivery.Lose {
		r.conn.losesData.Store(true)
	}

	if r.err != nil {
		return nil, nil, r.err
	}

	if r.server != nil {
		sock.Reset(r.server)
	}

	return nil, nil, errAbandoned
}
