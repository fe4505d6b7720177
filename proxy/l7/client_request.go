package l7

import (
	"context"
	"errors"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/meshd/meshd/proxy/http1"
	"github.com/meshd/meshd/proxy/multiplex"
	"github.com/meshd/meshd/proxy/sock"
)

// finalWrite limits how long an exchange whose response is complete waits for the last bytes of the request to be written.
const finalWrite = 100 * time.Millisecond

// errCanceled is the error for an exchange that was canceled while acquiring a connection.
var errCanceled = errors.New("the exchange was canceled")

// clientRequest is one exchange on a pooled HTTP/1 connection. It implements [Response], and is reused after Close.
type clientRequest struct {
	pool   *Pool
	ex     *Exchange
	conn   *sock.DeadlineConn
	reused bool // conn was idle in the pool
	begun  bool // Head was called
	unsent bool // no byte of the request was sent
	sent   bool // send wrote the whole request
	wrote  bool // at least one byte was written, on any connection
	dialed Dialing
	early  error  // error from the call that sent the request
	failed *Error // the final error

	channel *multiplex.Channel // nil unless conn is a channel of a multiplexed link
	freed   *sock.DeadlineConn // see waitingCall

	parser http1.Response
	body   bodyReader
	head   ResponseHead
	final  bool // head is the final one
	keep   bool // the server allows the connection to be reused
	login  bool // the client has authenticated conn, now or earlier
	writer bodyWriter

	// The sendBody goroutine sends the rest of the body if it isn't available immediately.
	sendBody  func()
	sending   bool
	sendEnded chan struct{} // one token when it has exited
	lastPart  atomic.Bool   // it has read the end of the body
	sentLast  atomic.Bool   // it has sent the end of the body

	ready       chan bool // one token, see endReadyWait; nil unless the request has FieldReady
	awaitsReady bool      // the token is yet to be sent

	mu         sync.Mutex
	cancelled  Reason
	cancelDial context.CancelFunc // nil unless a dial is running
	current    *sock.DeadlineConn // conn, for Cancel
}

func newClientRequest(p *Pool) *clientRequest {
	r := &clientRequest{pool: p, sendEnded: make(chan struct{}, 1)}
	r.sendBody = r.runSendBody
	b := &r.body
	b.check = r.check
	b.chunks.Lenient = true
	b.limits = &p.cfg.Limits
	b.onLost, b.onTimeout = UpstreamReset, Timeout
	return r
}

func (r *clientRequest) start(ex *Exchange) {
	r.ex, r.body.ex = ex, ex
	r.body.responseIdle, r.body.streamIdle = ex.IdleLimits(&r.pool.cfg)
	r.reused, r.begun, r.unsent, r.sent, r.early, r.failed = false, false, false, false, nil, nil
	r.final, r.keep, r.sending, r.wrote, r.dialed = false, false, false, false, Dialing{}
	r.ready, r.awaitsReady = nil, false
	r.login = usesConnectionAuth(ex.Request.Fields)
	if r.lastPart.Load() { // sentLast implies lastPart, and most requests set neither
		r.lastPart.Store(false)
		r.sentLast.Store(false)
	}
	r.mu.Lock()
	r.cancelled = None
	r.mu.Unlock()
}

// Blocking implements [Body].
func (*clientRequest) Blocking() bool { return true }

// Sent implements [Call].
func (r *clientRequest) Sent() bool { return r.wrote }

// Dialed implements [Call].
func (r *clientRequest) Dialed() Dialing { return r.dialed }

// SetDeadline implements [Call].
func (r *clientRequest) SetDeadline(t time.Time) {
	r.body.deadline = 0
	if !t.IsZero() {
		r.body.deadline = max(1, 1+int64(t.Sub(sock.TimeOf(1))))
	}
}

// Head reads a response head. The first call also connects and sends the request.
func (r *clientRequest) Head(w Waker) (*ResponseHead, error) {
	if w != nil {
		return nil, ErrPending
	}
	if r.failed != nil {
		return nil, r.failed
	}
	if !r.begun {
		r.begun = true
		r.SetDeadline(r.ex.Deadline)
		if err := r.connect(true); err != nil {
			return nil, r.fail(err)
		}
		if r.ex.ReportReady && r.wrote {
			r.head = ResponseHead{Status: StatusReady, NoBody: true}
			return &r.head, nil
		}
	}
	for {
		err := r.readHead()
		if err == nil && r.awaitsReady && r.head.Status == StatusReady {
			r.endReadyWait(true)
			continue
		}
		if err == nil {
			return &r.head, nil
		}
		if r.closedOnReuse(err) {
			r.pool.serverExpires.Store(true)
		}
		if !r.safeToRetry(err) {
			return nil, r.fail(err)
		}
		r.conn.Close()
		r.ex.Record.Retried = true
		if err := r.connect(false); err != nil {
			return nil, r.fail(err)
		}
	}
}

