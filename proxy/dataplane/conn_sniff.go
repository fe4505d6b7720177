package dataplane

import (
	"context"
	"errors"
	"os"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"github.com/meshd/meshd/ca/spiffe"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/proxy/detect"
	"github.com/meshd/meshd/proxy/internal/delivery"
	"github.com/meshd/meshd/proxy/internal/splice"
	"github.com/meshd/meshd/proxy/sock"
)

const (
	// headStart is how long to wait for the client's first bytes on a port of unknown protocol before dialing the upstream. Most
	// clients that send first have done so by then, which avoids a wasted connection.
	headStart = 10 * time.Millisecond
	// sniffTimeout limits the wait for the rest of an HTTP-like prefix, for a silent client on a port where others used HTTP,
	// and for a client whose upstream is unreachable. The destination checks such a client's session; see sessionInspector.
	sniffTimeout = 2 * time.Second
	// probeInterval is how often a silent client on an HTTP port makes the proxy recheck the port's protocol.
	probeInterval = 10 * time.Second
)

// portProtocol is what the clients of a port were seen to speak.
type portProtocol uint32

const (
	portUnknown portProtocol = iota
	portHTTP                 // the client speaks first
	portOther                // the server may speak first, so the upstream is dialed immediately
)

// protocolHint remembers the protocol detected on a destination's port. It affects only when the upstream connection is opened, never
// how a connection is classified, so a port can change protocols.
type protocolHint struct {
	protocol atomic.Uint32
	probed   atomic.Int64 // when it was last checked if it still speaks HTTP, in unix nanoseconds
}

func (m *protocolHint) is() portProtocol { return portProtocol(m.protocol.Load()) }

func (m *protocolHint) learn(p portProtocol) {
	if m.is() != p {
		m.protocol.Store(uint32(p))
	}
}

// probe reports whether it is time to check again.
func (m *protocolHint) probe(now time.Time) bool {
	last := m.probed.Load()
	return now.UnixNano()-last > int64(probeInterval) && m.probed.CompareAndSwap(last, now.UnixNano())
}

// portKey names a port of a destination.
type portKey struct {
	service spiffe.ID
	port    string
}

// outcome is the result of protocol detection on a connection.
type outcome uint8

const (
	undecided   outcome = iota
	speaksHTTP          // the client speaks HTTP
	speaksOther         // the client speaks something else, or will not speak at all
	serverFirst         // the server spoke first, or both sides timed out
	isLeaving           // neither has spoken, and the process is stopping
)

// serverFirstLabel is the protocol of serverFirst in metrics and logs.
const serverFirstLabel = "server-first"

// sniffedConn is an application's connection during protocol detection. No bytes are consumed: the proxy peeks at them in the
// kernel's buffer.
type sniffedConn struct {
	plane  *Plane
	conn   *connection
	client *sock.Conn
	route  *upstreamRoute
	sort   func(detect.Protocol) outcome // classifies the client's first bytes
	peeker peeker
	began  time.Time // when the first bytes were seen
	capped bool      // an HTTP-like prefix wasn't completed in time

	mu      sync.Mutex
	outcome outcome
	settled chan struct{} // closed with the outcome

	// Upstream state. Read these fields only after ready is closed.
	session *splice.Session
	done    func()
	reason  Reason        // why the far side is not open
	ready   chan struct{} // closed once it is open, or can't be opened
	over    chan struct{} // closed once the upstream has no more data
}

