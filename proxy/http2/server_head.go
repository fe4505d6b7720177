package http2

import (
	"crypto/rand"
	"encoding/base64"
	"errors"
	"slices"

	"github.com/meshd/meshd/proxy/hpack"
	"github.com/meshd/meshd/proxy/http1"
	"github.com/meshd/meshd/proxy/l7"
)

// maxKeptArena is the largest head buffer that is kept for reuse.
const maxKeptArena = 4 << 10

// requestHead is a request head as decoded from a header block.
type requestHead struct {
	arena  []byte // memory of names and values
	fields http1.Fields

	pseudo    [hpack.PseudoUnknown][]byte
	has       [hpack.PseudoUnknown]bool
	host      []byte
	hosts     int
	length    int64 // -1 if it has none
	expect    bool
	malformed bool
	refused   *l7.Error
	key       [24]byte

	// cookies is the joined value of a cookie that was split across several fields. The first of them is fields[cookieField-1].
	cookies     []byte
	cookieField int
}

// Errors for requests that are rejected before reaching a handler. They are preallocated, so that a flood allocates little.
var (
	errHeadTooLarge = badRequest(431, "headers exceed the size limit")
	errLineTooLong  = badRequest(431, "a header exceeds the size limit")
	errConflict     = badRequest(400, "host header does not match :authority")
	errManyHosts    = badRequest(400, "more than one host header")
	errBadHost      = badRequest(400, "invalid :authority")
	errExpectation  = badRequest(417, "only Expect: 100-continue is supported")
	errConnect      = badRequest(405, "CONNECT is only supported for WebSockets")
	errMethod       = badRequest(400, "method is not a valid token")
	errProtocol     = &l7.Error{Reason: l7.UpgradeRefused}
)

var (
	slash     = []byte("/")
	methodGet = []byte("GET")
	nameKey   = []byte("Sec-WebSocket-Key")
)

func badRequest(status int, detail string) *l7.Error {
	return &l7.Error{Reason: l7.BadRequest, Status: status, Detail: detail}
}

// clear drops references, and frees the memory of a large head.
func (r *requestHead) clear() {
	if cap(r.arena) > maxKeptArena {
		r.arena = nil
	}
	if cap(r.cookies) > maxKeptArena {
		r.cookies = nil
	}
	clear(r.fields[:cap(r.fields)])
	arena, fields, cookies := r.arena[:0], r.fields[:0], r.cookies[:0]
	*r = requestHead{} // in place, unlike a literal that refers to r
	r.arena, r.fields, r.cookies = arena, fields, cookies
}

// read decodes a header block. Any error is a connection error.
func (r *requestHead) read(d *hpack.Decoder, block []byte, lists hpack.Limits, limits *http1.Limits) error {
	r.length = -1
	d.Begin(block, r.arena[:0], lists)
	var f hpack.Field
	for !r.malformed && d.Next(&f) {
		if r.cookieField > 0 && f.Pseudo == hpack.NotPseudo && f.Flaw == hpack.NoFlaw && isCookie(&f.Field) {
			d.Uncount()
			r.joinCookie(&f.Field)
			continue
		}
		r.field(&f, limits)
	}
	var err error
	r.arena, err = d.End()
	switch {
	case err == nil:
	case isListTooLarge(err):
		r.setTooLarge()
	default:
		return &ConnError{CompressionError, err}
	}
	return nil
}

// setTooLarge rejects an oversized head and drops everything but the method. Many such requests
// may be waiting for their responses, and r.arena is reused for the next one.
func (r *requestHead) setTooLarge() {
	method := r.pseudo[hpack.Method]
	kept := requestHead{arena: r.arena, fields: r.fields[:0], length: r.length, malformed: r.malformed, refused: errHeadTooLarge}
	clear(r.fields)
	*r = kept
	r.pseudo[hpack.Method] = slices.Clone(method[:min(24, len(method))])
	r.pseudo[hpack.Path] = slash
}

