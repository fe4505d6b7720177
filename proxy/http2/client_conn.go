package http2

import (
	"io"
	"maps"
	"net"
	"sync/atomic"
	"time"

	"github.com/meshd/meshd/proxy/hpack"
	"github.com/meshd/meshd/proxy/l7"
	"github.com/meshd/meshd/proxy/sock"
)

const (
	// appHeadTimeout is the time limit for an application's first SETTINGS, and for any header block. It outlasts a long pause.
	appHeadTimeout = 15 * time.Minute
	// defaultStreams is a pool's stream limit until the remote side announces its own. RFC 9113 section
	// 6.5.2 recommends at least 100. Streams above the actual limit are refused.
	defaultStreams = 100
)

// clientConn is one of a Pool's connections.
type clientConn struct {
	conn

	pool   *Pool
	worked atomic.Bool // a head has been received on it

	// Guarded by the pool's lock.
	active          int   // current number of exchanges
	most            int   // maximum number of exchanges
	idleSince       int64 // when the last exchange left
	hasSettings     bool  // the remote side's SETTINGS arrived
	connects        bool  // it accepts extended CONNECT
	retiring        bool  // it accepts no more exchanges
	spreads         bool  // it has been saturated; see pool_spread.go
	waitForSettings []*clientStream

	nextID uint32 // owned by the writer

	// Owned by the reader.
	lastHeard   int64 // when something was last received
	received    int64 // bytes received on the open streams as of the last tick
	openStreams []openStream
	pingedFor   uint32       // the newest stream when onTick last sent a PING
	wasSuspect  bool         // as of the last tick
	pinged      atomic.Int64 // when the outstanding PING was sent, or 0
}

// openStream is an entry in onTick's scratch list.
type openStream struct {
	x        *clientStream
	id       uint32
	received int64
}

func newClientConn(p *Pool, nc net.Conn) *clientConn {
	now := sock.Nanotime()
	uc := &clientConn{pool: p, nextID: 1, idleSince: now, lastHeard: now}
	uc.nc = sock.NewDeadlineConn(nc)
	if uc.callsProxy = p.cfg.PingAfter > 0; !uc.callsProxy {
		uc.nagle.detected = &p.usesNagle
	}
	uc.isClient, uc.lostReason, uc.malformedReason = true, l7.UpstreamReset, l7.UpstreamProtocol
	if !uc.callsProxy { // an outage must not end the streams to a proxy; see suspect
		uc.headTimeout = appHeadTimeout
	}
	uc.listLimits = hpack.Limits{ListSize: uint32(p.cfg.Limits.HeadBytes), Fields: p.cfg.Limits.Fields + 1} //nolint:gosec // a limit
	if p.cfg.HTTP1 {
		uc.listLimits = meshLimits(uc.listLimits)
	}
	uc.init(uc, p.cfg.HTTP2, p.cfg.Counters)
	return uc
}

// full reports whether the connection accepts no further exchange. The pool's lock must be held.
func (uc *clientConn) full() bool {
	uc.mu.Lock()
	defer uc.mu.Unlock()
	return uc.active >= uc.most || uc.closing || uc.writeFailed
}

// serve runs the connection until it closes.
func (uc *clientConn) serve() {
	err := uc.run()
	uc.pool.retire(uc)
	e := errUnprocessed
	if err != nil {
		e = &l7.Error{Reason: l7.UpstreamReset, Err: err}
	}
	// Streams may have been assigned to the connection after it ended.
	uc.mu.Lock()
	s := uc.firstReady
	uc.firstReady, uc.lastReady = nil, nil
	var late []*stream
	for ; s != nil; s = s.nextReady {
		late = append(late, s)
	}
	uc.mu.Unlock()
	for _, s := range late {
		uc.mu.Lock()
		s.ready = false
		detached := s.detached
		uc.mu.Unlock()
		if detached {
			s.owner.recycle()
		} else {
			s.owner.pullFailed(e)
			s.owner.written()
		}
	}
	uc.pool.mu.Lock()
	waiting := uc.waitForSettings
	uc.waitForSettings = nil
	uc.pool.mu.Unlock()
	for _, x := range waiting {
		x.mu.Lock()
		here := x.on == uc && x.onID == 0 && !x.isSent
		x.mu.Unlock()
		if here {
			x.pullFailed(e)
			x.written()
		}
	}
}

