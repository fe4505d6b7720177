package http2

import (
	"github.com/meshd/meshd/proxy/l7"
	"github.com/meshd/meshd/proxy/sock"
)

// Cancel implements [l7.Body].
func (x *clientStream) Cancel(r l7.Reason) {
	if r != l7.None {
		x.abort(&l7.Error{Reason: r})
	}
}

// abort ends the exchange from this side. Data that was received and not returned is dropped,
// unless the response was returned to its end. Only the consumer may call it.
func (x *clientStream) abort(e *l7.Error) {
	x.mu.Lock()
	generation := x.generation
	x.mu.Unlock()
	x.abortGeneration(generation, e)
}

// abortGeneration is abort for any goroutine. It does nothing if x is used for another exchange by
// now.
func (x *clientStream) abortGeneration(generation uint64, e *l7.Error) {
	x.mu.Lock()
	if x.generation != generation || x.closed || x.cancelled || x.isComplete(true) {
		x.mu.Unlock()
		return
	}
	x.cancelled = true
	x.failed = e
	queued := x.inUse && x.on == nil
	uc, bodyWaker := x.beginStreamReset(e)
	w := x.takeHeadWaker()
	x.mu.Unlock()
	switch {
	case uc != nil:
		uc.finishReset(&x.stream, e, bodyWaker)
	case queued:
		x.pool.unqueue(x, generation)
	}
	wake(w)
}

// isComplete reports whether all of the response came, and with returned also whether the consumer
// got all of it. x.mu must be held.
func (x *clientStream) isComplete(returned bool) bool {
	if x.on == nil || returned && !x.headReturned {
		return false
	}
	x.on.mu.Lock()
	defer x.on.mu.Unlock()
	return x.ended && (!returned || x.readToEnd || x.head.NoBody)
}

// beginStreamReset resets the stream, if there is one that is not over. If uc is not nil, the caller
// must call uc.finishReset with w after it has released x.mu. The lock must be held since the last
// look at x.on: otherwise the stream could be that of another exchange.
func (x *clientStream) beginStreamReset(e *l7.Error) (uc *clientConn, w l7.Waker) {
	if x.on == nil || x.detaching {
		return nil, nil
	}
	code := Cancelled
	w, ok := x.on.beginReset(&x.stream, x.onID, e, &code)
	if !ok {
		return nil, nil
	}
	return x.on, w
}

// onDeadline is called by the timer. It may be early, and the deadline that of another exchange.
func (x *clientStream) onDeadline() {
	x.mu.Lock()
	now := sock.Nanotime()
	over, generation := x.deadline != 0 && now >= x.deadline, x.generation
	if x.fires = 0; x.deadline != 0 && !over {
		x.armTimer(now)
	}
	x.mu.Unlock()
	if over {
		x.abortGeneration(generation, errDeadline)
	}
}

// Close implements [l7.Response].
func (x *clientStream) Close() {
	x.mu.Lock()
	x.closed = true
	if x.giveUp != nil {
		x.giveUp.Stop()
	}
	x.deadline, x.headWaker, x.giveUp = 0, nil, nil
	queued, generation := x.inUse && x.on == nil, x.generation
	reason := l7.EarlyResponse
	if x.failed != nil {
		reason = x.failed.Reason
	}
	x.mu.Unlock()
	x.sendMu.Lock() // from here on the writer does not use the exchange
	x.ex = nil
	x.sendMu.Unlock()
	x.body.stop(reason)
	if queued {
		x.pool.unqueue(x, generation)
	}

	x.mu.Lock()
	x.released = true // x may be used again as soon as the lock is released
	uc := x.on
	if uc == nil {
		unused := !x.inUse // otherwise the pool finds out that it is over
		x.mu.Unlock()
		if unused {
			x.put()
		}
		return
	}
	var unfinished *clientConn
	var w l7.Waker
	if !x.isSent || !x.isComplete(false) {
		unfinished, w = x.beginStreamReset(errClosed)
	}
	x.mu.Unlock()
	if unfinished != nil {
		uc.finishReset(&x.stream, errClosed, w)
	}
	x.detachIfDone(uc)
}

// detachIfDone detaches the stream from its connection once nothing more will be sent, and the
// consumer has closed it or the request is to be sent again.
func (x *clientStream) detachIfDone(uc *clientConn) {
	x.mu.Lock()
	done := x.on == uc && x.isSent && (x.closed || x.retry) && !x.detaching
	x.detaching = x.detaching || done
	x.mu.Unlock()
	if done {
		uc.detach(&x.stream)
	}
}

// put gives x back to the pool.
func (x *clientStream) put() {
	x.body.release()
	x.head.clear()
	x.trailerHead.clear()
	x.interim = nil
	select {
	case <-x.woken:
	default:
	}
	x.pool.streams.Put(x)
}