// field processes one field (RFC 9113 sections 8.2 and 8.3).
func (r *requestHead) field(f *hpack.Field, limits *http1.Limits) {
	if len(f.Name)+len(f.Value) > limits.LineBytes {
		r.refused = errLineTooLong
	}
	if p := f.Pseudo; p != hpack.NotPseudo {
		r.malformed = p == hpack.PseudoUnknown || p == hpack.Status || r.has[p] || len(r.fields) > 0 || r.hosts > 0 || r.length >= 0 || f.Flaw != hpack.NoFlaw
		if !r.malformed {
			r.pseudo[p], r.has[p] = f.Value, true
		}
		return
	}
	switch f.Flaw {
	case hpack.BadName, hpack.BadValue:
		r.malformed = true
		return
	case hpack.Underscore:
		f.ID = http1.Underscored
	default:
	}
	switch f.ID {
	case http1.Connection, http1.ProxyConnection, http1.KeepAlive, http1.TransferEncoding, http1.Upgrade:
		r.malformed = true
		return
	case http1.ContentLength:
		n, ok := http1.ParseLength(f.Value)
		r.malformed = !ok || r.length >= 0
		r.length = n
		return
	case http1.Host:
		r.host = f.Value
		r.hosts++
		return
	case http1.TE:
		if string(f.Value) != "trailers" {
			r.malformed = true
			return
		}
	case http1.Expect:
		if !http1.EqualFold(f.Value, "100-continue") {
			r.refused = errExpectation
		}
		r.expect = true
		return
	case http1.Other:
		if isCookie(&f.Field) {
			r.cookieField = len(r.fields) + 1
		}
	default:
		if http1.HopByHop(f.ID) {
			return
		}
	}
	r.fields = f.AppendTo(r.fields)
}

func isCookie(f *http1.Field) bool { return f.ID == http1.Other && string(f.Name) == "cookie" }

// joinCookie appends a field to the cookie that earlier fields started (RFC 9113 section 8.2.3). Browsers can send hundreds of them.
func (r *requestHead) joinCookie(f *http1.Field) {
	first := &r.fields[r.cookieField-1]
	if len(r.cookies) == 0 {
		r.cookies = append(r.cookies, first.Value...)
	}
	r.cookies = append(append(r.cookies, "; "...), f.Value...)
	first.Sensitive = first.Sensitive || f.Sensitive
}

// complete cross-checks the fields and builds the exchange's head. It returns false for a
// malformed request. If r.refused is set, that error must be sent as the response.
func (r *requestHead) complete(h *l7.Head, end bool) (host []byte, ok bool) {
	if r.malformed {
		return nil, false
	}
	connect := string(r.pseudo[hpack.Method]) == "CONNECT"
	extended := connect && r.has[hpack.Protocol]
	switch {
	case r.refused == errHeadTooLarge: // the other fields are unknown
	case !r.has[hpack.Method], r.has[hpack.Protocol] && !connect:
		return nil, false
	case connect && !extended && (r.has[hpack.Scheme] || r.has[hpack.Path] || !r.has[hpack.Authority]):
		return nil, false
	case (!connect || extended) && (len(r.pseudo[hpack.Scheme]) == 0 || len(r.pseudo[hpack.Path]) == 0):
		return nil, false
	case end && r.length > 0:
		return nil, false
	}
	*h = l7.Head{Method: r.pseudo[hpack.Method], Length: r.length, HasLength: r.length >= 0}
	if end {
		h.Length = 0
	}
	host = r.target(h, connect, extended)
	if len(r.cookies) > 0 {
		r.fields[r.cookieField-1].Value = slices.Clip(r.cookies)
	}
	if extended { // convert to the HTTP/1 form that the handler expects
		h.Method = methodGet
		r.fields.Set(nameKey, websocketKey(&r.key))
	}
	h.Fields = r.fields
	switch {
	case connect && !extended:
		r.refuse(errConnect)
	case extended && !http1.EqualFold(r.pseudo[hpack.Protocol], "websocket"):
		r.refuse(errProtocol)
	case !http1.IsToken(h.Method):
		r.refuse(errMethod)
	}
	return host, true
}

