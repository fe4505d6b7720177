package dataplane

import (
	"cmp"
	"context"
	"net"
	"slices"
	"time"

	"github.com/meshd/meshd/proxy/http2"
	"github.com/meshd/meshd/proxy/internal/share"
	"github.com/meshd/meshd/proxy/l7"
	"github.com/meshd/meshd/proxy/sock"
)

// These estimates only have to rank users, and to size a round of cuts. The process's real usage decides whether anything is done.
const (
	connectionMemory = 24 << 10
	requestMemory    = 12 << 10
	// blockedMemory is the copy buffer and the TLS buffer behind a socket that accepts no more data.
	blockedMemory = 160 << 10
)

// cutTimeout is how long a canceled request may keep its memory before its connection is reset.
const cutTimeout = time.Second

// census attributes the proxy's memory to its users. It is taken only under memory pressure, so the data path keeps no accounts.
type census struct {
	usage   share.Usage
	total   int64
	leaving int64 // held by work that is already being closed; not in usage or total
	work    []work
}

// work is a TCP session or a request.
type work struct {
	conn    *connection
	request *request // nil for a session
	started time.Time
	bytes   int64
	backlog int64 // the part of bytes that is waiting for a slow reader
}

// add measures a connection, and reports whether it holds on to a request that was cut.
func (n *census) add(c *connection, now time.Time) (stuck bool) {
	if c.permit == nil || c.permit.refusal != nil { // the lobby bounds refused connections
		return false
	}

	c.mu.Lock()
	defer c.mu.Unlock()

	if c.cut || c.permit.yielded.Load() {
		n.leaving += connectionMemory
		return false
	}

	held := int64(connectionMemory)
	if c.usage.Open.Load() {
		backlog := socketBacklog(c.sides[0]) + socketBacklog(c.sides[1])
		held += backlog
		n.work = append(n.work, work{conn: c, started: c.started, bytes: held, backlog: backlog})
	}

	for r := c.requests; r != nil; r = r.after {
		cut := r.memoryCut.Load()
		if cut != nil {
			stuck = stuck || now.Sub(cut.at) >= cutTimeout
			continue
		}

		backlog := r.backlogLocked()
		held += requestMemory + backlog
		n.work = append(n.work, work{conn: c, request: r, started: r.ex.Record.Start, bytes: requestMemory + backlog, backlog: backlog})
	}

	n.usage[c.permit.user] += held
	n.total += held

	return stuck
}

func socketBacklog(nc net.Conn) int64 {
	state := sock.Poll(nc)
	if state.Full {
		return int64(state.Buffered) + blockedMemory
	}

	return int64(state.Buffered)
}

// backlogLocked returns the bytes that a request holds for slow readers, in both directions. conn.mu must be held.
func (r *request) backlogLocked() (backlog int64) {
	if stream, ok := r.ex.Client.(http2.Backlogger); ok {
		backlog = int64(stream.Backlog())
	} else {
		backlog = socketBacklog(r.conn.sides[0])
	}

	r.mu.Lock()
	defer r.mu.Unlock()

	switch call := r.awaited.(type) {
	case http2.Backlogger:
		backlog += int64(call.Backlog())
	case l7.SocketOwner:
		call.WithSocket(func(socket net.Conn) { backlog += socketBacklog(socket) })
	}

	return backlog
}

// cut ends the users' work until about wanted bytes are freed, and returns how much work it ended. The largest backlogs go first, and
// then the newest work. Work without a backlog is spared unless includeIdle is set.
func (n *census) cut(ctx context.Context, users *share.Set, wanted int64, includeIdle bool) (count int) {
	slices.SortFunc(n.work, func(a, b work) int {
		return cmp.Or(cmp.Compare(b.backlog, a.backlog), b.started.Compare(a.started))
	})

	for _, w := range n.work {
		if wanted <= 0 || w.backlog < requestMemory && !includeIdle {
			break
		}

		if !users.Has(w.conn.permit.user) {
			continue
		}

		refusal := w.conn.permit.report(share.Memory)
		if w.request == nil || !w.cutRequest(overloadError(refusal)) {
			w.conn.abort(ctx, ReasonOverload)
		}

		wanted -= w.bytes
		count++
	}

	return count
}

// memoryCut records that a request was ended to free memory.
type memoryCut struct {
	at  time.Time
	err *l7.Error
}

// cutRequest ends a request. It returns false if that takes resetting the connection.
func (w work) cutRequest(cause *l7.Error) bool {
	w.conn.mu.Lock()
	defer w.conn.mu.Unlock()

	r := w.conn.requests
	for r != nil && r != w.request {
		r = r.after
	}

	if r == nil || !r.ex.Record.Start.Equal(w.started) { // it has ended, and may have been reused
		return true
	}

	r.memoryCut.Store(&memoryCut{at: time.Now(), err: cause})

	if r.ex.Responded() {
		return http2.Shed(r.ex, cause)
	}

	r.Cancel(l7.Overload)

	return true
}

// explainCut replaces the error of a request that was canceled to free memory.
func (r *request) explainCut(err error) error {
	cut := r.memoryCut.Load()
	if cut == nil || pending(err) {
		return err
	}

	return cut.err
}
