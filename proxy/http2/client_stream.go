package http2

import (
	"errors"
	"io"
	"sync"
	"time"

	"github.com/meshd/meshd/proxy/http1"
	"github.com/meshd/meshd/proxy/l7"
	"github.com/meshd/meshd/proxy/sock"
)

// maxAttempts limits how many times a request is sent.
const maxAttempts = 3

// clientStream is one exchange on a pooled connection. It is both the [l7.Response] and the
// stream's owner. It is reused after Close, once no connection references it.
//
// It has two locks. sendMu guards the sending side, and keeps the exchange from ending while a connection's writer is using it. mu guards
// the rest. The lock order is sendMu, the pool's lock, mu, a connection's lock. None is held across a blocking call.
type clientStream struct {
	stream

	pool  *Pool
	timer *time.Timer   // for the deadline
	woken chan struct{} // one token: tells a blocked Head or Next to check again

	sendMu   sync.Mutex
	ex       *l7.Exchange // nil once Close was called
	body     requestBody
	scratch  []byte
	switched bool // the protocol was switched, so the body may be read

	queuedAt int64 // guarded by the pool's lock while queued; 0 if never queued

	mu         sync.Mutex
	generation uint64 // counts the exchanges that used x
	on         *clientConn
	onID       uint32 // stream ID; 0 until the stream is open
	started    bool   // Head was called
	inUse      bool   // by the pool or a connection
	closed     bool   // Close was called
	released   bool   // Close has finished with x
	isSent     bool   // nothing more will be sent on this stream
	detaching  bool
	retry      bool // the request will be retried
	attempts   int
	opened     bool // the remote side may have processed the request on this stream
	repeated   bool // the same, for an earlier stream
	dialed     l7.Dialing
	deadline   int64
	fires      int64       // when the timer fires; 0 if it is not set
	connectBy  time.Time   // a copy of ex.ConnectBy
	giveUp     *time.Timer // enforces ConnectBy if the exchange was queued

	interim      []*responseHead
	interimCount int
	head         responseHead
	hasHead      bool // the final head has arrived
	headReturned bool
	trailerHead  responseHead
	failed       *l7.Error
	cancelled    bool // failed takes precedence over what was received
	headWaker    l7.Waker
	isBlocked    bool // the consumer waits for woken
	checkClient  bool // the consumer must check whether the client has disconnected
	lastReceived int64
}

// start prepares x for an exchange.
func (x *clientStream) start(ex *l7.Exchange) {
	x.sendMu.Lock()
	x.ex, x.switched = ex, false
	x.body.begin(ex.Body)
	x.sendMu.Unlock()
	x.mu.Lock()
	x.generation++
	x.queuedAt = 0
	x.on, x.onID, x.attempts, x.deadline, x.interimCount, x.lastReceived = nil, 0, 0, 0, 0, 0
	x.started, x.inUse, x.closed, x.released, x.isSent, x.detaching, x.retry = false, false, false, false, false, false, false
	x.hasHead, x.headReturned, x.cancelled, x.isBlocked, x.checkClient = false, false, false, false, false
	x.failed, x.headWaker = nil, nil
	x.opened, x.repeated, x.dialed = false, false, l7.Dialing{}
	x.trailerHead.Fields = x.trailerHead.Fields[:0]
	x.mu.Unlock()
}

// Blocking implements [l7.Body].
func (*clientStream) Blocking() bool { return false }

// Sent implements [l7.Call].
func (x *clientStream) Sent() bool {
	x.mu.Lock()
	defer x.mu.Unlock()
	return x.opened || x.repeated
}

// SetDeadline implements [l7.Call].
func (x *clientStream) SetDeadline(t time.Time) {
	x.mu.Lock()
	defer x.mu.Unlock()
	x.startTimer(t)
}

// Dialed implements [l7.Call].
func (x *clientStream) Dialed() l7.Dialing {
	x.mu.Lock()
	defer x.mu.Unlock()
	return x.dialed
}

// blockedConsumer is the Waker of a consumer that is blocked.
type blockedConsumer clientStream

// Wake implements [l7.Waker].
func (b *blockedConsumer) Wake() {
	select {
	case b.woken <- struct{}{}:
	default:
	}
}

// block waits until the blockedConsumer is woken, and then checks the client if a check is due.
func (x *clientStream) block() {
	x.mu.Lock()
	x.isBlocked = true
	x.mu.Unlock()
	<-x.woken
	x.mu.Lock()
	check := x.checkClient && !x.switched // a tunnel's client may half-close, and its body reports a disconnect
	x.isBlocked, x.checkClient = false, false
	x.mu.Unlock()
	if client := x.ex.Client; check && client != nil && client.Gone() {
		x.abort(errClientGone)
	}
}

