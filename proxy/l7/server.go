package l7

import (
	"context"
	"errors"
	"io"
	"net"
	"os"
	"sync"
	"sync/atomic"

	"github.com/meshd/meshd/ca/spiffe"
	"github.com/meshd/meshd/proxy/http1"
	"github.com/meshd/meshd/proxy/sock"
)

// Server serves the HTTP/1 connections of one listener. It is safe for concurrent use.
type Server struct {
	cfg      ServerConfig
	requests sync.Pool // of *serverRequest
}

// NewServer returns a Server. It panics if cfg.Handler is nil.
func NewServer(cfg ServerConfig) *Server {
	if cfg.Handler == nil {
		panic("l7: NewServer without a Handler")
	}
	return &Server{cfg: cfg.WithDefaults()}
}

// ServerConn is a client's connection over HTTP/1.
type ServerConn struct {
	conn      *sock.DeadlineConn
	srv       *Server
	info      ConnInfo
	xfcc      []byte
	yielder   yielder
	request   *serverRequest // nil while idle
	owns      atomic.Bool    // pools is not empty
	hasDialed atomic.Bool    // one of its requests has needed a new upstream connection
	retiring  atomic.Bool    // the next response is the last

	mu       sync.Mutex
	idle     bool
	draining bool // in addition to retiring, an idle connection closes immediately
	aborted  Reason
	response Response // the current exchange's response
	pools    []*Pool  // pools that may hold a private connection for this one
}

// NewConn returns a connection to Serve. It does no I/O.
func (s *Server) NewConn(nc net.Conn, info ConnInfo) *ServerConn {
	c := &ServerConn{conn: sock.NewDeadlineConn(nc), srv: s, info: info}
	if info.ForwardedClientCert != "" {
		c.xfcc = []byte(info.ForwardedClientCert)
	}
	return c
}

// Serve serves requests sequentially until the connection ends, or until Drain or Abort is called. It aborts if ctx is
// done. It blocks, closes the connection, and returns nil for a graceful close or an *Error otherwise.
func (c *ServerConn) Serve(ctx context.Context) error {
	stop := context.AfterFunc(ctx, func() { c.Abort(Draining) })
	defer stop()
	defer c.conn.Close()
	defer c.dropRequest()
	defer c.closePrivate()
	for {
		err := c.waitRequest()
		if err == nil {
			err = c.request.readHead()
		}
		switch {
		case errors.Is(err, io.EOF):
			return nil
		case err != nil:
			return c.failure(err)
		}
		again, failed := c.request.serve()
		if failed != nil {
			c.conn.Abort()
			return c.failure(failed)
		}
		if !again {
			c.request.linger()
			return nil
		}
	}
}

// failure wraps err with Abort's reason, if Abort was called.
func (c *ServerConn) failure(err error) error {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.aborted != None {
		return &Error{Reason: c.aborted, Err: err}
	}
	return AsError(err)
}

// Drain closes the connection gracefully: immediately if it is idle, and otherwise after the current
// response, which announces the close. It may be called from any goroutine.
func (c *ServerConn) Drain() {
	c.Retire()
	c.mu.Lock()
	defer c.mu.Unlock()
	c.draining = true
	if c.idle {
		c.conn.Interrupt()
	}
}

// Retire closes the connection after the current or next response, which announces the close. Unlike Drain,
// it can't lose a request that is in transit. It may be called from any goroutine.
func (c *ServerConn) Retire() { c.retiring.Store(true) }

// closing reports whether the next response must announce that the connection will close.
func (c *ServerConn) closing() bool { return c.retiring.Load() }

// Abort resets the connection, and cancels the request to the upstream. It may be called
// from any goroutine, and does not block.
func (c *ServerConn) Abort(r Reason) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.aborted == None {
		c.aborted = r
	}
	if c.response != nil {
		c.response.Cancel(r)
	}
	c.conn.Abort()
}

