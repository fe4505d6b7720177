package dataplane_test

import (
	"crypto/tls"
	"io"
	"net"
	"sync/atomic"
	"testing"
	"time"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/proxy/internal/link"
	"github.com/meshd/meshd/proxy/sock"
	"github.com/meshd/meshd/tests/testutil/check"
)

// heldBackConn holds back everything after the ClientHello.
type heldBackConn struct {
	net.Conn
	sentHello bool
	held      []byte
}

func (c *heldBackConn) Write(p []byte) (int, error) {
	if !c.sentHello {
		c.sentHello = true
		return c.Conn.Write(p)
	}

	c.held = append(c.held, p...)

	return len(p), nil
}

// A caller's proxy may reset a link once its client is gone and the destination's host has acknowledged everything. A destination
// that was paused then finds the end of the handshake, the data and the reset all at once.
func TestUndeliverableTicketLosesNoData(t *testing.T) {
	const messages = 20

	var delivered atomic.Int64

	app := serveTCP(t, func(c *net.TCPConn) {
		if data, err := io.ReadAll(c); err == nil && string(data) == "message" {
			delivered.Add(1)
		}
	})
	m := newMesh(t, options{protocol: catalog.ProtocolTCP, apps: []string{app}, intention: allow(), limits: slowMachine})
	config := m.callerConfig(link.TCP, "mesh-ticket")
	config.ClientSessionCache = tls.NewLRUClientSessionCache(1)

	for range messages {
		socket := &heldBackConn{Conn: dial(t, m.port)}
		conn := tls.Client(socket, config)
		check.Must(io.WriteString(conn, "message"))
		check.NoError(t, conn.CloseWrite())

		check.NoError(t, socket.SetDeadline(time.Time{})) // CloseWrite leaves an expired one
		check.Must(socket.Conn.Write(socket.held))
		sock.Reset(socket.Conn)
	}

	check.Eventually(t, "every link has delivered its message or failed", func() bool {
		return delivered.Load()+int64(m.b.metric("mesh_handshake_errors_total")) == messages
	})
	same(t, "messages delivered", delivered.Load(), messages)
}
