package dataplane

import (
	"context"
	"math"
	"math/rand/v2"
	"sync"
	"time"

	"github.com/meshd/meshd/proxy"
	"github.com/meshd/meshd/proxy/sock"
)

// These constants shape the gradual close of sessions that are still allowed. See DESIGN.md.
const (
	// longPause is the silence after which a session is most likely idle in a pool. It exceeds the idle time after which pools validate
	// a connection before they use it, which is half a second in HikariCP and a second in pgx.
	longPause = 2 * time.Second
	// shortPause is the least silence that counts as a pause between exchanges.
	shortPause = 5 * time.Millisecond
	// maxBusyPoll is the shortest pause that is always noticed after a slow response.
	maxBusyPoll = 100 * time.Millisecond
	// closeLead is the length of the window before a deadline that is known far in advance.
	closeLead = 5 * time.Minute
)

// closeWindow is the period within which a connection must be closed. The zero value means that it may stay open.
type closeWindow struct {
	reason      Reason
	from, until time.Time
	// optional means that only a long pause may be used. Another rule closes the connection if there is none.
	optional bool
}

// earlier returns the window that ends first.
func (w closeWindow) earlier(o closeWindow) closeWindow {
	if w.reason == "" || o.reason != "" && o.until.Before(w.until) {
		return o
	}
	return w
}

// closeSchedule is one connection's part of a window.
type closeSchedule struct {
	window closeWindow
	// The connection is closed in the first suitable pause after start, and otherwise at deadline.
	start, deadline time.Time
	timer           *time.Timer
}

// schedule returns the schedule for a position between 0 and 1. Starts are spread over the first half of the window, and deadlines over
// its last tenth.
func (w closeWindow) schedule(position float64) *closeSchedule {
	length := float64(w.until.Sub(w.from))
	return &closeSchedule{
		window:   w,
		start:    w.from.Add(time.Duration(position * length / 2)),
		deadline: w.until.Add(-time.Duration((1 - position) * length / 10)),
	}
}

// pause returns the silence that is required at now. It shrinks in the second half of the schedule, so a busy session is closed in one
// of its longest pauses, which are more likely to lie between transactions than inside one.
func (s *closeSchedule) pause(now time.Time) time.Duration {
	const shrinkFrom, shrinkUntil = 0.5, 0.9
	progress := float64(now.Sub(s.start)) / float64(s.deadline.Sub(s.start))
	if s.window.optional || progress <= shrinkFrom {
		return longPause
	}
	shrunk := min((progress-shrinkFrom)/(shrinkUntil-shrinkFrom), 1)
	return time.Duration(float64(longPause) * math.Pow(float64(shortPause)/float64(longPause), shrunk))
}

// wait returns how long to wait before the next check, or 0 if the connection should be closed now. It has been silent for idle, and
// busy is set if an exchange may be in progress nevertheless.
func (s *closeSchedule) wait(now time.Time, idle time.Duration, busy bool) time.Duration {
	switch {
	case !now.Before(s.deadline):
		return 0
	case now.Before(s.start):
		return s.start.Sub(now)
	}
	pause := s.pause(now)
	wait := max(pause-idle, 0)
	if busy {
		wait = max(pause, min(idle/2, maxBusyPoll)) // the longer a response takes, the less often we check for it
	}
	// The required pause shrinks while we wait.
	step := min(max(s.deadline.Sub(s.start)/20, shortPause), longPause)
	return min(wait, step, s.deadline.Sub(now))
}

// activityLocked returns the arguments for closeSchedule.wait. Only a TCP session can be between exchanges: the server must have sent
// data last, and that data must have left the socket, because a reset would discard it. c.mu must be held.
func (c *connection) activityLocked(now time.Time) (idle time.Duration, busy bool) {
	if !c.usage.Open.Load() || c.sides[0] == nil {
		return 2 * longPause, true
	}
	if idle, busy = c.lastWrite(now); busy || idle < shortPause {
		return idle, busy
	}
	socket, ok := sock.Bare(c.sides[0]).(interface{ Unsent() bool })
	return idle, ok && socket.Unsent()
}

// drainWindow returns the window of an inbound connection to an instance that was drained with a request to close its sessions. It
// starts with the first review that finds the drain. c.mu must be held.
func (c *reviewState) drainWindow(now time.Time, s *snapshot) (w closeWindow) {
	if !c.fromMeshLocked() {
		return w
	}
	for _, d := range s.config.Drains {
		if d.Covers(&c.inbound.Inbound) {
			w = w.earlier(closeWindow{reason: ReasonDrained, from: now, until: now.Add(d.CloseSessionsWithin.Std())})
		}
	}
	if c.closing != nil {
		if old := c.closing.window; old.reason == w.reason && old.until.Sub(old.from) == w.until.Sub(w.from) {
			return old
		}
	}
	return w
}

// fromMeshLocked reports whether c is an admitted connection from another proxy. A local application's call to an external host is
// inbound too, but has no peer. c.mu must be held.
func (c *reviewState) fromMeshLocked() bool { return c.admitted && c.stream != nil && c.inbound != nil }

