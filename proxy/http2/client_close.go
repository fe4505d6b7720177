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

// abort ends the exchange locally and drops any unread data, unless the whole
// response has already been returned. Only the consumer may call it.
func (x *clientStream) abort(e *l7.Error) {
	x.mu.Lock()
	generation := x.generation
	x.mu.Unlock()
	x.abortGeneration(generation, e)
}

// abortGeneration is like abort, but any goroutine may call it. It does nothing if x has been reused for another exchange.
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

// isComplete reports whether the whole response has arrived and, if returned is set,
// whether the consumer has read all of it. x.mu must be held.
func (x *clientStream) isComplete(returned bool) bool {
	if x.on == nil || returned && !x.headReturned {
		return false
	}
	x.on.mu.Lock()
	defer x.on.mu.Unlock()
	return x.ended && (!returned || x.readToEnd || x.head.NoBody)
}

// beginStreamReset resets the stream if one is still open. If uc is not nil, the caller must call uc.finishReset with w after releasing
// x.mu. The lock must have been held since x.on was last checked; otherwise, the stream could belong to another exchange.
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

// onDeadline is the timer's callback. It may fire early, or for an earlier exchange's deadline.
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
	x.sendMu.Lock() // after this, the writer no longer uses the exchange
	x.ex = nil
	x.sendMu.Unlock()
	x.body.stop(reason)
	if queued {
		x.pool.unqueue(x, generation)
	}

	x.mu.Lock()
	x.released = true // x may be reused as soon as the lock is released
	uc := x.on
	if uc == nil {
		unused := !x.inUse // otherwise, the pool will notice that it has ended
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

// detachIfDone detaches the stream from its connection once nothing more will be sent, and
// either the consumer has closed it or the request will be retried.
func (x *clientStream) detachIfDone(uc *clientConn) {
	x.mu.Lock()
	done := x.on == uc && x.isSent && (x.closed || x.retry) && !x.detaching
	x.detaching = x.detaching || done
	x.mu.Unlock()
	if done {
		uc.detach(&x.stream)
	}
}

// put returns x to the pool. A token left in woken only makes the next consumer check once more.
func (x *clientStream) put() {
	x.body.release()
	x.head.clear()
	x.trailerHead.clear()
	x.interim = nil
	x.pool.streams.Put(x)
}