// serveAuto serves a connection to a port without a declared protocol.
func (p *Plane) serveAuto(ctx context.Context, c *connection, nc *sock.Conn, route *upstreamRoute) {
	s := p.sniff(c, nc, route, func(found detect.Protocol) outcome {
		switch {
		case found.HTTP():
			return speaksHTTP
		case found != detect.Undecided:
			return speaksOther
		default:
			return undecided
		}
	})
	denied := route.cluster.Denied != ""
	wait := headStart
	switch known := route.memory.is(); {
	case known == portHTTP, denied && known == portUnknown: // an HTTP client can be told that it is denied
		wait = sniffTimeout
	case known == portOther && !denied:
		wait = 0
	default:
	}
	is := s.wait(wait)
	for !denied && is == undecided && route.memory.is() == portHTTP && !route.memory.probe(time.Now()) {
		is = s.wait(sniffTimeout)
	}
	switch {
	case is == speaksHTTP:
		s.serveHTTP(ctx)
	case is == isLeaving:
		_ = nc.Close()
	case denied:
		c.observeDenied(route, nil)
		p.telemetry.refuse(ctx, c, ReasonDenied)
		sock.Reset(nc)
	case is == speaksOther:
		s.learn(s.peeker.protocol.String())
		p.serveTCP(ctx, c, nc, route)
	default:
		s.race(ctx)
	}
}

// serveDeclared serves a connection to a port that is declared to be HTTP. The client chooses the version. Bytes that are not HTTP go to
// the server of the declared version, which refuses them.
func (p *Plane) serveDeclared(ctx context.Context, c *connection, nc *sock.Conn, route *upstreamRoute) {
	s := p.sniff(c, nc, route, anyHTTP)
	is := s.wait(p.limits.IdleTimeout)
	s.end()
	if is == isLeaving || is == undecided {
		_ = nc.Close()
		return
	}
	v := s.version()
	declared, spoken := route.cluster.Protocol, s.peeker.protocol
	if (spoken == detect.TLS || spoken == detect.Opaque) && (declared == catalog.ProtocolHTTP2 || declared == catalog.ProtocolGRPC) {
		v = v2 // RFC 9113 section 3.4: a wrong preface ends the connection, and is not answered over HTTP/1
	}
	p.serveUpstreamHTTP(ctx, c, nc, route, v)
}

// anyHTTP classifies any data as HTTP.
func anyHTTP(found detect.Protocol) outcome {
	if found == detect.Undecided {
		return undecided
	}
	return speaksHTTP
}

func (p *Plane) sniff(c *connection, nc *sock.Conn, route *upstreamRoute, sort func(detect.Protocol) outcome) *sniffedConn {
	s := &sniffedConn{plane: p, conn: c, client: nc, route: route, sort: sort, settled: make(chan struct{})}
	s.peeker.init(nc)
	c.mu.Lock()
	c.sniffed, c.spliced = s, true // the idle timeout applies from now on
	c.mu.Unlock()
	c.usage.Touch(time.Since(c.started))
	if p.shutdown.closeIdle.Load() {
		s.settle(isLeaving)
	}
	return s
}

// end notes that the protocol is known.
func (s *sniffedConn) end() {
	s.conn.mu.Lock()
	defer s.conn.mu.Unlock()
	s.conn.sniffed = nil
}

// version returns the version of HTTP that the client speaks.
func (s *sniffedConn) version() httpVersion {
	if s.peeker.protocol == detect.HTTP2 {
		return v2
	}
	return v1
}

// learn counts the connection's detected protocol, and remembers it for the port.
func (s *sniffedConn) learn(protocol string) {
	s.end()
	s.conn.protocol, s.conn.serverName = protocol, s.peeker.serverName
	s.plane.telemetry.metrics.Detected.WithLabelValues(protocol).Inc()
	switch {
	case s.outcome == speaksHTTP:
		s.route.memory.learn(portHTTP)
	case protocol == serverFirstLabel, s.peeker.protocol != detect.Undecided && !s.capped:
		s.route.memory.learn(portOther)
	default: // the connection showed nothing
	}
}

func (s *sniffedConn) serveHTTP(ctx context.Context) {
	s.learn(s.peeker.protocol.String())
	s.plane.serveUpstreamHTTP(ctx, s.conn, s.client, s.route, s.version())
}

