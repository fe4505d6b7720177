package waitq

import (
	"net"
	"sync/atomic"
	"time"

	"github.com/meshd/meshd/proxy/sock"
)

const (
	// sendTime is how long a queued client may take to send its data. One that stays open for longer expects a response.
	sendTime = 250 * time.Millisecond
	// keepAliveIdle is the earliest time at which the kernel probes a client. The reply then hides when its FIN arrived.
	keepAliveIdle = 9 * time.Second
)

// Client is the connection of a waiting call's client.
type Client interface {
	// Closed reports whether the client has closed, half-closed or reset the connection.
	Closed() bool
	// Silence returns the times since the client last sent data and since it last sent anything. ok is false if they are unknown.
	Silence() (sinceData, sincePacket time.Duration, ok bool)
}

// Socket implements Client for an accepted connection.
type Socket struct{ net.Conn }

// Closed implements Client.
func (s Socket) Closed() bool {
	closed := true
	sock.Control(s.Conn, func(fd uintptr) { closed = sock.ClosedByPeer(fd) })

	return closed
}

// Silence implements Client.
func (s Socket) Silence() (sinceData, sincePacket time.Duration, ok bool) {
	socket, ok := sock.Bare(s.Conn).(interface{ AckState() sock.AckState })
	if !ok || s.LocalAddr().Network() != "tcp" {
		return 0, 0, false
	}

	state := socket.AckState()

	return state.SinceData, state.SinceAck, true
}

// Waiter is a call's state across all the queues that it waits in. Set the exported fields before its first wait.
type Waiter struct {
	// Client carries only this call. It may be nil.
	Client Client
	// IsHTTP is set for a request, which is dropped once its client has timed out. It must not be set for Pacer.Enqueue.
	IsHTTP bool
	// Backlog counts the call in Lane while it waits. It may be nil.
	Backlog *Backlog
	Lane    Lane

	since time.Time
	timer *time.Timer
	// expectsResponse is set once the client has stayed open for sendTime.
	expectsResponse, inspected, gaveUp atomic.Bool
}

// firstWait returns when the call first had to wait. w may be nil.
func (w *Waiter) firstWait(now time.Time) time.Time {
	if w == nil {
		return now
	}

	if w.since.IsZero() {
		w.since = now
	}

	return w.since
}

// StartWait starts one of the call's waits, which EndWait ends. w may be nil.
func (w *Waiter) StartWait() {
	if w == nil {
		return
	}

	w.Backlog.add(w.Lane, 1)

	if w.Client != nil && !w.inspected.Load() {
		now := time.Now()
		w.timer = time.AfterFunc(sendTime-now.Sub(w.firstWait(now)), w.inspect)
	}
}

// EndWait ends the wait that StartWait has started. w may be nil.
func (w *Waiter) EndWait() {
	if w == nil {
		return
	}

	w.Backlog.add(w.Lane, -1)

	if w.timer != nil {
		w.timer.Stop()
		w.timer = nil
	}
}

// inspect finds out whether the client expects a response. It may already have timed out in an earlier queue, or in the kernel's.
func (w *Waiter) inspect() {
	defer w.inspected.Store(true)

	if !w.Client.Closed() {
		w.expectsResponse.Store(true)
		return
	}

	sinceData, sincePacket, _ := w.Client.Silence()
	stayedOpen := sinceData - sincePacket
	w.expectsResponse.Store(stayedOpen >= sendTime && stayedOpen < keepAliveIdle)
}

// checkGaveUp reports whether the client has closed after waiting in silence, as it does after a timeout. That is no proof:
// a one-way sender that lingers looks the same. w may be nil.
func (w *Waiter) checkGaveUp() bool {
	switch {
	case w == nil || !w.expectsResponse.Load():
		return false
	case w.gaveUp.Load():
		return true
	case !w.Client.Closed():
		return false
	}

	sinceData, _, known := w.Client.Silence()
	if known && sinceData < time.Since(w.since)-sendTime { // it kept sending
		w.expectsResponse.Store(false)
		return false
	}

	w.gaveUp.Store(true)

	return true
}