// setResponse tells Abort what to cancel. It reports false after an Abort.
func (c *ServerConn) setResponse(resp Response) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.response = resp
	return c.aborted == None
}

// waitRequest blocks until c.request's buffer has unread bytes. Until then, the
// connection holds no memory for a request. io.EOF means a graceful close.
func (c *ServerConn) waitRequest() error {
	if r := c.request; r != nil {
		if rest := r.body.buf.Unread(); len(rest) > 0 && string(rest) != http1.LineEnd {
			r.body.buf.Compact(0)
			r.begin()
			return nil
		}
	}
	by := c.idleDeadline()
	c.dropRequest()
	if !c.setIdle(true) {
		return io.EOF
	}
	n, err := c.readFirst(by)
	for err == nil && string(c.request.body.buf.B[:n]) == http1.LineEnd { // a stray CRLF after the previous body
		c.dropRequest()
		n, err = c.readFirst(by)
	}
	c.setIdle(false)
	switch {
	case errors.Is(err, sock.ErrInterrupted), errors.Is(err, os.ErrDeadlineExceeded):
		return io.EOF
	case err != nil:
		return err
	}
	c.conn.Resume() // Drain may have raced with the read; still serve this request
	c.request.body.buf.W = n
	c.request.begin()
	return nil
}

// idleDeadline returns when to stop waiting for the next request, or 0 for never. It reads the clock only for the first request.
func (c *ServerConn) idleDeadline() int64 {
	r, timeout := c.request, int64(c.srv.cfg.IdleTimeout)
	switch {
	case timeout <= 0:
		return 0
	case r == nil:
		return sock.Nanotime() + timeout
	default: // the rest of the body may have been drained after the exchange ended
		return max(r.began+int64(r.ex.Record.Duration), r.ex.progress.Load()) + timeout
	}
}

// setIdle updates c.idle, and returns false if the connection must not wait for another request.
func (c *ServerConn) setIdle(idle bool) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.idle = idle && !c.draining
	return !c.draining
}

// readFirst reads the first bytes of a request into the buffer of a new c.request.
func (c *ServerConn) readFirst(by int64) (int, error) {
	if !c.yielder.yield() {
		return c.conn.ReadPooled((*requestSource)(c), by)
	}
	before, known := c.conn.EmptyReads()
	n, err := c.conn.ReadPooled((*requestSource)(c), by)
	after, _ := c.conn.EmptyReads()
	c.yielder.found(known && after == before)
	return n, err
}

// requestSource gives a connection a request once there is something to read.
type requestSource ServerConn

// GetBuffer implements [sock.BufferSource].
func (s *requestSource) GetBuffer() []byte {
	r, ok := s.srv.requests.Get().(*serverRequest)
	if !ok {
		r = &serverRequest{}
		r.body.check = r.body.checkStall
	}
	r.conn, s.request = (*ServerConn)(s), r
	r.body.buf = buffers.Get()
	return r.body.buf.B
}

// PutBuffer implements [sock.BufferSource]. The request is still unused, so it needs no reset.
func (s *requestSource) PutBuffer() {
	r := s.request
	r.body.release()
	r.conn, s.request = nil, nil
	s.srv.requests.Put(r)
}

// dropRequest makes the connection idle: it keeps nothing of its last request.
func (c *ServerConn) dropRequest() {
	if r := c.request; r != nil {
		c.request = nil
		r.reset()
		c.srv.requests.Put(r)
	}
}

// Gone reports without blocking whether the client has closed or reset the connection.
// While the request body is being read, that read detects it instead.
func (c *ServerConn) Gone() bool {
	return c.request != nil && c.request.body.eof.Load() && c.conn.PeerClosed()
}

// ForwardedClientCert returns the x-forwarded-client-cert value that tells an
// application who called it, in Envoy's grammar: By is the called service, URI the
// caller.
func ForwardedClientCert(own, peer spiffe.ID) string {
	return "By=" + own.String() + ";URI=" + peer.String()
}