// wait waits for the client's data and settles the outcome if it is conclusive. A negative limit means no limit. A client that has
// sent a possible HTTP prefix always gets time to finish it.
func (s *sniffedConn) wait(limit time.Duration) outcome {
	var by time.Time
	if limit >= 0 {
		by = time.Now().Add(limit)
	}
	for {
		_ = s.client.SetReadDeadline(by) // it fails for a closed connection, which the peeker finds, too
		if s.is() != undecided {
			break
		}
		err := s.peeker.wait()
		late := errors.Is(err, os.ErrDeadlineExceeded)
		switch is := s.sort(s.peeker.protocol); {
		case is != undecided:
			s.settle(is)
		case s.peeker.ended, err != nil && !late:
			s.settle(speaksOther) // the forwarding code will detect the broken connection
		case err == nil: // a part of what may be HTTP
			if s.began.IsZero() {
				s.began = time.Now()
			}
			by = s.began.Add(sniffTimeout)
			continue
		case late && !s.began.IsZero() && time.Since(s.began) >= sniffTimeout:
			s.capped = true
			s.settle(speaksOther)
		default:
		}
		break
	}
	is := s.is()
	_ = s.client.SetReadDeadline(time.Time{}) // after the outcome, as settle sets a deadline, too
	return is
}

func (s *sniffedConn) is() outcome {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.outcome
}

// settle sets the outcome unless it is already set, and returns the final value. It interrupts wait.
func (s *sniffedConn) settle(as outcome) outcome {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.outcome == undecided {
		s.outcome = as
		close(s.settled)
		_ = s.client.SetReadDeadline(time.Unix(1, 0))
	}
	return s.outcome
}

// settleLate is like settle, but first gives the client sniffTimeout to send something.
func (s *sniffedConn) settleLate(ctx context.Context, as outcome) outcome {
	select {
	case <-time.After(sniffTimeout):
	case <-s.settled:
	case <-ctx.Done():
	}
	return s.settle(as)
}

// race dials the upstream while the client is silent. Whichever side sends first determines the protocol.
func (s *sniffedConn) race(ctx context.Context) {
	dialing, cancel := context.WithCancel(ctx)
	defer s.conn.afterSession(cancel)
	s.ready, s.over = make(chan struct{}), make(chan struct{})
	s.plane.tasks.Go(func() {
		defer close(s.over)
		s.openServer(dialing)
	})
	is := s.wait(-1)
	if is == speaksHTTP || is == isLeaving {
		cancel()
		s.closeServer()
		if is == speaksHTTP {
			s.serveHTTP(ctx)
		} else {
			_ = s.client.Close()
		}
		return
	}
	<-s.ready
	if is == serverFirst && s.reason == "" {
		s.learn(serverFirstLabel)
	} else {
		s.learn(s.peeker.protocol.String())
	}
	if s.reason != "" {
		<-s.over
		s.fail(ctx)
		return
	}
	defer s.conn.afterSession(s.done)
	owner := sessionOwner{s.conn}
	owner.start(s.session)
	s.session.Up.Run()
	<-s.over

	session := s.session // a moved session must not keep s in memory
	owner.afterSession(func() { owner.end(session) })
}

// fail rejects a session whose upstream couldn't be opened. If its client was silent then, and has now sent its data and closed, the
// session starts over instead.
func (s *sniffedConn) fail(ctx context.Context) {
	if !s.conn.losesData.Load() && delivery.NewClient(delivery.Conn{Conn: s.client}).Settle(ctx) == delivery.OneWay {
		s.plane.serveTCP(ctx, s.conn, s.client, s.route)
		return
	}

	s.plane.telemetry.refuse(ctx, s.conn, s.reason)
	sock.Reset(s.client)
}