// refuse rejects the request, unless it has already been rejected.
func (r *requestHead) refuse(e *l7.Error) {
	if r.refused == nil {
		r.refused = e
	}
}

// target checks path and authority.
func (r *requestHead) target(h *l7.Head, connect, extended bool) (host []byte) {
	host = r.pseudo[hpack.Authority]
	switch {
	case r.hosts > 1:
		r.refuse(errManyHosts)
	case r.hosts == 1 && len(host) > 0 && !http1.EqualFold(host, r.host):
		r.refuse(errConflict)
	case len(host) == 0:
		host = r.host
	}
	if len(host) > 0 && !http1.ValidHost(host) {
		r.refuse(errBadHost)
	}
	path := r.pseudo[hpack.Path]
	switch {
	case connect && !extended:
		h.Path = slash
	case string(path) == "*" && string(h.Method) == "OPTIONS":
		h.Path = path
	default:
		var err error
		if h.Path, h.RawQuery, h.HasQuery, err = http1.ParsePath(path); err != nil {
			h.Path, h.RawQuery, h.HasQuery = slash, nil, false
			detail := err.Error()
			if e, ok := errors.AsType[*http1.Error](err); ok {
				detail = e.Reason
			}
			r.refuse(&l7.Error{Reason: l7.BadRequest, Status: 400, Detail: "invalid path: " + detail, Err: err})
		}
	}
	return host
}

// websocketKey generates the Sec-WebSocket-Key that HTTP/1 requires and HTTP/2 omits.
func websocketKey(dst *[24]byte) []byte {
	var b [16]byte
	_, _ = rand.Read(b[:]) // it never fails
	base64.StdEncoding.Encode(dst[:], b[:])
	return dst[:]
}

// onHeaders implements connHandler. The block is a request head or its trailers.
func (c *ServerConn) onHeaders(id uint32, s *stream, block []byte, end bool) error {
	if s != nil {
		return c.handleTrailers(id, s, block, end)
	}
	if id%2 == 0 {
		return errStreamID
	}
	c.mu.Lock()
	isNew, wasOpened, mayBeReset := id > c.highestID, c.wasOpened(id), id <= c.resetUpTo
	crowded, refuseNew := c.streams.len() >= c.limits.Streams || c.earlyResets >= maxEarlyResets, c.refuseNew
	c.mu.Unlock()
	switch {
	case !isNew && !wasOpened:
		return errStreamID
	case !isNew && mayBeReset:
		if err := c.skipBlock(block); err != nil {
			return err
		}
		return c.countControl()
	case !isNew:
		return errClosedStream
	case refuseNew:
		return c.ignoreStream(id, block)
	case crowded:
		return c.refuseStream(id, block)
	}
	x, ok := c.srv.streams.Get().(*serverStream)
	if !ok {
		x = &serverStream{srv: c.srv}
	}
	if c.spareArena != nil {
		x.head.arena, c.spareArena = c.spareArena, nil
		x.head.fields, c.spareFields = c.spareFields, nil
	}
	if err := x.head.read(c.dec, block, c.listLimits, &c.srv.cfg.Limits); err != nil {
		return err
	}
	tooLarge := x.head.refused == errHeadTooLarge
	if tooLarge { // cheap to send but expensive to receive, so at least reuse the memory
		x.head.arena, c.spareArena = nil, x.head.arena[:0]
		x.head.fields, c.spareFields = nil, x.head.fields
	}
	x.client = c
	x.begin(&c.conn, x)
	x.pinned = true
	var h l7.Head
	host, ok := x.head.complete(&h, end)
	if !ok {
		c.mu.Lock()
		c.noteOpened(id)
		c.mu.Unlock()
		x.recycle()
		c.count.Malformed.Add(1)
		return c.refuse(id, ProtocolError)
	}
	c.serveStream(x, id, &h, host, end)
	if tooLarge {
		return c.countReset()
	}
	return nil
}

