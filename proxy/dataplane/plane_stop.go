package dataplane

import (
	"context"
	"net"
	"slices"
	"strconv"
	"time"

	"github.com/meshd/meshd/proxy"
	"github.com/meshd/meshd/proxy/l7"
	"github.com/meshd/meshd/proxy/multiplex"
	"github.com/meshd/meshd/proxy/sock"
)

const (
	// exitPoll is how often a stopping proxy checks for applications that have exited.
	exitPoll = 250 * time.Millisecond
	// exitSilentPolls is for how many polls a connection must be silent before it is closed for that reason. An application in another
	// network namespace may only have half-closed it, and gets this long to receive a response.
	exitSilentPolls = 4
)

// AnnounceStop tells a current or later Drain that no other process takes over, as when the machine shuts down. The drain then doesn't
// wait for remote clients and servers of applications that have exited, but does wait until they have received those applications' data.
func AnnounceStop(p *Plane) { p.shutdown.stopping.Store(true) }

// exitWatcher closes the connections that a stopping proxy no longer needs. It acts only on what two consecutive polls agree on,
// because data that is moving from one buffer to the next can look delivered.
type exitWatcher struct {
	conns    *connTable
	interval time.Duration

	finished map[*connection]bool // at the last poll
	wasEmpty bool                 // the last poll found no connection
}

func (w *exitWatcher) poll(ctx context.Context, now time.Time) {
	live := w.conns.live.All()
	if len(live) == 0 && w.wasEmpty {
		w.closeMultiplexedLinks()
	}
	w.wasEmpty = len(live) == 0

	closing, err := sock.ClosingSockets()
	if err != nil {
		return // an exit then looks like a half-close, so the drain's deadline applies
	}

	readingPorts := map[uint16]bool{}
	for _, socket := range closing {
		if socket.Owned {
			readingPorts[socket.LocalPort] = true
		}
	}

	finished := map[*connection]bool{}
	for _, c := range live {
		if !c.finishedByExit(now, exitSilentPolls*w.interval, readingPorts) {
			continue
		}

		finished[c] = true
		if w.finished[c] {
			c.closeAfterExit(ctx)
		}
	}
	w.finished = finished
}

// closeMultiplexedLinks stops waiting for callers that don't close their drained links.
func (w *exitWatcher) closeMultiplexedLinks() {
	for _, l := range w.conns.multiplexedLinks.All() {
		if !delivering(l.socket, l.channels.Flushing()) {
			_ = l.socket.Close() // the caller may just have closed it
		}
	}
}

// finishedByExit reports whether the local application has closed its socket, and the remote host has received all of its data.
// readingPorts has the local ports of the sockets that applications have only half-closed.
func (c *connection) finishedByExit(now time.Time, minSilence time.Duration, readingPorts map[uint16]bool) bool {
	c.mu.Lock()
	defer c.mu.Unlock()

	local, remote, ended := c.localSideLocked()
	if !ended || remote == nil || c.cut {
		return false
	}

	silence, _ := c.lastWrite(now)
	if c.requests != nil {
		silence = c.requests.ex.SilentFor()
	}

	return silence >= minSilence && closedByApp(local, c.inbound, readingPorts) && !c.deliveringLocked(remote)
}

// localSideLocked returns the sides of a TCP session or an upgraded HTTP connection that lead to the local application and away from it.
// ended reports whether the application has stopped sending, and all of its data has been read. Other HTTP requests end by themselves
// when their application exits. c.mu must be held.
func (c *connection) localSideLocked() (local, remote net.Conn, ended bool) {
	isClient := c.app != nil && c.ingress == nil

	switch {
	case isClient && c.usage.Open.Load():
		return c.app, c.sides[1], c.usage.ClientEnded.Load()
	case isClient && c.requests != nil && c.requests.ex.Upgrade != "":
		return c.app, dedicatedSocket(c.requests), atEOF(c.app)
	case c.fromMeshLocked() && !c.inbound.Egress && c.usage.Open.Load():
		return c.sides[1], c.sides[0], c.usage.ServerEnded.Load()
	default:
		return nil, nil, false
	}
}

