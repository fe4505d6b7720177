package l7

import (
	"cmp"
	"context"
	"errors"
	"os"
	"time"

	"github.com/meshd/meshd/proxy/http1"
	"github.com/meshd/meshd/proxy/internal/waitq"
	"github.com/meshd/meshd/proxy/multiplex"
	"github.com/meshd/meshd/proxy/sock"
)

// This file chooses the connection for a clientRequest, and decides whether it may try another.

// connect acquires a connection and sends the request on it. It uses an idle connection
// if reuse is set and one works, and otherwise dials a new one.
func (r *clientRequest) connect(reuse bool) error {
	r.channel = nil
	share := reuse && r.pool.cfg.Shared != nil
	if share {
		if sent, err := r.sendShared((*multiplex.Group).TakePacked); sent || err != nil {
			return err
		}
	}
	for reuse {
		conn := r.pool.popPrivate(r.ex.owner())
		if conn != nil {
			r.login = true
		} else if conn = r.popIdle(); conn == nil {
			break
		}
		if sent, err := r.sendOnIdle(conn); sent || err != nil {
			return err
		}
		r.pool.serverExpires.Store(true)
		conn.Close()
	}
	if share {
		if sent, err := r.sendShared((*multiplex.Group).TakeIdle); sent || err != nil {
			return err
		}
	}
	conn, err := r.dial(reuse, share && r.shareable())
	switch {
	case errors.Is(err, waitq.ErrReused):
		return r.sendOnFreed()
	case errors.Is(err, waitq.ErrClientLeft):
		return &Error{Reason: ClientGone, Err: err}
	case err != nil:
		return &Error{Reason: ConnectFailed, Err: NoEOF(err)}
	}
	r.channel, _ = conn.Socket().(*multiplex.Channel)
	if !r.use(conn, false) {
		return errCanceled
	}
	if r.ex.Sender != nil {
		r.ex.Sender.Connected()
	}
	r.send()
	return nil
}

// sendOnIdle sends the request on a previously idle connection. It returns false if the connection is stale and nothing was sent.
func (r *clientRequest) sendOnIdle(conn *sock.DeadlineConn) (sent bool, err error) {
	simple := r.fitsOneWrite()
	if !simple && !conn.Idle() {
		return false, nil
	}
	if !r.use(conn, true) {
		return false, errCanceled
	}
	if !simple {
		r.send()
	} else {
		r.unsent = true // until SendRequest
		n, err := conn.RoundTrip((*roundTrip)(r), r.body.deadline, r.body.check)
		switch {
		case n > 0:
			r.body.buf.W = n
			r.ex.MarkProgress()
		case errors.Is(err, sock.ErrStale):
			return false, nil
		case r.early != nil: // the body was canceled
			return false, r.early
		case !r.unsent:
			r.early = err
		case errors.Is(err, os.ErrDeadlineExceeded): // the other idle connections would fare no better
			return false, err
		}
	}
	if r.unsent {
		r.ex.Record.Retried = true
	}
	return !r.unsent, nil
}

func (r *clientRequest) connectBy() time.Time { return cmp.Or(r.ex.ConnectBy, r.ex.Deadline) }

func (r *clientRequest) dial(reuse, mayShare bool) (*sock.DeadlineConn, error) {
	ctx, cancel := context.WithCancel(context.Background())
	defer cancel()
	if by := r.connectBy(); !by.IsZero() {
		limited, stop := context.WithDeadline(ctx, by)
		defer stop()
		ctx = limited
	}
	r.mu.Lock()
	r.cancelDial = cancel
	cancelled := r.cancelled
	r.mu.Unlock()
	if cancelled != None {
		return nil, errCanceled
	}
	if mayShare {
		ctx = context.WithValue(ctx, mayShareKey{}, true)
	}
	ctx = waitq.WithCall(ctx, r.waitingCall(reuse, mayShare))
	var trace DialTrace
	began := sock.Nanotime()
	conn, err := r.pool.dial(trace.Context(ctx))
	r.dialed = trace.Since(began)
	r.mu.Lock()
	r.cancelDial = nil
	r.mu.Unlock()
	return conn, err
}

// use makes conn the exchange's connection. It returns false if the exchange was canceled.
func (r *clientRequest) use(conn *sock.DeadlineConn, reused bool) bool {
	r.conn, r.body.conn, r.reused = conn, conn, reused
	r.writer = bodyWriter{conn: conn, idle: r.body.responseIdle, ex: r.ex}
	r.mu.Lock()
	r.current = conn
	cancelled := r.cancelled
	r.mu.Unlock()
	if cancelled != None {
		conn.Abort()
		return false
	}
	return true
}

// safeToRetry reports whether this is the one case in which a retry is safe: a reused connection closed
// before the first response byte, and the request is repeatable.
func (r *clientRequest) safeToRetry(err error) bool { return r.closedOnReuse(err) && r.repeatable() }

// closedOnReuse reports whether err means that the server closed a reused connection before the first response byte.
func (r *clientRequest) closedOnReuse(err error) bool {
	_, refused := errors.AsType[*http1.Error](err)
	gaveUp := r.cancelReason() != None || errors.Is(err, os.ErrDeadlineExceeded) || errors.Is(err, errClientGone)

	return r.reused && r.body.buf.W == 0 && !refused && !gaveUp
}
