package l7

import (
	"errors"
	"io"
	"os"
	"strings"
	"sync/atomic"
	"time"

	"github.com/meshd/meshd/intentions"
	"github.com/meshd/meshd/proxy/http1"
	"github.com/meshd/meshd/proxy/sock"
)

// Limits on how much of a request is drained after its response, so that the client can read the response.
const (
	drainBytes = 64 << 10
	drainTime  = time.Second
	// If the response said that the connection closes, the client may send for lingerTime,
	// with pauses of lingerIdle.
	lingerTime = 30 * time.Second
	lingerIdle = 5 * time.Second
)

const (
	websocket = "websocket"
	// maxUpgradeBody bounds the body of a request that asks for an upgrade.
	maxUpgradeBody = 64 << 10
)

// serverRequest holds a connection's state while it serves a request. It is also the request's [Body].
type serverRequest struct {
	conn   *ServerConn
	parser http1.Request
	body   bodyReader
	ex     Exchange
	writer bodyWriter

	began      int64         // when the first byte of the head arrived
	status     int           // the status sent; 0 for none
	close      bool          // the connection closes after the response
	continued  bool          // the client got a 100
	bodyCancel atomic.Uint32 // the Reason of Cancel, if any
}

// begin prepares for a head.
func (r *serverRequest) begin() {
	r.began = sock.Nanotime()
	r.parser.Reset()
	r.status, r.close, r.continued = 0, false, false
}

// reset drops every reference, and keeps memory for the next request.
func (r *serverRequest) reset() {
	r.body.release()
	r.ex.Reset()
	r.conn, r.body.conn, r.writer.conn = nil, nil, nil
	fields := r.parser.Fields[:cap(r.parser.Fields)]
	clear(fields)
	r.parser = http1.Request{Fields: fields[:0]}
}

// readHead parses a head, reading more as needed. It sends an error response for an invalid head. io.EOF means that the connection has ended.
func (r *serverRequest) readHead() error {
	cfg, buf := &r.conn.srv.cfg, r.body.buf
	var by int64
	for {
		n, err := r.parser.Parse(buf.Unread(), &cfg.Limits)
		if err == nil {
			buf.R += n
			return nil
		}
		if startsBinary(buf.Unread()) { // don't wait for the end of a line that will never come
			err = &http1.Error{Status: 400, Reason: "the port expects plain HTTP, but the client uses TLS or another binary protocol"}
		}
		if errors.Is(err, http1.ErrShort) && buf.W == len(buf.B) && !buf.Grow(cfg.Limits.HeadBytes) {
			err = &http1.Error{Status: 431, Reason: "headers exceed the size limit", Limit: http1.LimitHeadBytes}
		}
		if refused, ok := errors.AsType[*http1.Error](err); ok {
			return r.refuse(&Error{Reason: BadRequest, Status: refused.Status, Detail: refused.Reason, Err: err})
		}
		if by == 0 && cfg.HeadTimeout > 0 {
			by = sock.Nanotime() + int64(cfg.HeadTimeout)
		}
		n, err = r.conn.conn.Read(buf.B[buf.W:], by, nil)
		buf.W += n
		switch {
		case errors.Is(err, os.ErrDeadlineExceeded):
			return r.refuse(&Error{Reason: RequestTimeout, Err: err})
		case err != nil:
			return &Error{Reason: ClientGone, Err: NoEOF(err)}
		}
	}
}

// startsBinary reports whether b starts with a control character other than white space.
func startsBinary(b []byte) bool { return len(b) > 0 && (b[0] < '\t' || '\r' < b[0] && b[0] < ' ') }

// refuse sends an error response when there is no valid request, and closes the connection.
func (r *serverRequest) refuse(err *Error) error {
	c := r.conn
	r.ex.Begin(&c.info, nil, &Head{}, r.began)
	r.writer = bodyWriter{conn: c.conn, idle: c.srv.cfg.StreamIdle, ex: &r.ex}
	r.parser = http1.Request{Fields: r.parser.Fields[:0], Minor: 1}
	r.body.eof.Store(true)
	resp := r.ex.Fail(err)
	failed := r.sendResponse(&r.ex.errorResponse.head, resp)
	r.finish(failed)
	if failed != nil {
		return failed
	}
	r.linger()
	return io.EOF
}