// newID returns the ID for x's stream. Only the writer may call it.
func (uc *clientConn) newID(x *clientStream) (uint32, error) {
	p := uc.pool
	p.mu.Lock()
	defer p.mu.Unlock()
	switch {
	case uc.retiring || uc.nextID > lastStream:
		uc.retiring = true
		return 0, errUnprocessed
	case (!uc.hasSettings || uc.active > uc.most) && uc.atStreamLimit():
		return 0, errUnprocessed
	case x.ex.Upgrade == "":
	case !uc.hasSettings:
		uc.waitForSettings = append(uc.waitForSettings, x)
		return 0, l7.ErrPending
	case !uc.connects:
		return 0, errNoConnect
	}
	return uc.nextID, nil
}

// atStreamLimit reports whether another stream would exceed the remote side's limit, which may have dropped since the stream was
// assigned. Once we have acknowledged the limit, exceeding it is a protocol error, for which some servers close the connection.
func (uc *clientConn) atStreamLimit() bool {
	uc.mu.Lock()
	defer uc.mu.Unlock()
	return int64(uc.streams.len()) >= int64(uc.peer.maxStreams)
}

// closedError returns the error for a request that was not sent because the connection closed.
func (uc *clientConn) closedError() *l7.Error {
	uc.mu.Lock()
	defer uc.mu.Unlock()
	if uc.failure == nil || uc.worked.Load() {
		return errUnprocessed
	}
	return &l7.Error{Reason: uc.lostReason, Err: uc.failure}
}

// onHeaders implements connHandler.
func (uc *clientConn) onHeaders(id uint32, _ *stream, block []byte, end bool) error {
	uc.heard(uc.readAt)
	uc.mu.Lock()
	var x *clientStream
	s := uc.streams.get(id)
	if s != nil {
		x, _ = s.owner.(*clientStream) // always true on a client
	}
	known := x != nil || id%2 == 1 && uc.wasOpened(id)
	uc.mu.Unlock()
	switch {
	case !known:
		return errIdle
	case x == nil:
		return uc.skipBlock(block)
	}
	return x.handleBlock(uc, id, block, end)
}

// handleBlock handles a header block of the response, on the reader's goroutine.
func (x *clientStream) handleBlock(uc *clientConn, id uint32, block []byte, end bool) error {
	x.sendMu.Lock()
	x.mu.Lock()
	if x.on != uc || x.onID != id || x.ex == nil {
		x.mu.Unlock()
		x.sendMu.Unlock()
		return uc.skipBlock(block)
	}
	if !uc.worked.Load() {
		uc.worked.Store(true)
	}
	x.ex.MarkProgressAt(uc.readAt)
	refused, err := x.readHead(uc, id, block, end)
	w := x.takeHeadWaker()
	switched := x.switched
	x.mu.Unlock()
	x.sendMu.Unlock()
	switch {
	case err != nil:
		err = &ConnError{CompressionError, err}
	case refused == nil && end && !uc.receiveEnd(id, nil):
		refused = errResponseBody
	}
	if refused != nil {
		uc.refuseResponse(x, id, refused)
	}
	if switched {
		x.Wake()
	}
	wake(w)
	return err
}

// readHead decodes a header block: an interim head, the final head or trailers. Both locks must be held.
func (x *clientStream) readHead(uc *clientConn, id uint32, block []byte, end bool) (refused *l7.Error, err error) {
	h := &x.head
	if x.hasHead {
		h = &x.trailerHead
	}
	if refused, err = h.read(uc.dec, block, uc.listLimits, x.hasHead); err != nil || refused != nil {
		if refused == errResponseList {
			uc.count.HeadTooLarge.Add(1)
		}
		return refused, err
	}
	switch {
	case x.hasHead && !end:
		return errResponseOrder, nil
	case x.hasHead:
		return uc.expectBody(id, &x.stream, x.expected), nil // the length is unchanged
	case h.Status < 200:
		if x.interimCount++; end || x.interimCount > maxInterim {
			return errResponseInterim, nil
		}
		x.interim = append(x.interim, &responseHead{ResponseHead: h.ResponseHead, arena: h.arena})
		*h = responseHead{}
		return uc.expectBody(id, &x.stream, 0), nil
	}
	if uc.pool.cfg.HTTP1 {
		h.restoreHTTP1()
	}
	if refused := h.complete(x.ex, end); refused != nil {
		return refused, nil
	}
	expected := h.Length
	if h.NoBody {
		expected = 0
	}
	if refused := uc.expectBody(id, &x.stream, expected); refused != nil {
		return refused, nil
	}
	x.hasHead, x.switched = true, h.Status == 101
	return nil, nil
}

