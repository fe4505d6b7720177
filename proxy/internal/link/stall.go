package link

import (
	"sync"
	"time"

	"github.com/meshd/meshd/proxy/dial"
)

const (
	// stallCheck is how often an overdue setup checks whether the other host still acknowledges.
	stallCheck = 500 * time.Millisecond
	// stallProbe is the interval of the keepalive probes that make it do so. The kernel supports none shorter.
	stallProbe = time.Second
	// suspectedStall is how long an acknowledged request counts as a stall, before the first probe has had its reply.
	suspectedStall = 2 * time.Second
	// provenStall is how long a stall outlasts its latest evidence. Once the paused proxy's accept queue is full, its kernel
	// ignores new connections, which can then provide no more.
	provenStall = time.Minute
)

// stallWatch tells a paused or overloaded proxy from an unreachable host while a handshake or a new stream is overdue: the
// former's kernel keeps acknowledging.
type stallWatch struct {
	conn  *Conn
	start time.Time

	mu      sync.Mutex
	timer   *time.Timer
	probing bool
	stopped bool
}

// watchStall watches d for a setup that started at the given time, until stop is called.
func watchStall(d *Conn, start time.Time) (stop func()) {
	w := &stallWatch{conn: d, start: start}

	w.mu.Lock()
	defer w.mu.Unlock()

	w.timer = time.AfterFunc(stallCheck-time.Since(start), w.check)

	return w.stop
}

func (w *stallWatch) check() {
	w.mu.Lock()
	defer w.mu.Unlock()

	if w.stopped {
		return
	}

	w.timer.Reset(stallCheck)

	if !w.probing {
		w.probing = true

		keepAlive := dial.KeepAlive()
		keepAlive.Idle, keepAlive.Interval = stallProbe, stallProbe
		w.conn.SetKeepAlive(keepAlive)
	}

	state := w.conn.AckState()

	switch attempts := &w.conn.Endpoint.Attempts; {
	case state.Retransmits > 1 && state.SinceAck >= time.Second:
		// Other sessions can get through before this one's next retransmission, so report the outage now.
		attempts.interruptedAt.set(0)
	case state.RTT == 0, state.Retransmits > 0, state.SinceAck > stallProbe+stallCheck:
	case time.Since(w.start)-state.SinceAck >= stallProbe-stallCheck/2+state.RTT:
		attempts.noteStall(provenStall)
	case !state.Queued:
		attempts.noteStall(suspectedStall)
	}
}

func (w *stallWatch) stop() {
	w.mu.Lock()
	defer w.mu.Unlock()

	w.stopped = true
	w.timer.Stop()

	if w.probing {
		w.conn.SetKeepAlive(dial.KeepAlive())
	}
}