func (r *serverRequest) finish(failed *Error) {
	r.ex.Finish(&r.conn.srv.cfg, &Outcome{Status: r.status, RequestBytes: r.body.bytes, ResponseBytes: r.writer.bytes, Failed: failed})
}

// prepare builds an exchange from the parsed head.
func (r *serverRequest) prepare() *Error {
	c, p, ex, b := r.conn, &r.parser, &r.ex, &r.body
	cfg := &c.srv.cfg
	framing, length := http1.Sized, p.Length
	if p.Chunked {
		framing, length = http1.Chunked, -1
	}
	ex.Begin(&c.info, c, &Head{
		Method: p.Method, Path: p.Path, RawQuery: p.RawQuery, HasQuery: p.HasQuery, Fields: p.EndToEnd(), Length: length, HasLength: p.HasLength,
	}, r.began)

	b.conn, b.ex, b.limits, b.deadline = c.conn, ex, &cfg.Limits, 0
	b.responseIdle, b.grace, b.crowded = cfg.StreamIdle, cfg.BodyGrace, cfg.Crowded
	b.onLost, b.onTimeout = ClientGone, RequestTimeout
	b.start(framing, length)
	r.writer = bodyWriter{conn: c.conn, idle: cfg.StreamIdle, ex: ex}
	r.clearCancel()

	ex.bodyEOF = &b.eof
	ex.ExpectContinue = p.ExpectContinue
	ex.HTTPS = p.Absolute && p.Target[len("http")] != ':'
	if !b.eof.Load() || len(p.Upgrade) > 0 {
		ex.Body = r
	}
	if len(p.Upgrade) > 0 {
		ex.Upgrade = websocket
		if !strings.EqualFold(view(p.Upgrade), websocket) {
			ex.Upgrade = string(p.Upgrade)
		}
		ex.Record.Upgrade = ex.Upgrade
	}
	refused := ex.Normalize(p.Host, c.xfcc)
	p.Fields = ex.Request.Fields
	if refused == nil && ex.Upgrade != "" && (!b.eof.Load() || ex.ExpectContinue) {
		refused = r.readUpgradeBody()
	}
	return refused
}

// readUpgradeBody reads the body of an upgrade request. ex.Body is the data that follows it.
func (r *serverRequest) readUpgradeBody() *Error {
	ex := &r.ex
	if ex.Request.Length > maxUpgradeBody {
		return &Error{Reason: BadRequest, Status: 413, Detail: "the body of an upgrade request must not exceed 64 KiB"}
	}
	if ex.ExpectContinue {
		ex.ExpectContinue = false
		if err := r.writer.writeHead(append(http1.AppendStatusLine(r.writer.begin(), 100, nil), http1.LineEnd...)); err != nil {
			return &Error{Reason: ClientGone, Err: err}
		}
	}
	ex.UpgradeBody = make([]byte, 0, ex.Request.Length)
	for {
		part, err := r.body.next(largeSize, nil)
		ex.UpgradeBody = append(ex.UpgradeBody, part...)
		if isEOF(err) {
			return nil
		}
		if err != nil {
			return AsError(err)
		}
	}
}

// serve serves the parsed request. It reports whether another may follow; after an error
// the connection must be reset.
func (r *serverRequest) serve() (again bool, failed *Error) {
	ex, c := &r.ex, r.conn
	var resp Response
	if err := r.prepare(); err != nil {
		r.close = true // ignore anything that follows a rejected request
		resp = ex.Fail(err)
	} else {
		resp = c.srv.cfg.Handler.Handle(ex)
	}
	if c.setResponse(resp) {
		failed = r.respond(&resp)
	} else {
		failed = &Error{Reason: ClientGone}
	}
	c.setResponse(nil)
	if failed != nil {
		resp.Cancel(failed.Reason)
	}
	resp.Close()
	r.finish(failed)
	r.parser.Fields = ex.Request.Fields[:0] // the handler may have grown it
	if failed != nil {
		return false, failed
	}
	return !r.close && r.finishBody(), nil
}

