package dataplane

import (
	"math/rand/v2"
	"net"
	"time"

	"github.com/meshd/meshd/proxy/dial"
	"github.com/meshd/meshd/proxy/flow"
	"github.com/meshd/meshd/proxy/internal/link"
	"github.com/meshd/meshd/proxy/sock"
)

// slowKeepAlive is the least time between keepalive probes to an idle local application. Each socket adds up to as much again,
// because the kernel sends the probes that are due together in one batch.
const slowKeepAlive = time.Minute

// adjustKeepAlive slows the probes on an idle session's loopback sockets. A local application can't disappear without a FIN or a reset.
// Only a probe tells a close from a half-close, though, so they speed up again whenever closeIfAbandoned may need one.
func (c *connection) adjustKeepAlive(now time.Time) {
	idle, clientWroteLast := c.lastWrite(now)
	halfClosed := c.halfClosed()

	// The socket options of a session in use stay as they are, so that heartbeats cost no system calls.
	if idle <= dormantAfter && !halfClosed || !c.usage.Open.Load() {
		return
	}

	slow := !halfClosed && !clientWroteLast // a FIN may be waiting behind the client's data
	if slow == c.dormancy.slowKeepAlive {
		return
	}

	c.dormancy.slowKeepAlive = slow

	config := dial.KeepAlive()
	if slow {
		config.Idle = slowKeepAlive + rand.N(slowKeepAlive) //nolint:gosec // it only spreads load
	}

	if socket, ok := c.loopbackSide().(interface{ SetKeepAlive(net.KeepAliveConfig) }); ok {
		socket.SetKeepAlive(config)
	}
}

// loopbackSide returns the socket of a session that leads to an application on the loopback interface, or nil.
func (c *connection) loopbackSide() net.Conn {
	c.mu.Lock()
	side := c.sides[1]
	if c.direction == flow.Outbound {
		side = c.sides[0]
	}
	c.mu.Unlock()

	if side == nil || c.ingress != nil {
		return nil
	}

	side = sock.Bare(side)
	if _, external := side.(*link.Conn); external || !addrPort(side.RemoteAddr()).Addr().IsLoopback() {
		return nil
	}

	return side
}
