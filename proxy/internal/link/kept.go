package link

import (
	"context"
	"errors"
	"os"
	"slices"
	"sync"
	"time"

	"github.com/meshd/meshd/proxy/sock"
)

// The caller's limits on kept links (ADR 0045).
const (
	// MaxIdle is the size of one endpoint's pool.
	MaxIdle = 64
	// IdleTimeout is how long a caller keeps an idle link.
	IdleTimeout = 30 * time.Second
	// MaxAge is the age from which a caller opens no more streams on a link, so that traffic keys are replaced regularly.
	MaxAge = 5 * time.Minute
	// DoneTimeout is how long a link may take to become ready after a session, before it is closed instead.
	DoneTimeout = time.Second
	// ackTimeout is how long, in addition to the time that its handshake took, a reused link may go without a TCP acknowledgment.
	// It covers a delayed ACK or one retransmission.
	ackTimeout = 300 * time.Millisecond
)

// keptPool holds the idle TCP links from one source to one endpoint. It is safe for concurrent use, and the zero value is empty.
type keptPool struct {
	mu      sync.Mutex
	idle    []idleLink  // the most recently used link is last
	timer   *time.Timer // pending while there are idle links
	retired bool
}

type idleLink struct {
	conn  *Conn
	until time.Time
}

// take removes and returns the most recently used link, or nil.
func (p *keptPool) take() *Conn {
	p.mu.Lock()
	defer p.mu.Unlock()
	last := len(p.idle) - 1
	if last < 0 {
		return nil
	}
	d := p.idle[last].conn
	p.idle = slices.Delete(p.idle, last, last+1)
	d.idle.Store(false)
	return d
}

// put adds a link, and reports whether there was room for it.
func (p *keptPool) put(d *Conn) bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.retired || len(p.idle) >= MaxIdle {
		return false
	}
	d.idle.Store(true)
	if p.idle = append(p.idle, idleLink{d, time.Now().Add(IdleTimeout)}); p.timer == nil {
		p.timer = time.AfterFunc(IdleTimeout, func() { p.expire(time.Now()) })
	}
	return true
}

// expire closes the links whose idle timeout has passed at now, and schedules the next check.
func (p *keptPool) expire(now time.Time) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.idle = slices.DeleteFunc(p.idle, func(l idleLink) bool {
		if l.until.After(now) {
			return false
		}
		_ = l.conn.Close()
		return true
	})
	switch {
	case p.timer == nil:
	case len(p.idle) > 0:
		p.timer.Reset(time.Until(p.idle[0].until))
	default:
		p.timer.Stop()
		p.idle, p.timer = nil, nil
	}
}

// flush closes all idle links.
func (p *keptPool) flush() { p.expire(time.Now().Add(IdleTimeout)) }

// retire closes the idle links now, and the others when their sessions end.
func (p *keptPool) retire() {
	p.mu.Lock()
	p.retired = true
	p.mu.Unlock()
	p.flush()
}

// reuseKept opens a TCP session on an idle link. It always waits for the receipt, so a link that died while it was idle is detected
// before anything is read from the client. In that case, or if there is no idle link, it returns errNeedsLink.
func (e *Endpoint) reuseKept(ctx context.Context) (Stream, error) {
	d := e.kept.take()
	for d != nil && !d.reusable() {
		_ = d.Close()
		d = e.kept.take()
	}

	if d == nil {
		return nil, errNeedsLink
	}

	opened := time.Now()
	stream := d.Auth.SessionStream(d.Auth.Frames.Open(openOf(ctx, true)))

	err := awaitKeptReceipt(ctx, d, stream, opened)
	if err == nil {
		return stream, nil
	}

	sock.Reset(d)
	if ctx.Err() != nil || errors.Is(err, ErrAppUnavailable) || errors.Is(err, ErrDenied) || IsRefusal(err) {
		return nil, err
	}

	e.kept.flush() // the other links have been idle for longer, and have most likely died, too

	return nil, errNeedsLink
}

// awaitKeptReceipt is awaitReceipt for a reused link. If the other host doesn't even acknowledge the open frame, it gives up early.
func awaitKeptReceipt(ctx context.Context, d *Conn, stream Stream, opened time.Time) error {
	session := stream.Conn()
	stop := context.AfterFunc(ctx, func() { _ = session.Close() })
	_ = session.SetReadDeadline(time.Now().Add(d.handshake + ackTimeout)) // if this fails, so does Read

	err := d.Endpoint.readReceipt(ctx, stream, opened)
	if errors.Is(err, os.ErrDeadlineExceeded) && !d.Unacknowledged() {
		_ = session.SetReadDeadline(time.Now().Add(d.Endpoint.reuseTimeout()))
		err = d.Endpoint.readReceipt(ctx, stream, opened)
	}

	_ = session.SetReadDeadline(time.Time{})
	if !stop() {
		return ctx.Err()
	}

	return err
}

// keep returns the link of a finished session to the pool, or closes it.
func (e *Endpoint) keep(d *Conn) {
	plan := e.manager.Plan

	// Mesh gateways authorize, count and balance connections, so each session to a peer mesh gets its own.
	if plan.Peer(e.Service) != nil || !d.Auth.Reusable(time.Now(), plan.Trust(), MaxAge) || !e.kept.put(d) {
		_ = d.Close()
	}
}