// respond writes the response. If that fails before its head, *resp becomes an error
// response.
func (r *serverRequest) respond(resp *Response) *Error {
	for {
		head, err := (*resp).Head(nil)
		if err != nil {
			if err := r.replace(resp, AsError(err)); err != nil {
				return err
			}
			continue
		}
		if head.Status >= 200 || head.Status == 101 {
			return r.sendResponse(head, *resp)
		}
		if r.parser.Minor == 0 {
			continue // RFC 9110 section 15.2: HTTP/1.0 has no 1xx responses
		}
		r.continued = r.continued || head.Status == 100
		out := http1.AppendStatusLine(r.writer.begin(), head.Status, head.Reason)
		out = http1.AppendFields(out, head.Fields)
		if err := r.writer.writeHead(append(out, http1.LineEnd...)); err != nil {
			return &Error{Reason: ClientGone, Err: err}
		}
	}
}

// replace closes a failed response and substitutes an error response.
func (r *serverRequest) replace(resp *Response, err *Error) *Error {
	if err.StatusCode() == 0 || err.Reset {
		return err
	}
	failed := *resp
	*resp = r.ex.Fail(err)
	alive := r.conn.setResponse(*resp)
	failed.Cancel(err.Reason)
	failed.Close()
	if !alive {
		return &Error{Reason: ClientGone}
	}
	return nil
}

// sendResponse writes the final head and the body.
func (r *serverRequest) sendResponse(head *ResponseHead, resp Response) *Error {
	w := &r.writer
	if r.ex.LongLived() {
		w.idle = 0
	}
	out := http1.AppendStatusLine(w.begin(), head.Status, head.Reason)
	out = http1.AppendFields(out, head.Fields)
	if head.Status == 101 {
		r.close = true
		out = http1.AppendUpgrade(out, r.ex.Upgrade)
	} else {
		out = r.appendFraming(out, head, resp)
		r.ex.MarkResponded()
	}
	out = append(out, http1.LineEnd...)
	r.status = head.Status
	if head.NoBody {
		if err := w.writeHead(out); err != nil {
			return &Error{Reason: ClientGone, Err: err}
		}
		return nil
	}
	pulled, err := w.copyBody(out, resp)
	switch {
	case pulled != nil:
		return pulled
	case err != nil:
		return &Error{Reason: ClientGone, Err: err}
	case head.Status != 101 && head.Length >= 0 && w.bytes != head.Length:
		return &Error{Reason: Internal, Detail: "body does not match the declared length"}
	}
	return nil
}

// appendFraming appends the fields that delimit the body and indicate whether the connection will close.
func (r *serverRequest) appendFraming(out []byte, head *ResponseHead, resp Response) []byte {
	r.close = r.close || r.abandonsBody(head) || !r.parser.KeepAlive || r.conn.closing() || string(head.KeepAlive) == keepAliveClose
	if head.Status == 400 && r.ex.Request.PolicyPath == intentions.OpaquePath {
		r.close = true // as for any rejected path, even though a handler or another proxy rejected this one
	}
	withLength := head.Length >= 0 && (!head.NoBody || !http1.NoBodyStatus(head.Status) || head.Status == 304)
	if _, ok := head.Fields.Known(http1.Trailer); ok && !head.NoBody && !resp.Blocking() && r.parser.Minor > 0 {
		withLength = false // over HTTP/2, trailers may follow a body of declared length
	}
	switch {
	case withLength:
		out = http1.AppendLength(out, head.Length)
	case head.NoBody:
	case r.parser.Minor > 0:
		r.writer.chunked = true
		out = append(out, http1.LineChunked...)
	default:
		r.close = true
	}
	switch {
	case r.close:
		out = append(out, http1.LineClose...)
	case r.parser.Minor == 0:
		out = append(out, http1.LineKeepAlive...)
	}
	if head.KeepAlive != nil && !r.close {
		out = http1.AppendFields(out, http1.Fields{{Name: []byte("Keep-Alive"), Value: head.KeepAlive}})
	}
	return out
}