// atEOF reports whether the next read of a socket would return EOF.
func atEOF(socket net.Conn) (eof bool) {
	sock.Control(socket, func(fd uintptr) {
		n, err := sock.Look(fd, make([]byte, 1))
		eof = n == 0 && err == nil
	})

	return eof
}

// dedicatedSocket returns the connection that a request has to itself, or nil.
func dedicatedSocket(r *request) (socket net.Conn) {
	r.mu.Lock()
	defer r.mu.Unlock()

	if call, ok := r.awaited.(l7.SocketOwner); ok {
		call.WithSocket(func(nc net.Conn) { socket = nc })
	}

	return socket
}

// closedByApp reports whether an application that has stopped sending has also stopped reading. Only its port is compared, because
// capture changes the addresses. in is nil if the application is the client.
func closedByApp(local net.Conn, in *inboundRoute, readingPorts map[uint16]bool) bool {
	address, isTCP := local.RemoteAddr().(*net.TCPAddr)

	switch {
	case !isTCP:
		return sock.Poll(local).HungUp
	case in != nil && in.app.Callers != nil: // the proxy may have dialed a selector instead of the port
		return !readingPorts[in.app.Callers.Address.Port()]
	default:
		return !readingPorts[address.AddrPort().Port()]
	}
}

// deliveringLocked reports whether data is still on its way to the remote side. c.mu must be held.
func (c *connection) deliveringLocked(remote net.Conn) bool {
	flushing := false
	if c.stream != nil {
		channel, ok := c.stream.Conn().(*multiplex.Channel)
		flushing = ok && channel.Flushing()
		remote = c.stream.Auth().TLS // a channel has no socket of its own
	}

	socket, ok := sock.Bare(remote).(ackSocket)

	return ok && delivering(socket, flushing)
}

// An ackSocket is a TCP socket that knows what the remote host has acknowledged.
type ackSocket interface{ AckState() sock.AckState }

// delivering reports whether a socket, or a link that is flushing into it, has data for a remote host that responds.
// The link is checked first, because data moves from its queue to the socket.
func delivering(socket ackSocket, flushing bool) bool {
	state := socket.AckState()

	return (flushing || state.Queued) && state.Responsive()
}

// closeAfterExit closes a connection for which finishedByExit returned true. A TCP session ends normally, so its remote side can still
// read everything.
func (c *connection) closeAfterExit(ctx context.Context) {
	c.mu.Lock()
	_, remote, _ := c.localSideLocked()
	c.mu.Unlock()

	switch {
	case remote == nil: // it has just ended
	case c.usage.Open.Load():
		c.usage.Abandoned.Store(true)
		_ = remote.SetReadDeadline(time.Now()) // it fails if the session has just ended
	default:
		c.abort(ctx, ReasonClientGone)
	}
}

// awaitDelivery waits until callers have received the responses that are still in the kernel's buffers, or until ctx is done. The
// machine may power off as soon as the proxy exits.
func (w *exitWatcher) awaitDelivery(ctx context.Context, listeners []proxy.Listener) {
	var meshPorts []string
	for _, l := range listeners {
		if _, port, err := net.SplitHostPort(l.Address); err == nil && l.Kind == proxy.ListenMesh {
			meshPorts = append(meshPorts, port)
		}
	}

	for w.conns.deliveringResponses(meshPorts) {
		select {
		case <-ctx.Done():
			return
		case <-time.After(w.interval):
		}
	}
}

// deliveringResponses reports whether a link that has no session or request left still has data for its caller.
func (t *connTable) deliveringResponses(meshPorts []string) bool {
	if slices.ContainsFunc(t.idleLinks.All(), func(l *inboundLink) bool { return l.socket.Delivering() }) {
		return true
	}

	closing, _ := sock.ClosingSockets() // without the list, there is nothing to wait for

	return slices.ContainsFunc(closing, func(socket sock.ClosingSocket) bool {
		return socket.Delivering && slices.Contains(meshPorts, strconv.Itoa(int(socket.LocalPort)))
	})
}