// Head implements [l7.Response]. The first call acquires a connection.
func (x *clientStream) Head(w l7.Waker) (*l7.ResponseHead, error) {
	x.mu.Lock()
	if !x.started {
		x.started = true
		if x.failed == nil {
			x.inUse, x.connectBy = true, x.ex.ConnectBy
			x.startTimer(x.ex.Deadline)
			x.mu.Unlock()
			x.pool.assign(x)
			x.mu.Lock()
		}
	}
	for {
		switch {
		case x.cancelled:
		case len(x.interim) > 0:
			h := x.interim[0]
			x.interim = x.interim[1:]
			x.mu.Unlock()
			return &h.ResponseHead, nil
		case x.hasHead && !x.headReturned:
			x.headReturned = true
			x.mu.Unlock()
			return &x.head.ResponseHead, nil
		case x.failed == nil && w != nil:
			x.headWaker = w
			x.mu.Unlock()
			return nil, l7.ErrPending
		case x.failed == nil:
			x.headWaker = (*blockedConsumer)(x)
			x.mu.Unlock()
			x.block()
			x.mu.Lock()
			continue
		}
		if x.cancelledAtDeadline() {
			x.failed = &l7.Error{Reason: l7.Timeout, Err: x.failed.Err}
		}
		err := x.failed
		x.mu.Unlock()
		return nil, err
	}
}

// limitWait enforces ConnectBy each time x is queued. The dial is shared with other exchanges, so it continues regardless.
func (x *clientStream) limitWait() {
	x.mu.Lock()
	defer x.mu.Unlock()

	if x.closed || x.connectBy.IsZero() {
		return
	}

	if x.giveUp != nil {
		x.giveUp.Stop()
	}

	generation := x.generation
	x.giveUp = time.AfterFunc(time.Until(x.connectBy), func() { x.pool.giveUp(x, generation) })
}

// cancelledAtDeadline reports whether the upstream's timer fired before ours. A gRPC server resets a call
// when its copy of the deadline, which is rounded down, expires. x.mu must be held.
func (x *clientStream) cancelledAtDeadline() bool {
	reset, ok := errors.AsType[*ResetError](x.failed.Err)
	return ok && reset.Code == Cancelled && x.deadline != 0 && sock.Nanotime()+int64(time.Millisecond) >= x.deadline
}

// Next implements [l7.Body].
func (x *clientStream) Next(limit int, w l7.Waker) ([]byte, error) {
	waker := w
	if w == nil {
		waker = (*blockedConsumer)(x)
	}
	for {
		x.mu.Lock()
		failed := x.failed
		if !x.cancelled && x.on != nil {
			failed = nil // return the data received before the failure first
		}
		x.mu.Unlock()
		if failed != nil {
			return nil, failed
		}
		view, err := x.stream.Next(limit, waker)
		switch {
		case err == nil, err == io.EOF: //nolint:errorlint // io.EOF is never wrapped, by contract
			if len(view) > 0 {
				x.ex.MarkProgress()
			}
			return view, err
		case err != l7.ErrPending: //nolint:errorlint // never wrapped, by contract
			return nil, asUpstreamError(l7.AsError(err))
		case w != nil:
			return nil, err
		}
		x.block()
	}
}

// Trailers implements [l7.Body].
func (x *clientStream) Trailers() http1.Fields {
	x.mu.Lock()
	defer x.mu.Unlock()
	return x.trailerHead.Fields
}

// takeHeadWaker returns the Waker that waits for a head, to be woken without the lock. x.mu must
// be held.
func (x *clientStream) takeHeadWaker() l7.Waker {
	w := x.headWaker
	x.headWaker = nil
	return w
}

// failUnassigned ends an exchange that has no stream.
func (x *clientStream) failUnassigned(e *l7.Error) {
	if e == errWaiting || e == errWaitedLong {
		x.pool.cfg.Counters.Waiting.Add(1)
	}
	x.mu.Lock()
	if x.failed == nil {
		x.failed = e
	}
	x.inUse = false
	released := x.released
	w := x.takeHeadWaker()
	x.mu.Unlock()
	wake(w)
	if released {
		x.put()
	}
}

// startTimer starts the timer for the deadline. x.mu must be held.
func (x *clientStream) startTimer(deadline time.Time) {
	if deadline.IsZero() {
		x.deadline = 0 // a running timer will find nothing to do
		return
	}
	x.deadline = max(1, 1+int64(deadline.Sub(sock.TimeOf(1))))
	if x.fires == 0 || x.fires > x.deadline {
		x.armTimer(sock.Nanotime())
	}
}

