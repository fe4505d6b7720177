package dataplane

import (
	"bytes"
	"io"
	"net"
	"slices"
	"time"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/proxy"
	"github.com/meshd/meshd/proxy/internal/link"
	"github.com/meshd/meshd/proxy/l7"
	"github.com/meshd/meshd/proxy/sock"
)

// This file keeps calls working while a service changes its protocols or port names. A host changes its own instance before the
// callers learn of it, and callers reach old and new instances side by side.

// formerProtocols records what a port accepted before its protocol changed. Callers that still use it are served as HTTP, so every
// request passes the same checks as any other.
type formerProtocols struct {
	sessions, http1 bool
}

// remember returns what a port has accepted so far, for the route that replaces it. in may be nil.
func (in *inboundRoute) remember() formerProtocols {
	if in == nil || in.Egress {
		return formerProtocols{}
	}
	acceptsAll := !in.Protocol.HTTP() && in.Protocol != catalog.ProtocolUDP // see inboundRoute.http
	return formerProtocols{
		sessions: in.former.sessions || acceptsAll,
		http1:    in.former.http1 || acceptsAll || in.Protocol == catalog.ProtocolHTTP,
	}
}

// formerVersion returns the HTTP version for an ALPN protocol that an HTTP port accepts only because it used to, and false otherwise.
// For a TCP session, it is the application's own version, which acceptTunneled assumes for a silent client.
func (in *inboundRoute) formerVersion(alpn string) (v httpVersion, ok bool) {
	switch {
	case !in.Protocol.HTTP():
		return 0, false
	case alpn == link.HTTP1:
		return v1, in.former.http1
	case in.Protocol == catalog.ProtocolHTTP:
		return v1, in.former.sessions && link.IsSession(alpn)
	default:
		return v2, in.former.sessions && link.IsSession(alpn)
	}
}

// acceptTunneled accepts a TCP session to a port that has become HTTP. It returns the connection to serve and the client's HTTP version,
// or usual if the client sends too little in time.
func acceptTunneled(conn net.Conn, alpn string, usual httpVersion) (net.Conn, httpVersion) {
	if alpn == link.TCPReceipt {
		_, _ = conn.Write([]byte{link.ReceiptAccepted}) // the HTTP server finds out if the connection is broken
	}
	const preface = "PRI " // RFC 9113, section 3.4
	first := make([]byte, len(preface))
	_ = conn.SetReadDeadline(time.Now().Add(sniffTimeout))
	n, err := io.ReadFull(conn, first)
	_ = conn.SetReadDeadline(time.Time{})
	replayed := &replayedConn{Conn: conn, from: io.MultiReader(bytes.NewReader(first[:n]), conn)}
	switch {
	case err != nil:
		return replayed, usual
	case string(first) == preface:
		return replayed, v2
	default:
		return replayed, v1
	}
}

// replayedConn is a connection whose first bytes are read a second time.
type replayedConn struct {
	net.Conn
	from io.Reader
}

// Read implements net.Conn.
func (c *replayedConn) Read(b []byte) (int, error) { return c.from.Read(b) }

// NetConn returns the connection underneath TLS, so that it can be reset.
func (c *replayedConn) NetConn() net.Conn { return sock.Bare(c.Conn) }

// tunneledHandler serves the requests in a TCP session to a port that has become HTTP, and the requests of a consulCaller.
type tunneledHandler struct{ inboundHandler }

// Handle implements l7.Handler.
func (h tunneledHandler) Handle(ex *l7.Exchange) l7.Response {
	ex.Mesh = l7.MeshFields{} // they are an application's, not a proxy's
	return h.inboundHandler.Handle(ex)
}

// renamedPort returns the route of the port that has taken over a removed port's socket on the same instance, or nil. Late calls to the
// old name get all of the new name's checks.
func (c *compiler) renamedPort(old *inboundRoute) *inboundRoute {
	at := slices.IndexFunc(c.s.config.Inbounds, func(in proxy.Inbound) bool {
		return in.Service == old.Service && in.Instance == old.Instance && in.Local == old.Local && in.Network == old.Network &&
			in.Protocol.SameTransport(old.Protocol)
	})
	if at < 0 {
		return nil
	}
	route := c.compileInbound(c.s.config.Inbounds[at])
	route.calls, route.former = old.calls, old.remember()
	return route
}

// splitProtocols adjusts a destination whose instances use different protocols. key identifies its balancer.
func (c *compiler) splitProtocols(d *destination, key balancerKey) {
	for _, e := range d.cluster.Endpoints {
		d.mixed = d.mixed || e.Protocol != ""
		d.someHTTP2 = d.someHTTP2 || e.Protocol.HTTP() && e.Protocol != catalog.ProtocolHTTP
	}
	if !d.mixed || d.cluster.Protocol.HTTP() {
		return
	}
	key.sessions = true
	d.sessions = &destination{Choice: d.Choice, balancer: c.balancer(d.cluster, key), cluster: d.cluster, subset: d.subset, idle: d.idle, patience: d.patience}
}
