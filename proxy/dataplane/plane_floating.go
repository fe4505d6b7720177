package dataplane

import (
	"context"
	"crypto/tls"
	"errors"
	"net"
	"time"

	"github.com/meshd/meshd/ca"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/proxy/dial"
	"github.com/meshd/meshd/proxy/internal/floating"
)

var errNoCandidate = errors.New("the instance was removed from the proxy configuration")

// floatingAddressWatches are both sides of the watches that find the holders of floating addresses. See proxy/internal/floating/DESIGN.md.
type floatingAddressWatches struct {
	plan             *activePlan
	dialer           *dial.Dialer
	handshakeTimeout time.Duration

	tracker   *floating.Tracker
	responder floating.Responder
}

func newFloatingAddressWatches(p *Plane, store floating.Store, warn func([]catalog.Problem)) *floatingAddressWatches {
	w := &floatingAddressWatches{plan: &p.plan, dialer: p.dialer, handshakeTimeout: p.limits.HandshakeTimeout}
	w.tracker = floating.Config{Log: p.log, Dial: w.dial, Warn: warn, Store: store}.NewTracker()
	w.responder.Follow = floating.FollowHost

	return w
}

// dial opens a watch at an instance's advertised mesh endpoint, where it must prove the service's identity.
func (w *floatingAddressWatches) dial(ctx context.Context, group floating.Key, instance floating.Instance) (net.Conn, error) {
	endpoint, ok := w.plan.current().candidateEndpoint(group, instance)
	if !ok {
		return nil, errNoCandidate
	}

	ctx, cancel := context.WithTimeout(ctx, w.handshakeTimeout)
	defer cancel()

	socket, err := w.dialer.TCP(ctx, endpoint.Address)
	if err != nil {
		return nil, err
	}

	conn := tls.Client(socket, ca.ClientConfig(ca.ClientOptions{
		Leaf:   func() (*tls.Certificate, error) { return w.plan.Certificate(group.Source, nil) },
		Bundle: w.plan.bundle, Accept: ca.Expect(group.Service),
		ServerName: endpoint.ServerName, ALPN: []string{floating.ALPN},
	}))

	err = conn.HandshakeContext(ctx)
	if err == nil && conn.ConnectionState().NegotiatedProtocol != floating.ALPN {
		err = floating.ErrUnsupported
	}

	if err != nil {
		_ = socket.Close()
		return nil, err
	}

	// The watch is then opened again, with the renewed certificate. If this fails, so does the first read.
	_ = conn.SetReadDeadline(conn.ConnectionState().PeerCertificates[0].NotAfter)

	return watchConn{conn, socket}, nil
}

// serve responds to a caller that the intentions may allow, for a port that has a stage. The link isn't in the connection table, so the
// caller is authorized again for each response. begun is the snapshot at the start of the handshake.
func (w *floatingAddressWatches) serve(ctx context.Context, l *inboundLink, conn net.Conn, begun *snapshot) {
	trustEpoch := begun.trustEpoch

	w.responder.Serve(ctx, watchConn{conn, l.socket}, func() bool {
		in := w.plan.current().inboundForProbe(l, trustEpoch)

		return in != nil && in.Staged
	})
}

// watchConn is a TLS connection that closes without a close_notify, which could block.
type watchConn struct {
	net.Conn
	socket net.Conn
}

// Close implements net.Conn.
func (c watchConn) Close() error { return c.socket.Close() }
