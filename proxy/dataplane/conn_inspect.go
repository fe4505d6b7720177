package dataplane

import (
	"bytes"
	"context"
	"io"
	"sync"
	"time"

	"github.com/meshd/meshd/proxy/detect"
	"github.com/meshd/meshd/proxy/internal/splice"
	"github.com/meshd/meshd/proxy/sock"
)

// sessionInspector keeps HTTP from reaching the application of an auto port inside a TCP session, where the client could forge the
// identity headers. It delays nothing: data is forwarded until it completes a request line. The application's connection is then
// dropped, and the proxy serves the session as HTTP from its first byte.
type sessionInspector struct {
	conn      *connection
	app       sock.Duplex
	mayReplay bool // false if filters have read the client's data

	mu          sync.Mutex
	detector    detect.Session
	forwarded   bool // the application has received data
	serverEnded bool
	takenOver   bool
}

// runInspected is sessionOwner.run for an inbound session to an auto port, or from Traefik.
func (p *Plane) runInspected(ctx context.Context, c *connection, in *inboundRoute, s *splice.Session, mayReplay bool) {
	inspector := &sessionInspector{conn: c, app: s.Server(), mayReplay: mayReplay}
	s.Up.Inspect = func(data []byte, _ error) splice.Verdict { return inspector.fromClient(ctx, data) }
	s.Down.Inspect = inspector.fromServer

	owner := sessionOwner{c}
	owner.start(s)
	s.Run(&p.tasks)

	c.afterSession(func() {
		if !inspector.takenOver {
			owner.end(s)
			return
		}

		owner.recordEnd(false)
		p.serveDetected(ctx, c, in, &inspector.detector)
	})
}

func (i *sessionInspector) fromClient(ctx context.Context, data []byte) splice.Verdict {
	i.mu.Lock()
	defer i.mu.Unlock()

	switch found := i.detector.FromClient(data); {
	case found == detect.Undecided:
		i.forwarded = i.forwarded || len(data) > 0
		return splice.Continue
	case !found.HTTP():
		return splice.Accept
	case !i.mayReplay || i.serverEnded || i.detector.Opening() == nil:
		i.conn.abort(ctx, ReasonProtocol)
		return splice.Stop
	}

	// Closing the connection also ends the other pump's read.
	i.takenOver = true
	if i.forwarded {
		sock.Reset(i.app) // some servers would process a partial request line that ends cleanly
	} else {
		_ = i.app.Close()
	}

	return splice.Stop
}

func (i *sessionInspector) fromServer(data []byte, _ error) splice.Verdict {
	i.mu.Lock()
	defer i.mu.Unlock()

	switch {
	case i.takenOver:
		return splice.Stop
	case len(data) == 0:
		i.serverEnded = true
	case !i.detector.FromServer(data):
		return splice.Discard
	}

	return splice.Accept
}

// serveDetected serves a session that has turned out to be HTTP until it ends. Both of its pumps must have stopped.
func (p *Plane) serveDetected(ctx context.Context, c *connection, in *inboundRoute, found *detect.Session) {
	c.mu.Lock()
	c.tunneled, c.detected, c.isHTTP, c.spliced = true, true, true, false
	c.sides[1], c.maxAge = nil, in.httpMaxAge()
	c.mu.Unlock()
	c.wake()

	conn := c.stream.Conn()
	_ = conn.SetDeadline(time.Time{}) // the pumps may have left one; the HTTP server finds out if the connection is broken

	v := v1
	if found.Protocol() == detect.HTTP2 {
		v = v2
	}

	client := &replayedConn{Conn: conn, from: io.MultiReader(bytes.NewReader(found.Opening()), conn)}
	p.serveHTTP(ctx, c, v, client, c.inboundInfo(in))
}
