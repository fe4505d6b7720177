package link

import (
	"sync/atomic"
	"time"

	"github.com/meshd/meshd/proxy/internal/dormancy"
	"github.com/meshd/meshd/proxy/internal/liveness"
	"github.com/meshd/meshd/proxy/sock"
)

// Conn is the TCP connection underneath a dialed link, or a connection to an external host. The exported fields are read-only.
type Conn struct {
	*sock.Conn
	Liveness   *liveness.Link
	Auth       *Auth     // nil for an external host
	Endpoint   *Endpoint // nil for an external host
	ViaGateway bool      // the TCP connection ends at a mesh gateway
	Datagrams  bool      // it is a UDP link

	registry    *Registry
	entry       dormancy.Entry[*Conn]
	forSessions bool          // it was dialed for a TCP session
	ticketUse   ticketUse     // what its handshake does about tickets
	counted     bool          // in Endpoint.requestLinks
	handshake   time.Duration // how long the TLS handshake took, which is at least a round trip
	idle        atomic.Bool
}

// Pooled reports whether the connection is a kept link between two sessions.
func (d *Conn) Pooled() bool { return d.idle.Load() }

// InSession reports whether the link carries one TCP session, and therefore gets no new work.
func (d *Conn) InSession() bool { return d.forSessions && !d.Auth.Multiplexed && !d.Pooled() }

// Sleep leaves an idle link out of Registry.Due until the given time, a write, or its return to the pool. inSession is the result of
// InSession on which that time was based.
func (d *Conn) Sleep(now, until time.Time, inSession bool) {
	d.registry.Sleep(&d.entry, until, func() bool {
		return d.Liveness.SkippableFor(now) > 0 && d.InSession() == inSession
	})
}

// Wake undoes Sleep.
func (d *Conn) Wake() { d.entry.Wake() }

// ReportsReady implements l7.ReadyReporter. It is part of the link protocol, which Envoy doesn't negotiate.
func (d *Conn) ReportsReady() bool { return d.Auth.Renewable() }

// AnnounceCut is like Auth.AnnounceCut.
func (d *Conn) AnnounceCut(reason string) { d.Auth.AnnounceCut(reason) }

// Cut resets the connection, with a reason for the requests that fail as a result.
func (d *Conn) Cut(reason string) {
	d.AnnounceCut(reason)
	sock.Reset(d)
}

// Close closes the connection, and removes it from its registry.
func (d *Conn) Close() error {
	if d.registry.Remove(&d.entry) && d.counted {
		d.Endpoint.requestLinks.Add(-1)
	}

	d.Liveness.Close()

	return d.Conn.Close()
}

// reusable reports whether a link may get another stream.
func (d *Conn) reusable() bool {
	return !d.Suspect() && d.Auth.Reusable(time.Now(), d.Auth.manager.Plan.Trust(), MaxAge)
}

// Suspect reports whether the connection must get no new work. The pools call it through sock.Suspect.
func (d *Conn) Suspect() bool { return d.Liveness.Suspect() }

// Write implements net.Conn.
func (d *Conn) Write(p []byte) (int, error) {
	d.Liveness.Sending()
	d.Wake()
	return d.Conn.Write(p)
}

// Writev is like sock.Conn.Writev.
func (d *Conn) Writev(p, q, r []byte) (int64, error) {
	d.Liveness.Sending()
	d.Wake()
	return d.Conn.Writev(p, q, r)
}

// Read implements net.Conn.
func (d *Conn) Read(p []byte) (int, error) {
	return d.noteRead(d.Conn.Read(p))
}

// ReadPooled is like sock.Conn.ReadPooled.
func (d *Conn) ReadPooled(b sock.BufferSource) (int, error) {
	return d.noteRead(d.Conn.ReadPooled(b))
}

// RoundTrip is like sock.Conn.RoundTrip.
func (d *Conn) RoundTrip(r sock.Requester) (int, error) {
	return d.noteRead(d.Conn.RoundTrip(r))
}

func (d *Conn) noteRead(n int, err error) (int, error) {
	if n > 0 {
		d.Liveness.Received()
	}

	return n, err
}

// Registry is a set of open connections.
type Registry = dormancy.Table[*Conn]

// NewExternal registers a connection to an external host, so that the liveness rule applies to it.
func NewExternal(r *Registry, socket *sock.Conn, monitor *liveness.Monitor) *Conn {
	path := liveness.Path{Destination: socket.RemoteAddr().String()}
	d := &Conn{Conn: socket, Liveness: monitor.WatchDialed(socket, path), registry: r}
	r.Add(&d.entry, d)

	return d
}