// expectBody sets the expected body length of s after a head arrives.
func (c *conn) expectBody(id uint32, s *stream, length int64) *l7.Error {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.streams.get(id) == s {
		if s.ended {
			return errResponseOrder
		}
		s.expected = length
	}
	return nil
}

// refuseResponse resets a stream because its response is invalid.
func (uc *clientConn) refuseResponse(x *clientStream, id uint32, e *l7.Error) {
	uc.count.Malformed.Add(1)
	code := ProtocolError
	uc.resetStream(&x.stream, id, e, &code)
}

// onSettings implements connHandler.
func (uc *clientConn) onSettings() {
	uc.heard(uc.readAt)
	p := uc.pool
	uc.mu.Lock()
	most, connects := uc.peer.maxStreams, uc.peer.connect
	uc.mu.Unlock()
	p.mu.Lock()
	uc.hasSettings, uc.connects = true, connects
	uc.most = int(min(most, uint32(p.cfg.HTTP2.Streams))) //nolint:gosec // a limit
	p.initialStreams = max(1, min(uc.most, defaultStreams))
	waiting := uc.waitForSettings
	uc.waitForSettings = nil
	p.mu.Unlock()
	for _, x := range waiting {
		x.Wake()
	}
	p.assignQueued()
}

// onPong implements connHandler.
func (uc *clientConn) onPong(uint64) { uc.heard(uc.readAt) }

// onGoAway implements connHandler.
func (uc *clientConn) onGoAway(last uint32) {
	uc.heard(uc.readAt)
	uc.pool.retire(uc)
	uc.mu.Lock()
	uc.lastAccepted = last // the writer may be about to open a stream
	streams := maps.Collect(uc.streams.all())
	uc.mu.Unlock()
	for id, s := range streams {
		if id > last {
			uc.resetStream(s, id, errUnprocessed, nil)
		}
	}
}

func (uc *clientConn) heard(now int64) {
	uc.lastHeard = now
	if uc.pinged.Load() != 0 {
		uc.pinged.Store(0)
	}
}

// onTick implements connHandler.
func (uc *clientConn) onTick(now int64) (int64, error) {
	if next, idle, err := uc.tickIdle(now); idle {
		return next, err
	}
	received := int64(0)
	uc.mu.Lock()
	for id, s := range uc.streams.all() {
		x, _ := s.owner.(*clientStream) // always true on a client
		uc.openStreams = append(uc.openStreams, openStream{x, id, s.received})
		received += s.received
	}
	uc.mu.Unlock()
	if received > uc.received {
		uc.heard(now)
	}
	uc.received = received
	for _, s := range uc.openStreams {
		s.x.tick(uc, s.id, s.received)
	}
	clear(uc.openStreams)
	uc.openStreams = uc.openStreams[:0]

	uc.checkLiveness(now)

	return 0, nil
}

// tickIdle handles onTick for a connection without exchanges, and closes it when it is due. idle reports whether it had no exchanges.
func (uc *clientConn) tickIdle(now int64) (next int64, idle bool, err error) {
	p := uc.pool
	p.mu.Lock()
	defer p.mu.Unlock()
	if uc.active > 0 {
		return 0, false, nil
	}
	if !uc.retiring && !p.closed {
		if p.cfg.IdleTimeout <= 0 {
			return 0, true, nil
		}
		if next = uc.idleSince + int64(p.cfg.IdleTimeout); now < next {
			return next, true, nil
		}
	}
	p.retireLocked(uc)
	uc.mu.Lock()
	defer uc.mu.Unlock()
	uc.control = appendGoAway(uc.control, 0, NoError, "")
	uc.wakeWriter()
	return 0, true, io.EOF
}