// closeServer gracefully closes the upstream connection after the client turns out to use HTTP.
func (s *sniffedConn) closeServer() {
	<-s.ready
	if s.session != nil {
		_ = s.session.Server().Close()
	}
	<-s.over
	if s.done != nil {
		s.done()
	}
	s.conn.hold(1, nil)
	s.conn.mu.Lock()
	s.conn.stream, s.conn.maxAge = nil, 0
	s.conn.mu.Unlock()
	s.conn.endpoint = ""
	s.conn.follow(s.route) // the session may have been for another service
}

// awaitRedial reports whether to dial again after a failure, and waits until then. On a port that has served HTTP, the dial was only
// a probe. The silent client is probably in a connection pool, and doesn't need the upstream yet.
func (s *sniffedConn) awaitRedial(ctx context.Context, failure Reason) bool {
	if failure != ReasonConnect || s.route.memory.is() != portHTTP {
		return false
	}

	select {
	case <-time.After(probeInterval):
		return true
	case <-s.settled:
		return false
	case <-ctx.Done():
		return false
	}
}

// openServer dials the upstream and forwards its data, unless the client sends HTTP first.
func (s *sniffedConn) openServer(ctx context.Context) {
	server, done, reason := s.plane.meshDialer.connect(ctx, s.conn, s.route)
	for reason != "" && s.awaitRedial(ctx, reason) {
		route := s.conn.routeOf(s.plane.plan.current())
		if route == nil || route.unauthorized || route.source != s.route.source || route.cluster.Name != s.route.cluster.Name {
			break
		}
		server, done, reason = s.plane.meshDialer.connect(ctx, s.conn, route)
	}
	if reason != "" {
		s.reason = reason
		close(s.ready)
		s.settleLate(ctx, serverFirst)
		return
	}
	s.conn.hold(1, server)
	s.session = splice.New(sessionOwner{s.conn}, &s.conn.usage, &s.plane.pipes, s.client, server)
	s.done = done
	s.session.Down.Inspect = func(data []byte, err error) splice.Verdict {
		var is outcome
		if len(data) > 0 || splice.Ended(err) {
			is = s.settle(serverFirst)
		} else { // It was cut, perhaps by a policy that wants HTTP. That says nothing about what the client will speak.
			is = s.settleLate(ctx, serverFirst)
		}
		if is == speaksHTTP || is == isLeaving {
			return splice.Stop
		}
		return splice.Accept
	}
	close(s.ready)
	s.session.Down.Run()
}

// peekBuffers holds the buffers for peeking at a client's first bytes. A waiting connection doesn't hold one.
var peekBuffers = sync.Pool{New: func() any { return new([detect.Most]byte) }}

// peeker inspects the first bytes of a connection without consuming them (MSG_PEEK).
type peeker struct {
	raw  syscall.RawConn
	peek func(fd uintptr) bool

	seen       int // bytes available at the last peek
	ended      bool
	err        error
	protocol   detect.Protocol
	serverName string // that a TLS client asks for
}

func (p *peeker) init(nc *sock.Conn) {
	p.raw, p.err = nc.SyscallConn()
	p.peek = p.look
}

// wait blocks until more bytes are available than at the last peek, or until the stream ends. It returns deadline and connection errors.
func (p *peeker) wait() error {
	if p.err != nil {
		return p.err
	}
	if err := p.raw.Read(p.peek); err != nil {
		return err
	}
	return p.err
}

// look peeks at the socket. It returns false if there is nothing new.
func (p *peeker) look(fd uintptr) bool {
	buf, _ := peekBuffers.Get().(*[detect.Most]byte)
	defer peekBuffers.Put(buf)
	n, err := sock.Look(fd, buf[:])
	switch {
	case errors.Is(err, syscall.EAGAIN):
		return false
	case err != nil:
		p.err = err
		return true
	case n <= p.seen:
		p.ended = n == 0 || sock.ClosedByPeer(fd)
		return p.ended
	}
	p.seen = n
	if p.protocol = detect.Of(buf[:n]); p.protocol == detect.TLS {
		if name, ok := detect.ServerName(buf[:n]); ok {
			p.serverName = string(name)
		}
	}
	return true
}
