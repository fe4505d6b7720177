package dataplane

import (
	"context"
	"crypto/tls"
	"time"

	"github.com/meshd/meshd/ca"
	"github.com/meshd/meshd/ca/handshake"
	"github.com/meshd/meshd/proxy/internal/link"
	"github.com/meshd/meshd/proxy/internal/roles"
	"github.com/meshd/meshd/proxy/sock"
	"github.com/meshd/meshd/proxy/tlsrecord"
)

// meshPort runs the server side of TLS handshakes with other proxies, and limits how many compute at once.
type meshPort struct {
	configs    map[link.Multiplexing]*tls.Config
	handshakes *handshake.Limiter
	timeout    time.Duration
}

func newMeshPort(plan *activePlan, limits Limits) meshPort {
	config := ca.ServerConfig(ca.ServerOptions{
		Leaf:   plan.inboundCertificate,
		Bundle: plan.bundle,
		// Authorization is left to the intentions, which are checked once the connection is in the table.
		Accept: ca.AcceptAny,
	})
	explainRefusals(config)
	// Short records at first would cost a system call for each 1,208 bytes.
	config.DynamicRecordSizingDisabled = true

	configs := map[link.Multiplexing]*tls.Config{}
	for _, mode := range []link.Multiplexing{{}, {Requests: true}, {Requests: true, Sessions: true}} {
		configs[mode] = config.Clone()
		configs[mode].NextProtos = append(mode.Accepted(), roles.ALPN)
	}

	return meshPort{configs: configs, handshakes: handshake.NewLimiter(limits.Handshakes), timeout: limits.HandshakeTimeout}
}

// multiplexing returns what a port accepts on multiplexed links. in is nil for an unknown port.
func (in *inboundRoute) multiplexing() link.Multiplexing {
	switch {
	case in == nil:
		return link.Multiplexing{Requests: true}
	case in.NoMultiplex:
		return link.Multiplexing{}
	default:
		// A PROXY header has the link's source port, by which applications tell concurrent sessions apart.
		return link.Multiplexing{Requests: true, Sessions: in.MultiplexSessions && !in.ProxyProtocol}
	}
}

// configFor returns the TLS configuration for a handshake that starts under s. Clients are verified in the same way for all names.
func (m *meshPort) configFor(s *snapshot) *tls.Config {
	config := m.configs[link.Multiplexing{}].Clone()
	config.GetConfigForClient = func(hello *tls.ClientHelloInfo) (*tls.Config, error) {
		chosen := m.configs[s.inbounds[hello.ServerName].multiplexing()]

		if route := s.consulRoute(hello.ServerName); route != nil {
			chosen = chosen.Clone()
			chosen.NextProtos = route.protocols()
			chosen.GetCertificate = route.certificate
		}

		return chosen, nil
	}

	return config
}

// handshake authenticates the remote side with a TLS server handshake.
func (m *meshPort) handshake(ctx context.Context, nc *sock.Conn, config *tls.Config) (*tlsrecord.Conn, tls.ConnectionState, error) {
	ctx, cancel := context.WithTimeout(ctx, m.timeout)
	defer cancel()
	during := &handshakeConn{Conn: nc, Turn: m.handshakes.Turn(addrPort(nc.RemoteAddr()).Addr())}
	defer during.End()
	return tlsrecord.Server(ctx, during, config)
}

// handshakeWithProxy is handshake for the mesh port, where the timeout ends with this side's response. A caller that has received
// the response considers the link open and sends its call, so from then on the link must outlast an outage.
func (m *meshPort) handshakeWithProxy(ctx context.Context, nc *sock.Conn, begun *snapshot) (*tlsrecord.Conn, tls.ConnectionState, error) {
	ctx, cancel := context.WithTimeout(ctx, kernelConnectTimeout)
	defer cancel()

	during := &handshakeConn{Conn: nc, Turn: m.handshakes.Turn(addrPort(nc.RemoteAddr()).Addr()), awaitsHello: true}
	defer during.End()

	_ = nc.SetReadDeadline(time.Now().Add(m.timeout)) // if this fails, so does the handshake
	return tlsrecord.Server(ctx, during, m.configFor(begun))
}

// handshakeConn is handshake.Conn over a socket, whose other methods the record layer needs.
type handshakeConn struct {
	*sock.Conn
	handshake.Turn
	awaitsHello bool // the socket has a read deadline, which the first write clears
}

// Read implements net.Conn.
func (c *handshakeConn) Read(b []byte) (int, error) {
	c.Release()
	n, err := c.Conn.Read(b)
	if err == nil {
		c.Take()
	}
	return n, err
}

// Write implements net.Conn.
func (c *handshakeConn) Write(b []byte) (int, error) {
	if c.awaitsHello {
		c.awaitsHello = false
		_ = c.SetReadDeadline(time.Time{})
	}

	c.Answer()
	return c.Conn.Write(b)
}