// send writes the head and the available part of the body in one write, and starts sendBody if more is to
// come. Even if the write fails, there may be a response that explains the failure.
func (r *clientRequest) send() {
	ex, w := r.ex, &r.writer
	if ex.Body == nil || ex.Upgrade != "" {
		err := w.writeHead(r.appendHead(w.begin()))
		r.sent = err == nil
		r.unsent = err != nil && w.sent == 0
		r.wrote = r.wrote || !r.unsent
		return
	}
	r.unsent = false
	view, err := ex.Body.Next(bufferSize, DontWait{})
	if !isEOF(err) && r.needsReady() {
		r.ready, r.awaitsReady = make(chan bool, 1), true
	}
	head := r.appendHead(w.begin())
	switch {
	case isEOF(err):
		r.sent = w.writePart(head, view, true, ex.Body.Trailers()) == nil
		r.noteWrite()
		return
	case errors.Is(err, ErrPending):
		err = w.writeHead(head)
	case err != nil:
		w.release()
		r.Cancel(AsError(err).Reason)
		return
	default:
		err = w.writePart(head, view, false, nil)
	}
	r.noteWrite()
	if err == nil {
		r.sending = true
		go r.sendBody()
	}
}

// noteWrite updates r.wrote after the first write of a request with a body. A failed
// TLS write doesn't report how many of its records were sent.
func (r *clientRequest) noteWrite() { r.wrote = r.writer.sent > 0 || r.conn.TLS() }

func (r *clientRequest) appendHead(out []byte) []byte {
	ex := r.ex
	h := &ex.Request
	out = http1.AppendRequestLine(out, h.Method, h.Path, h.RawQuery, h.HasQuery)
	out = http1.AppendField(out, "Host", h.Authority)
	fields := h.Fields
	for i := range fields {
		if fields[i].ID == http1.TE { // HTTP/2 requests keep it as an end-to-end field
			out = http1.AppendFields(out, fields[:i])
			fields = fields[i+1:]
			break
		}
	}
	out = http1.AppendFields(out, fields)
	switch {
	case ex.Upgrade != "":
		out = http1.AppendUpgrade(out, ex.Upgrade)
		if len(ex.UpgradeBody) > 0 || h.HasLength || http1.ExpectsBody(h.Method) {
			out = http1.AppendLength(out, int64(len(ex.UpgradeBody)))
		}
	case ex.Body == nil:
		if h.HasLength || http1.ExpectsBody(h.Method) {
			out = http1.AppendLength(out, 0)
		}
	case h.Length >= 0:
		out = http1.AppendLength(out, h.Length)
	default:
		r.writer.chunked = true
		out = append(out, http1.LineChunked...)
	}
	if r.awaitsReady {
		out = append(out, lineReady...)
	}
	if ex.ExpectContinue {
		out = append(out, http1.LineExpect...)
	}
	return append(append(out, http1.LineEnd...), ex.UpgradeBody...)
}

// readHead reads one head into r.head.
func (r *clientRequest) readHead() error {
	b := &r.body
	if b.buf == nil {
		b.buf = buffers.Get()
	}
	if err := r.early; err != nil {
		r.early = nil
		return err
	}
	buf := b.buf
	if buf.R > 0 { // discard the previous interim head
		buf.Compact(0)
	}
	r.parser.Reset()
	for {
		n, err := r.parser.Parse(buf.Unread(), b.limits)
		if err == nil {
			buf.R += n
			return r.interpret()
		}
		if !errors.Is(err, http1.ErrShort) {
			return err
		}
		if buf.W == len(buf.B) && !buf.Grow(b.limits.HeadBytes) {
			return &http1.Error{Status: 502, Reason: "headers exceed the size limit", Limit: http1.LimitHeadBytes}
		}
		n, err = b.read(buf.B[buf.W:])
		if err != nil {
			return err
		}
		buf.W += n
	}
}

// interpret turns the parsed head into r.head.
func (r *clientRequest) interpret() error {
	p := &r.parser
	r.noteKeepAlive()
	framing := p.BodyFor(r.ex.Request.Method)
	r.head = ResponseHead{Status: p.Status, Reason: p.Reason, Length: p.Length, NoBody: framing == http1.NoBody && p.Status != 101}
	if len(r.ex.Mesh.Ticket) > 0 && p.Status >= 200 {
		r.head.KeepAlive = r.announcedKeepAlive(framing)
	}
	r.head.Fields = p.EndToEnd()
	switch {
	case p.Status == 101:
		if r.ex.Upgrade == "" || !strings.EqualFold(view(p.Upgrade), r.ex.Upgrade) {
			return &http1.Error{Status: 502, Reason: "unsolicited protocol switch"}
		}
		r.final = true
		r.body.headEnd = r.body.buf.R
		r.body.startTunnel()
		r.writer.idle = 0
		r.sending = true
		go r.sendBody()
	case p.Status >= 200:
		r.final = true
		r.keep = p.KeepAlive && framing != http1.UntilClose
		r.body.start(framing, p.Length)
	case p.Status == 100:
		r.reused = false // the connection wasn't stale, and a retry would send the client a second 100
	}
	return nil
}

