package dataplane

import (
	"cmp"
	"errors"
	"io"
	"sync"
	"sync/atomic"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/meshd/meshd/proxy/internal/link"
	"github.com/meshd/meshd/proxy/meshlink"
	"github.com/meshd/meshd/proxy/multiplex"
	"github.com/meshd/meshd/proxy/sock"
	"github.com/meshd/meshd/proxy/tlsrecord"
)

const (
	// pumpSize is the copy size for one direction of a TCP session: four TLS records. It doubles after a read of at least half that size.
	pumpSize = 64 << 10
	// bulkSize is the minimum read that switches to splicing through a pipe, if neither side uses TLS. Smaller reads are cheaper to copy.
	bulkSize = 16 << 10
)

// finalWriteTimeout is how long one side may take to accept the data that the other sent before it failed.
const finalWriteTimeout = time.Second

// The buffers have one byte more, as the record layer also decrypts the type of the last record into them.
var (
	pumpBuffers      = sock.BufferPool{Size: pumpSize + 1}
	smallPumpBuffers = sock.BufferPool{Size: pumpSize/8 + 1}
	largePumpBuffers = sock.BufferPool{Size: 2*pumpSize + 1}
)

// pump copies one direction of a TCP session. It holds no buffer while idle.
type pump struct {
	conn     *connection
	pipes    *sock.Pipes
	src, dst sock.Duplex
	bytes    prometheus.Counter
	up       bool // from the client
	busy     bool // the last read was large
	buf      *sock.Buffer
	back     *pump // the opposite direction
	leftover leftover
	// first, if not nil, receives the result of the first read and reports whether to forward it.
	first func(n int, err error) bool
	// wasReset is set if a write to src failed with a reset. The kernel reports a reset only once, so a later read sees a plain EOF.
	wasReset atomic.Bool
}

var (
	// errNotNeeded means that first reported false.
	errNotNeeded = errors.New("this direction of the connection is no longer needed")
	// errWriteFailed is wrapped if a pump can't write.
	errWriteFailed = errors.New("the remote side stopped accepting data")
)

func wrapWriteError(err error) error {
	if err == nil {
		return nil
	}
	return errors.Join(errWriteFailed, err)
}

// ended reports whether an error is the orderly end of a direction.
func ended(err error) bool { return errors.Is(err, io.EOF) && !errors.Is(err, io.ErrUnexpectedEOF) }

// GetBuffer implements sock.BufferSource.
func (p *pump) GetBuffer() []byte {
	pool := &pumpBuffers
	if _, filtered := p.src.(*filteredStream); p.busy && !filtered { // a filter keeps the buffer while it waits
		pool = &largePumpBuffers
	}
	if p.conn.permit.savesMemory() {
		pool = &smallPumpBuffers
	}
	p.buf = pool.Get()
	switch p.dst.(type) {
	case *meshlink.Session, *tlsrecord.Conn, *multiplex.Channel:
		return p.buf.B[:pool.Size-1] // one byte more would be a record and a system call of its own
	default:
		return p.buf.B
	}
}

// PutBuffer implements sock.BufferSource.
func (p *pump) PutBuffer() {
	p.buf.Release()
	p.buf = nil
}

// run copies until src reaches EOF, half-closes dst, and returns nil. Otherwise it returns the error that stopped it.
func (p *pump) run() error {
	for {
		n, err := p.read()
		if first := p.first; first != nil {
			p.first = nil
			if !first(n, err) {
				if n > 0 {
					p.PutBuffer()
				}
				return errNotNeeded
			}
		}
		if n > 0 {
			p.busy = n >= pumpSize/2
			failed := p.write(p.buf.B[:n])
			p.PutBuffer()
			if failed != nil {
				return wrapWriteError(failed)
			}
		}
		if n >= bulkSize && err == nil {
			err = p.bulk()
		}
		switch {
		case err == nil:
		case ended(err) && p.closedCleanly():
			return wrapWriteError(p.forwardEnd())
		default:
			return err
		}
	}
}

// forwardEnd half-closes dst, and records that for connection.closeIfAbandoned.
func (p *pump) forwardEnd() error {
	if p.up {
		defer p.conn.usage.clientEnded.Store(true)
	} else {
		p.conn.usage.serverEnded.Store(true)
	}

	return p.dst.CloseWrite()
}

// bulk splices data without copying, if both sides are plain sockets, until reads become small.
func (p *pump) bulk() error {
	src, dst := plainSocket(p.src), plainSocket(p.dst)
	if src == nil || dst == nil {
		return nil
	}
	readErr, writeErr := p.pipes.Move(dst, src, func(n int) bool {
		p.count(int64(n))
		return n >= bulkSize
	})
	return cmp.Or(readErr, wrapWriteError(writeErr))
}