// lingerWindow returns the window before a connection to a removed instance, listener or site reaches proxy.LingerTime. c.mu must be held.
func (c *reviewState) lingerWindow(now time.Time) closeWindow {
	if c.left.IsZero() {
		return closeWindow{}
	}
	return upcoming(now, closeWindow{reason: ReasonRemoved, until: c.left.Add(proxy.LingerTime)}, closeLead)
}

// expiryWindow returns the window before a certificate expires on a TCP session that can't switch to a renewed one. c.mu must be held.
func (c *connection) expiryWindow(now time.Time) closeWindow {
	if c.stream == nil || c.authLocked().Renewable() || !c.usage.Open.Load() {
		return closeWindow{}
	}
	until := c.authLocked().Proof().FirstExpiry()
	return upcoming(now, closeWindow{reason: ReasonExpired, until: until, optional: true}, min(closeLead, until.Sub(c.started)/10))
}

// upcoming completes a window that starts lead before its end. It returns the zero window if that is over, or if a later sweep is soon
// enough to find it.
func upcoming(now time.Time, w closeWindow, lead time.Duration) closeWindow {
	if w.from = w.until.Add(-lead); lead <= 0 || now.Before(w.from.Add(-sweepInterval)) || !now.Before(w.until) {
		return closeWindow{}
	}
	return w
}

// scheduleClose starts, moves or cancels the gradual close of a connection that is still allowed under s. Plane.mu must be held.
func (t *connTable) scheduleClose(ctx context.Context, c *connection, now time.Time, s *snapshot) {
	c.mu.Lock()
	defer c.mu.Unlock()
	w := t.shutdownWindow.earlier(c.drainWindow(now, s)).earlier(c.lingerWindow(now))
	if c.ingress != nil {
		w = w.earlier(t.ingressWindow)
	}
	if w.reason == "" {
		w = c.expiryWindow(now)
	}
	if old := c.closing; old != nil {
		if old.window.reason == w.reason && old.window.until.Equal(w.until) {
			return
		}
		old.timer.Stop()
	}
	if c.closing = nil; w.reason == "" || c.cut {
		return
	}
	schedule := w.schedule(rand.Float64()) //nolint:gosec // it only spreads load
	schedule.timer = time.AfterFunc(time.Until(schedule.start), func() { t.tryClose(ctx, c, schedule) })
	c.closing = schedule
}

// tryClose closes a connection if this is a good moment or the last one, and otherwise sets its timer again.
func (t *connTable) tryClose(ctx context.Context, c *connection, schedule *closeSchedule) {
	if !t.live.Has(&c.dormancy.entry) || !c.dueToClose(schedule, time.Now()) {
		return
	}
	reason := schedule.window.reason
	if reason != ReasonDraining {
		c.abort(ctx, reason)
		return
	}
	t.shutdownCuts.mu.Lock() // first, because Drain may read the count as soon as the connection has ended
	defer t.shutdownCuts.mu.Unlock()
	if c.abort(ctx, reason) {
		t.shutdownCuts.n++
	}
}

// cutCount is the number of connections that were closed within a window.
type cutCount struct {
	mu sync.Mutex
	n  int
}

func (c *cutCount) load() int {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.n
}

func (c *connection) dueToClose(schedule *closeSchedule, now time.Time) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.closing != schedule || c.cut || schedule.window.optional && !now.Before(schedule.deadline) {
		return false
	}
	idle, busy := c.activityLocked(now)
	wait := schedule.wait(now, idle, busy)
	if wait > 0 {
		schedule.timer.Reset(wait)
	}
	return wait == 0
}

// CloseBy announces the deadline of a drain, and returns when the proxy will start closing connections. They have the first half of the
// remaining time to end by themselves, and are closed gradually in the second. A later deadline than the current one has no effect.
// Drain calls CloseBy if its context has a deadline.
func (p *Plane) CloseBy(ctx context.Context, deadline time.Time) (start time.Time) {
	start = shortenWindow(ctx, p, &p.conns.shutdownWindow, deadline)

	p.mu.Lock()
	defer p.mu.Unlock()
	p.meshGateway.CloseBetween(p.conns.shutdownWindow.from, p.conns.shutdownWindow.until)

	return start
}

// CloseIngressBy is like [Plane.CloseBy], but affects only the clients of ingress gateways.
func CloseIngressBy(ctx context.Context, p *Plane, deadline time.Time) {
	shortenWindow(ctx, p, &p.conns.ingressWindow, deadline)
}

func shortenWindow(ctx context.Context, p *Plane, window *closeWindow, deadline time.Time) (start time.Time) {
	p.mu.Lock()
	defer p.mu.Unlock()
	now := time.Now()
	if !deadline.After(now) { // Drain closes everything at once
		return now
	}
	*window = window.earlier(closeWindow{reason: ReasonDraining, from: now.Add(deadline.Sub(now) / 2), until: deadline})
	for _, c := range p.conns.live.All() {
		p.conns.scheduleClose(ctx, c, now, p.plan.current())
	}
	return window.from
}