// Next implements [Body].
func (r *clientRequest) Next(limit int, w Waker) ([]byte, error) {
	if r.failed != nil {
		return nil, r.failed
	}
	view, err := r.body.next(limit, w)
	if err == nil || isEOF(err) || errors.Is(err, ErrPending) {
		return view, err
	}
	return nil, r.fail(err)
}

// Trailers implements [Body].
func (r *clientRequest) Trailers() http1.Fields { return r.body.trailers() }

// fail records err as the final error. If Cancel was called, its reason takes precedence.
func (r *clientRequest) fail(err error) *Error {
	e, ok := errors.AsType[*Error](err)
	if reason := r.cancelReason(); reason != None {
		e = &Error{Reason: reason, Err: err}
	} else if !ok {
		e = r.body.fail(err)
	}
	if by := r.connectBy(); e.Reason == ConnectFailed && !by.IsZero() && time.Until(by) <= 0 {
		e = &Error{Reason: Timeout, Err: err}
	}
	r.failed = e
	return e
}

func (r *clientRequest) cancelReason() Reason {
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.cancelled
}

// Cancel implements [Body].
func (r *clientRequest) Cancel(reason Reason) {
	if reason == None {
		return
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.cancelled == None {
		r.cancelled = reason
	}
	if r.cancelDial != nil {
		r.cancelDial()
	}
	if r.current != nil {
		r.current.Abort()
	}
}

// check is called about once a second while we wait for the upstream.
func (r *clientRequest) check() error {
	if err := r.body.checkStall(); err != nil {
		return err
	}
	reading := r.sending && (!r.lastPart.Load() || r.ex.Upgrade != "") // if so, sendBody detects a disconnect
	if !reading && r.ex.Client != nil && r.ex.Client.Gone() {
		return errClientGone
	}
	return nil
}

// runSendBody sends the rest of the request's body.
func (r *clientRequest) runSendBody() {
	defer func() { r.sendEnded <- struct{}{} }()
	body, w := r.ex.Body, &r.writer
	for ready := r.ready == nil; ; {
		if !ready && w.bytes > r.ex.Replay.Limit() {
			if ready = r.awaitReady(); !ready {
				return
			}
		}
		view, err := body.Next(largeSize, nil)
		last := isEOF(err)
		if err != nil && !last {
			r.Cancel(AsError(err).Reason)
			return
		}
		var trailers http1.Fields
		if last {
			r.lastPart.Store(true)
			trailers = body.Trailers()
		}
		if err := w.writePart(nil, view, last, trailers); err != nil {
			body.Cancel(UpstreamReset)
			return
		}
		if last {
			if r.ex.Upgrade == "" {
				r.sentLast.Store(true)
			} else {
				_ = w.conn.CloseWrite() // if it fails, reading fails as well
			}
			return
		}
	}
}

// stopSending blocks until sendBody has exited. If the response is complete because the server
// read the whole request, sendBody may be about to return from its last write.
func (r *clientRequest) stopSending(complete bool) {
	if !r.sending {
		return
	}
	r.sending = false
	r.endReadyWait(false)
	if complete && r.lastPart.Load() {
		select {
		case <-r.sendEnded:
		default:
			cut := time.AfterFunc(finalWrite, r.conn.Abort)
			<-r.sendEnded
			cut.Stop()
		}
		return
	}
	r.keep = false // even if all of it was sent just now
	r.ex.Body.Cancel(EarlyResponse)
	r.conn.Abort()
	<-r.sendEnded
}

// requestComplete reports whether the server received the whole request. If not, it would read the next request as the rest of the body.
func (r *clientRequest) requestComplete() bool {
	if r.ex.Body != nil && r.ex.Upgrade == "" && !r.writer.chunked && r.writer.bytes != r.ex.Request.Length {
		return false
	}
	return r.sent || r.sentLast.Load()
}

// Close returns the connection to the pool, or closes it.
func (r *clientRequest) Close() {
	complete := r.final && r.failed == nil && r.body.eof.Load()
	r.stopSending(complete)
	r.mu.Lock()
	r.current = nil
	complete = complete && r.cancelled == None
	r.mu.Unlock()
	nothingLeft := r.body.buf == nil || r.body.buf.R == r.body.buf.W
	reusable := complete && r.keep && nothingLeft && r.requestComplete()
	r.noteSize()
	switch {
	case r.conn == nil:
	case reusable && r.channel != nil:
		r.channel.Release()
		r.pool.awaitingAny.Serve()
	case reusable && !r.login:
		r.pool.push(r.conn, nil, r.ex.progress.Load())
	case reusable && r.ex.owner() != nil:
		r.pool.push(r.conn, r.ex.owner(), r.ex.progress.Load())
	case complete && r.ex.Upgrade == "":
		r.conn.Close()
	default:
		r.conn.Abort()
	}
	r.body.release()
	r.conn, r.channel, r.body.conn, r.ex, r.body.ex, r.writer = nil, nil, nil, nil, nil, bodyWriter{}
	clear(r.parser.Fields[:cap(r.parser.Fields)])
	r.pool.requests.Put(r)
}
