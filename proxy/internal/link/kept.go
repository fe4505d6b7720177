package link

import (
	"context"
	"errors"
	"os"
	"slices"
	"sync"
	"syscall"
	"time"

	"github.com/meshd/meshd/proxy/sock"
)

// The caller's limits on kept links.
const (
	// MaxIdle is the size of one endpoint's pool.
	MaxIdle = 1024
	// maxIdleTotal limits the memory of all pools together, however many descriptors the process has.
	maxIdleTotal = 4096
	// IdleTimeout is how long a caller keeps an idle link. It covers a job that runs every two minutes.
	IdleTimeout = 150 * time.Second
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
	d.Endpoint.manager.idle.Remove(d)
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
	d.Wake() // pooled links are polled more often
	d.Endpoint.manager.idle.Add(d)
	if p.idle = append(p.idle, idleLink{d, time.Now().Add(IdleTimeout)}); p.timer == nil {
		p.timer = time.AfterFunc(IdleTimeout, func() { p.expire(time.Now()) })
	}
	return true
}

// evict closes an idle link, unless a session has just taken it.
func (p *keptPool) evict(d *Conn) {
	p.mu.Lock()
	defer p.mu.Unlock()

	index := slices.IndexFunc(p.idle, func(l idleLink) bool { return l.conn == d })
	if index < 0 {
		return
	}

	p.idle = slices.Delete(p.idle, index, index+1)
	d.Endpoint.manager.idle.Remove(d)
	_ = d.Close()
}

// expire closes the links whose idle timeout has passed at now, and schedules the next check.
func (p *keptPool) expire(now time.Time) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.idle = slices.DeleteFunc(p.idle, func(l idleLink) bool {
		if l.until.After(now) {
			return false
		}
		l.conn.Endpoint.manager.idle.Remove(l.conn)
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
	for d != nil && (!d.reusable() || closedWhileIdle(d)) {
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

	if survivesRefusal(stream, err) {
		go releaseRefused(stream)
		return nil, err
	}

	sock.Reset(d)
	if ctx.Err() != nil || errors.Is(err, ErrAppUnavailable) || errors.Is(err, ErrDenied) || IsRefusal(err) {
		return nil, err
	}

	e.kept.flush() // the other links have been idle for longer, and have most likely died, too

	return nil, errNeedsLink
}

// closedWhileIdle reports whether the destination has closed an idle link, for example to make room. Unlike a link
// that fails silently, that says nothing about the rest of the pool.
func closedWhileIdle(d *Conn) bool {
	closed := true

	sock.Control(d, func(fd uintptr) {
		var first [1]byte

		n, err := sock.Look(fd, first[:])
		closed = n <= 0 && !errors.Is(err, syscall.EAGAIN)
	})

	return closed
}

// awaitKeptReceipt is awaitReceipt for a reused link. If the other host doesn't even acknowledge the open frame, it gives up early.
func awaitKeptReceipt(ctx context.Context, d *Conn, stream Stream, opened time.Time) error {
	session := stream.Conn()
	stop := context.AfterFunc(ctx, func() { _ = session.Close() })
	_ = session.SetReadDeadline(time.Now().Add(d.handshake + ackTimeout)) // if this fails, so does Read

	err := d.Endpoint.readReceipt(ctx, stream, opened)
	if errors.Is(err, os.ErrDeadlineExceeded) && !d.Unacknowledged() {
		defer watchStall(d, opened)()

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
		return
	}

	for _, oldest := range e.manager.idle.Evict(min(e.manager.IdleBudget(), maxIdleTotal), nil) {
		oldest.Endpoint.kept.evict(oldest)
	}

	e.awaitingKept.Serve()
}