// abandonsBody reports whether the response precedes the end of a request body that we won't wait for. The client must be told
// that the connection will close; otherwise, it would send its next request on a closed connection.
func (r *serverRequest) abandonsBody(head *ResponseHead) bool {
	b := &r.body
	sized, ours, left := b.framing == http1.Sized, r.ex.errorResponse.owns(head), b.left.Load()
	switch {
	case b.eof.Load():
		return false
	case ours && r.ex.Undelivered && sized && left <= drainBytes && !r.ex.ExpectContinue:
		return false // the client is a proxy: a new handshake would cost more than draining the body
	case ours: // the body has not been read, but may be buffered
		return !sized || int64(len(b.buf.Unread())) < left
	case r.conn.conn.TLS():
		// Handshakes are expensive, so keep the connection for a response that streams while the body
		// arrives, such as an echo. Other responses end long before the body does.
		return (!sized || left > drainBytes) && (head.Status >= 300 || sized && head.Length >= 0 && head.Length < left)
	default:
		return r.ex.ExpectContinue && !r.continued || // the body may never arrive
			r.ex.Request.Length < 0 || r.ex.Request.Length > drainBytes
	}
}

// finishBody drains the rest of the body if it is short and arrives promptly, so that the connection can be reused.
func (r *serverRequest) finishBody() bool {
	b := &r.body
	r.Resume()
	if r.ex.Upgrade != "" || b.eof.Load() {
		return true
	}
	if b.err != nil || b.framing == http1.Sized && b.left.Load() > drainBytes {
		return false
	}
	b.deadline = sock.Nanotime() + int64(drainTime)
	for from := b.bytes; b.bytes-from <= drainBytes; {
		if _, err := b.next(largeSize, nil); err != nil {
			return isEOF(err)
		}
	}
	return false
}

// linger closes the connection so that the client can read the response. Closing with unread bytes would send a reset,
// which discards data in transit. Many clients don't read until they have sent their whole body.
func (r *serverRequest) linger() {
	c := r.conn
	c.conn.Resume()
	if c.conn.CloseWrite() != nil {
		return
	}
	for end := sock.Nanotime() + int64(lingerTime); ; {
		by := min(end, sock.Nanotime()+int64(lingerIdle))
		if c.closing() {
			by = min(end, sock.Nanotime()+int64(drainTime))
			end = by
		}
		if _, err := c.conn.Read(r.body.buf.B, by, nil); err != nil {
			return
		}
	}
}

// Next implements [Body].
func (r *serverRequest) Next(limit int, w Waker) ([]byte, error) {
	b := &r.body
	if r.ex.Upgrade != "" && b.framing != http1.UntilClose {
		b.startTunnel() // by contract, the protocol has been switched
	}
	view, err := b.next(limit, w)
	if err != nil && errors.Is(err, sock.ErrInterrupted) {
		b.err = &Error{Reason: Reason(r.bodyCancel.Load()), Err: err} //nolint:gosec // stored from a Reason
		return nil, b.err
	}
	return view, err
}

// Trailers implements [Body].
func (r *serverRequest) Trailers() http1.Fields { return r.body.trailers() }

// Cancel implements [Body].
func (r *serverRequest) Cancel(reason Reason) {
	if reason != None && !r.body.eof.Load() && r.bodyCancel.CompareAndSwap(0, uint32(reason)) {
		r.conn.conn.Interrupt()
	}
}

// Resume undoes Cancel, which interrupts a read without losing data.
func (r *serverRequest) Resume() {
	r.conn.conn.Resume()
	r.clearCancel()
	if b := &r.body; b.err != nil && errors.Is(b.err, sock.ErrInterrupted) {
		b.err = nil
	}
}

// clearCancel forgets the reason of Cancel. There rarely is one, and an atomic load is much cheaper than a store.
func (r *serverRequest) clearCancel() {
	if r.bodyCancel.Load() != 0 {
		r.bodyCancel.Store(0)
	}
}

// Blocking implements [Body].
func (*serverRequest) Blocking() bool { return true }