// ignoreStream drops a stream that the client opened before it read the final GOAWAY (RFC 9113 section 6.8). The stream counts as
// reset, so that its other frames are dropped too. Ignored streams never end, so a client that opens more than the limit is flooding.
func (c *ServerConn) ignoreStream(id uint32, block []byte) error {
	if err := c.skipBlock(block); err != nil {
		return err
	}

	c.mu.Lock()
	defer c.mu.Unlock()

	c.noteOpened(id)
	c.resetUpTo = id

	ignored := int((id - c.lastAccepted) / 2)
	if ignored > c.limits.Streams {
		return c.countControlLocked()
	}
	c.allowControl(controlPerStream)

	return nil
}

// refuseStream refuses a stream beyond the limit. That doesn't count against a client that may
// not know the limit yet.
func (c *ServerConn) refuseStream(id uint32, block []byte) error {
	if err := c.skipBlock(block); err != nil {
		return err
	}
	c.mu.Lock()
	c.noteOpened(id)
	c.mu.Unlock()
	c.count.Refused.Add(1)
	if !c.settingsAcked {
		return c.refuseUncounted(id, RefusedStream)
	}
	return c.refuse(id, RefusedStream)
}

// serveStream starts an exchange.
func (c *ServerConn) serveStream(x *serverStream, id uint32, h *l7.Head, host []byte, end bool) {
	r := &x.head
	x.ex.Begin(&c.info, x, h, c.readAt)
	refused := r.refused
	if refused == errHeadTooLarge || refused == errLineTooLong {
		c.count.HeadTooLarge.Add(1)
	}
	if refused == errHeadTooLarge {
		x.ex.Request.Path = slash
	} else {
		x.forHTTP1 = c.srv.cfg.Mesh && r.restoreNames(x.ex.Request.Fields)
		if err := x.ex.Normalize(host, c.xfcc); refused == nil {
			refused = err
		}
	}
	x.ended = end
	x.ex.ExpectContinue = r.expect
	if !end {
		x.expected = r.length
		x.ex.Body = x
	}
	if len(r.pseudo[hpack.Protocol]) > 0 && refused == nil {
		x.ex.Upgrade = "websocket"
		x.ex.Body = x
	}
	c.open(&x.stream, id)
	x.start(refused)
}

// handleTrailers handles a request's trailers.
func (c *ServerConn) handleTrailers(id uint32, s *stream, block []byte, end bool) error {
	c.mu.Lock()
	ended, reset := s.ended, c.streams.get(id) == s && s.resetByPeer
	c.mu.Unlock()
	var fields http1.Fields
	ok := end && !ended
	c.dec.Begin(block, nil, c.listLimits)
	var f hpack.Field
	for ok && c.dec.Next(&f) {
		switch {
		case f.Pseudo != hpack.NotPseudo, f.Flaw == hpack.BadName, f.Flaw == hpack.BadValue:
			ok = false
		case http1.ForbiddenTrailer(f.ID), f.Flaw == hpack.Underscore && http1.ForbiddenTrailer(http1.Lookalike(f.Name)):
		default:
			fields = append(fields, f.Field)
		}
	}
	switch _, err := c.dec.End(); {
	case err != nil && !isListTooLarge(err):
		return &ConnError{CompressionError, err}
	case err != nil:
		c.count.HeadTooLarge.Add(1)
		return c.resetMalformed(s, id, EnhanceYourCalm)
	case reset:
		return c.refuse(id, StreamClosed)
	case ended:
		return c.resetMalformed(s, id, StreamClosed)
	case !ok || !c.receiveEnd(id, fields):
		return c.resetMalformed(s, id, ProtocolError)
	}
	return nil
}