// armTimer sets the timer, which stays set across exchanges, because setting it each time costs 2.5% of a
// request. It fires within a second, because it keeps x in memory. x.mu must be held.
func (x *clientStream) armTimer(now int64) {
	left := min(time.Duration(x.deadline-now), time.Second)
	x.fires = now + int64(left)
	if x.timer == nil {
		x.timer = time.AfterFunc(left, x.onDeadline)
	} else {
		x.timer.Reset(left)
	}
}

// tick is called about once a second while the stream is open. received is the byte count so far.
func (x *clientStream) tick(uc *clientConn, id uint32, received int64) {
	x.sendMu.Lock()
	x.mu.Lock()
	if x.on != uc || x.onID != id || x.closed {
		x.mu.Unlock()
		x.sendMu.Unlock()
		return
	}
	if received != x.lastReceived {
		x.lastReceived = received
		x.ex.MarkProgress()
	}
	timedOut := x.ex.TimedOut(x.ex.IdleLimits(&x.pool.cfg.PoolConfig))
	if x.isBlocked {
		x.checkClient = true
		(*blockedConsumer)(x).Wake()
	}
	generation := x.generation
	x.mu.Unlock()
	x.sendMu.Unlock()
	if timedOut {
		uc.count.Idle.Add(1)
		x.abortGeneration(generation, errSilent)
	}
}

// attach puts x on a connection. It reports false if the exchange is over. The pool's lock must be
// held.
func (x *clientStream) attach(uc *clientConn) bool {
	x.mu.Lock()
	defer x.mu.Unlock()
	if x.closed || x.failed != nil {
		return false
	}
	x.on, x.onID, x.isSent, x.detaching, x.retry = uc, 0, false, false, false
	x.stream.begin(&uc.conn, x)
	x.expected = 0 // no data may arrive before the head
	x.waker = (*endWithoutHead)(x)
	x.Wake()
	return true
}

// endWithoutHead is the body's Waker until a head arrives. Only the end of the stream can wake it.
type endWithoutHead clientStream

// Wake implements [l7.Waker].
func (e *endWithoutHead) Wake() {
	x := (*clientStream)(e)
	x.mu.Lock()
	uc, id := x.on, x.onID
	invalid := uc != nil && id != 0 && !x.hasHead && x.failed == nil && !x.retry && !x.closed
	x.mu.Unlock()
	if !invalid {
		return
	}
	uc.mu.Lock()
	invalid = uc.streams.get(id) == &x.stream && x.ended
	if invalid {
		x.ended = false // so that the reset takes effect
	}
	uc.mu.Unlock()
	if invalid {
		uc.refuseResponse(x, id, errResponseOrder)
	}
}

// writeHead implements streamOwner.
func (x *clientStream) writeHead() (bool, error) {
	x.sendMu.Lock()
	defer x.sendMu.Unlock()
	if x.ex == nil {
		return false, errClosed
	}
	uc := x.on // it doesn't change while the writer has the stream
	id, err := uc.newID(x)
	if err != nil {
		return false, err
	}
	x.mu.Lock()
	failed, waited := x.failed, x.queuedAt != 0
	if failed == nil {
		x.onID, x.opened, x.repeated = id, true, x.repeated || x.opened
	}
	x.mu.Unlock()
	if failed != nil {
		return false, failed
	}
	x.awaitsGrant, x.replayable = x.ex.AwaitReady, x.ex.Replay // the reader can't see the stream yet
	if !uc.open(&x.stream, id) {
		return false, uc.closedError()
	}
	uc.nextID += 2
	x.body.at = 0
	if waited && x.ex.Sender != nil {
		x.ex.Sender.Connected()
	}
	end := x.ex.Body == nil
	mark := uc.beginHead()
	uc.out = appendRequest(uc.enc, uc.out, x.ex, &x.scratch, x.pool.cfg.HTTP1)
	uc.endHead(mark, id, end)
	x.ex.MarkProgress()
	return end, nil
}

// pull implements streamOwner.
func (x *clientStream) pull(limit int) ([]byte, error) {
	x.sendMu.Lock()
	defer x.sendMu.Unlock()
	switch {
	case x.ex == nil:
		return nil, errClosed
	case x.ex.Upgrade != "" && !x.switched:
		return nil, l7.ErrPending
	}
	view, err := x.body.next(limit, &x.stream)
	if len(view) > 0 {
		x.ex.MarkProgress()
	}
	return view, err
}

// trailers implements streamOwner.
func (x *clientStream) trailers() http1.Fields {
	x.sendMu.Lock()
	defer x.sendMu.Unlock()
	if x.ex == nil || x.ex.Upgrade != "" {
		return nil
	}
	return x.body.trailers()
}