// plainSocket returns the socket of a side, or nil if it is wrapped, for example by TLS or a filter.
func plainSocket(side sock.Duplex) *sock.Conn {
	if d, ok := side.(*link.Conn); ok {
		return d.Conn
	}
	socket, _ := side.(*sock.Conn)
	return socket
}

// closedCleanly reports whether the EOF read from src was a deliberate close rather than a masked reset.
func (p *pump) closedCleanly() bool {
	if !p.wasReset.Load() {
		return true
	}
	session, secured := p.src.(interface{ NeedsCloseNotify() bool })
	return secured && session.NeedsCloseNotify()
}

func (p *pump) count(n int64) {
	c := p.conn
	age, history := time.Since(c.started), c.telemetry.flows.trafficOf(c)
	p.bytes.Add(float64(n))
	c.bulk.Note(n)
	if p.up {
		c.usage.clientWrote(age, n)
		c.zone.Add(n, 0)
		history.Sent(n)
		return
	}
	c.zone.Add(0, n)
	if took, isResponse := c.usage.serverWrote(age, n); isResponse {
		c.edge.ResponseTimes.Observe(took)
		history.Response(took)
	}
	history.Received(n)
}

// splicer starts TCP sessions, and owns the pipes that they share for zero-copy transfers.
type splicer struct {
	pipes sock.Pipes
	tasks *sync.WaitGroup
}

// session proxies a TCP connection until both directions have closed, each independently. If either fails, both sides are reset so
// that neither mistakes truncated data for a complete stream.
type session struct {
	splicer        *splicer
	conn           *connection
	client, server sock.Duplex
	up, down       pump
	broken         atomic.Bool
}

func (sp *splicer) newSession(c *connection, client sock.Duplex) *session {
	return &session{splicer: sp, conn: c, client: client}
}

// open sets the far side.
func (s *session) open(server sock.Duplex) {
	s.server = server
	s.up = pump{conn: s.conn, pipes: &s.splicer.pipes, src: s.client, dst: server, bytes: s.conn.edge.BytesSent, up: true}
	s.down = pump{conn: s.conn, pipes: &s.splicer.pipes, src: server, dst: s.client, bytes: s.conn.edge.BytesReceived}
	s.up.back, s.down.back = &s.down, &s.up
}

// begin records that the session has started forwarding.
func (s *session) begin() {
	c := s.conn
	c.mu.Lock()
	c.spliced = true
	c.mu.Unlock()
	c.touch(time.Now())
	c.usage.open.Store(true)
	c.telemetry.sessionOpened(c)
}

// finish runs one direction until it ends.
func (s *session) finish(p *pump) {
	switch err := p.run(); {
	case err == nil, errors.Is(err, errNotNeeded):
	case errors.Is(err, errWriteFailed):
		// A server that closes during an upload has often sent an error first. Let the other direction deliver it.
		p.noteWriteError(err)
		s.broken.Store(true)
		by := time.Now().Add(finalWriteTimeout)
		_, _ = p.back.src.SetReadDeadline(by), p.back.dst.SetWriteDeadline(by) // they fail if it is closed
	default:
		s.broken.Store(true)
		s.abort()
	}
}

func (s *session) abort() {
	sock.Reset(s.client)
	sock.Reset(s.server)
	if stop := s.conn.stopFilters; stop != nil { // one may hold up the other direction
		stop()
	}
}

// end waits for the other direction, and closes both sides.
func (s *session) end(other <-chan struct{}) {
	<-other
	if s.broken.Load() {
		s.conn.pollLink() // in a half-closed session, no pump has read the frame that explains a reset
		s.abort()
	}
	_ = s.client.Close()
	_ = s.server.Close()
	s.conn.mu.Lock()
	reason := s.conn.reason
	s.conn.mu.Unlock()
	if reason == "" && s.broken.Load() {
		reason = ReasonReset
	}
	u := &s.conn.usage
	u.open.Store(false)
	s.conn.telemetry.sessionEnded(s.conn, u.sent.Load(), u.received.Load(), reason)
}

// splice proxies a TCP session until it ends.
func (sp *splicer) splice(c *connection, client, server sock.Duplex) {
	s := sp.newSession(c, client)
	s.open(server)
	s.run()
}

// run proxies an open session until it ends.
func (s *session) run() {
	s.begin()
	done := make(chan struct{})
	s.splicer.tasks.Go(func() {
		defer close(done)
		s.finish(&s.up)
	})
	s.finish(&s.down)
	s.end(done)
}
