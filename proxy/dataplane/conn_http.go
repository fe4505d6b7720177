package dataplane

import (
	"context"
	"log/slog"
	"net"
	"sync"
	"time"

	"github.com/meshd/meshd/proxy/flow"
	"github.com/meshd/meshd/proxy/l7"
)

// httpState is the part of a connection that serves HTTP requests.
type httpState struct {
	recent     recentCall    // for tracing
	caller     callerAddress // of HTTP from the mesh; made for the first request
	callerOnce sync.Once     // a request with admission checks reaches this on its own goroutine
	tunneled   bool          // inbound: a TCP session that is served as HTTP; set before http
	detected   bool          // tunneled by a sessionInspector, after it started as TCP

	// reviewState.mu guards the remaining fields.
	shared      bool // HTTP/2: many requests run at a time, and each can be cut alone
	http        httpConn
	requests    *request  // the requests in progress; their heads may be read while mu is held
	inFlight    int       // the length of requests
	lastRequest time.Time // when the latest request started
	retirement  int       // the steps left in closing a reclaimed HTTP/1 link
}

func (c *connection) addRequestLocked(r *request, start time.Time) {
	c.wake()
	if r.after = c.requests; r.after != nil {
		r.after.before = r
	}
	c.requests = r
	c.inFlight++
	r.concurrent, c.lastRequest = c.inFlight, start
}

func (c *connection) removeRequestLocked(r *request) {
	c.wake()
	if r.before != nil {
		r.before.after = r.after
	} else {
		c.requests = r.after
	}
	if r.after != nil {
		r.after.before = r.before
	}
	r.before, r.after = nil, nil
	c.inFlight--
}

// httpConn is a connection of any version of HTTP.
type httpConn interface {
	Serve(ctx context.Context) error
	Drain()
	Abort(r l7.Reason)
}

// abortReason translates a reason for HTTP.
func abortReason(r Reason) l7.Reason {
	switch r {
	case ReasonDraining, ReasonDrained:
		return l7.Draining
	case ReasonOverload:
		return l7.Overload
	case ReasonLost, ReasonClientGone:
		return l7.ClientGone
	default:
		return l7.PolicyChanged
	}
}

// retire asks HTTP to end after the next request. TCP sessions end by themselves.
func (c *connection) retire() {
	c.mu.Lock()
	defer c.mu.Unlock()
	retire(c.http)
}

// retire implements connection.retire for the HTTP side, which may be nil. For HTTP/2, draining is equivalent: it notifies the
// client and still serves requests that were sent before the notice arrived.
func retire(conn httpConn) {
	switch conn := conn.(type) {
	case nil:
	case interface{ Retire() }:
		conn.Retire()
	default:
		conn.Drain()
	}
}

// drain asks HTTP to end after the requests in progress.
func (c *connection) drain() {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.drainLocked()
}

func (c *connection) drainLocked() {
	if c.sniffed != nil {
		c.sniffed.settle(isLeaving)
	}
	if c.http != nil && !c.drained {
		c.http.Drain()
	}
	c.drained = true
}

// serveHTTP serves a connection's requests until it ends.
func (p *Plane) serveHTTP(ctx context.Context, c *connection, v httpVersion, nc net.Conn, info l7.ConnInfo) {
	p.httpEnded(ctx, c, p.newHTTPConn(c, v, nc, info).Serve(ctx))
}

// goServeHTTP runs serveHTTP on a new goroutine and then calls done. The runtime shrinks an 8 KiB stack only if fewer than
// 1,248 bytes are in use. HTTP/1 needs nearly all of those while it waits for a request, so there can be no other frame below it.
func (p *Plane) goServeHTTP(ctx context.Context, c *connection, v httpVersion, nc net.Conn, info l7.ConnInfo, done func()) {
	conn := p.newHTTPConn(c, v, nc, info)
	ended := func(err error) {
		p.httpEnded(ctx, c, err)
		done()
	}
	go serveThen(ctx, conn, ended)
}

func serveThen(ctx context.Context, conn httpConn, ended func(error)) { ended(conn.Serve(ctx)) }

// newHTTPConn creates the HTTP side of a connection, and applies any abort or drain that happened earlier.
func (p *Plane) newHTTPConn(c *connection, v httpVersion, nc net.Conn, info l7.ConnInfo) httpConn {
	s := p.plan.current()
	servers := &s.outbound
	if c.direction == flow.Inbound {
		servers = &s.inbound
	}
	if c.tunneled {
		servers = &s.tunneled
	}
	if c.consul != nil || c.detected {
		servers = &s.direct
	}
	if c.ingress != nil {
		servers = &c.ingress.servers
	}
	var conn httpConn
	if v == v2 {
		conn = servers.http2.NewConn(nc, info)
	} else {
		conn = servers.http1.NewConn(nc, info)
	}
	c.mu.Lock()
	c.http, c.shared = conn, v == v2
	cut, drained, retired := c.cut, c.drained || p.shutdown.closeIdle.Load(), p.shutdown.draining.Load()
	c.mu.Unlock()
	if cut {
		conn.Abort(l7.PolicyChanged)
	}
	if retired {
		retire(conn)
	}
	if drained {
		conn.Drain()
	}
	return conn
}

func (p *Plane) httpEnded(ctx context.Context, c *connection, err error) {
	if c.ingress != nil {
		c.throttleFlooder(p.plan.current(), err)
	}
	if err != nil && p.log.Enabled(ctx, slog.LevelDebug) {
		p.log.LogAttrs(ctx, slog.LevelDebug, "HTTP connection failed", slog.String("source", c.source.String()),
			slog.Duration("age", time.Since(c.started)), slog.Any("error", err))
	}
}