// pullFailed implements streamOwner. Either the request body failed or no stream could be opened.
func (x *clientStream) pullFailed(err error) ErrCode {
	x.streamEnded(l7.AsError(err), false)
	return Cancelled
}

// written implements streamOwner.
func (x *clientStream) written() {
	x.mu.Lock()
	x.isSent = true
	uc := x.on
	x.mu.Unlock()
	x.detachIfDone(uc)
}

// onReset implements streamOwner.
func (x *clientStream) onReset(err *l7.Error) {
	x.mu.Lock()
	uc := x.on
	x.mu.Unlock()
	uc.mu.Lock()
	complete := x.ended
	uc.mu.Unlock()
	x.streamEnded(err, complete)
	x.detachIfDone(uc)
}

// streamEnded handles the end of the stream. It does nothing if the response is complete, and otherwise retries or fails the exchange.
func (x *clientStream) streamEnded(err *l7.Error, complete bool) {
	x.sendMu.Lock()
	x.mu.Lock()
	if unprocessed(err) && x.onID != 0 && !x.hasHead && x.interimCount == 0 {
		x.opened = false
	}
	switch {
	case complete || x.failed != nil:
	case x.mayRetry(err):
		x.retry = true
		x.attempts++
		x.ex.Record.Retried = true
	default:
		x.failed = asUpstreamError(err)
	}
	w := x.takeHeadWaker()
	x.mu.Unlock()
	x.sendMu.Unlock()
	wake(w)
}

// mayRetry reports whether the request can be retried. It can if the remote side did not process it, or if it is http1.Repeatable
// and a previously working connection broke before the first response byte. Both locks must be held.
func (x *clientStream) mayRetry(err *l7.Error) bool {
	if x.ex == nil || x.closed || x.hasHead || x.interimCount > 0 || x.attempts+1 >= maxAttempts || x.body.incomplete {
		return false
	}
	if reset, ok := errors.AsType[*ResetError](err.Err); ok {
		return reset.Code == RefusedStream
	}
	_, violation := errors.AsType[*ConnError](err.Err)
	worked := x.on.worked.Load()
	if violation && !worked {
		return false // the remote side does not speak HTTP/2
	}
	if err == errUnprocessed || x.onID == 0 && err.Reason == l7.UpstreamReset {
		return true
	}
	return err.Reason == l7.UpstreamReset && !violation && worked && x.attempts == 0 && x.ex.Body == nil && http1.Repeatable(x.ex.Request.Method)
}

// recycle implements streamOwner. No connection references the stream anymore.
func (x *clientStream) recycle() {
	x.mu.Lock()
	uc, retry := x.on, x.retry && !x.closed && x.failed == nil
	x.on, x.onID, x.retry = nil, 0, false
	x.inUse = retry
	unused := x.released && !retry
	x.mu.Unlock()
	x.pool.leave(uc)
	switch {
	case retry:
		x.pool.assign(x)
	case unused:
		x.put()
	}
}

// asUpstreamError refines the reason of a connection's error.
func asUpstreamError(e *l7.Error) *l7.Error {
	if reset, ok := errors.AsType[*ResetError](e.Err); ok && reset.Code == RefusedStream {
		return &l7.Error{Reason: l7.Overload, Detail: "the instance is not accepting more requests", Err: e.Err}
	}
	if _, violation := errors.AsType[*ConnError](e.Err); violation && e.Reason == l7.UpstreamReset {
		return &l7.Error{Reason: l7.UpstreamProtocol, Err: e.Err}
	}
	return e
}

// unprocessed reports whether e means that the upstream did not process the request.
func unprocessed(e *l7.Error) bool {
	reset, ok := errors.AsType[*ResetError](e.Err)
	return e == errUnprocessed || ok && reset.Code == RefusedStream
}

var (
	errClientGone  = &l7.Error{Reason: l7.ClientGone}
	errClosed      = &l7.Error{Reason: l7.EarlyResponse}
	errDeadline    = &l7.Error{Reason: l7.Timeout}
	errSilent      = &l7.Error{Reason: l7.Timeout, Detail: "the stream was idle for too long"}
	errWaiting     = &l7.Error{Reason: l7.Overload, Detail: "too many requests are waiting for a stream to the selected instance"}
	errWaitedLong  = &l7.Error{Reason: l7.Overload, Detail: "timed out waiting for a free stream to the selected instance"}
	errNoConnect   = &l7.Error{Reason: l7.UpgradeRefused, Detail: "the instance does not support WebSockets over HTTP/2"}
	errUnprocessed = &l7.Error{Reason: l7.UpstreamReset, Err: errors.New("the upstream sent GOAWAY without processing the request")}
)
