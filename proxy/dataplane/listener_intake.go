package dataplane

import (
	"context"
	"log/slog"
	"net"
	"net/netip"
	"sync"
	"sync/atomic"
	"time"

	"github.com/meshd/meshd/catalog/gateway"
	"github.com/meshd/meshd/internal/retry"
	"github.com/meshd/meshd/proxy"
	"github.com/meshd/meshd/proxy/internal/share"
	"github.com/meshd/meshd/proxy/internal/waitq"
	"github.com/meshd/meshd/proxy/listen"
	"github.com/meshd/meshd/proxy/sock"
)

const (
	// maxWaiting is how many of a lane's connections may wait in the proxy. It matches the kernel's default backlog.
	maxWaiting = 4096
	// minWaiting replaces maxWaiting once half of a resource is in use, so that other destinations keep their share.
	minWaiting = 128
	// busyWaiting replaces it while CPU time is short, because accepting a connection costs a fifth as much as serving it. Like the
	// usual backlog of an application, it leaves room for a pool of workers, some of which would starve if their SYNs were dropped.
	busyWaiting = 512
	// roomPoll is how often a listener that has stopped accepting checks for room.
	roomPoll = 10 * time.Millisecond
	// holdOffInterval is how often the request to ignore a captured address's SYNs is renewed.
	holdOffInterval = 250 * time.Millisecond

	// A lane that keeps filling up for lastingAfter is overloaded. The kernel's backlog is then cut to shortBacklog. The kernel serves it strictly
	// in order, so new clients would otherwise wait behind thousands that have timed out, long after a spike.
	lastingAfter = time.Second
	shortBacklog = 64

	// drainGrace is how long after a lane was last full its listener still waits for resources instead of refusing.
	drainGrace = 2 * time.Second

	pushBackLogInterval = 10 * time.Second
)

// intake paces the start of outbound connections, and pushes back on their senders when too many are waiting. It drops
// no connection.
type intake struct {
	log     *slog.Logger
	plan    *activePlan
	shares  *share.Manager
	tasks   *sync.WaitGroup
	holdOff func(listener string, dialed netip.AddrPort) // see Config.PushBack

	pacer   waitq.Pacer
	backlog waitq.Backlog
	heldOff sync.Map // the lanes for which keepHoldingOff is running
}

// start runs serve on a new goroutine when it is the client's turn.
func (in *intake) start(l *listener, client *sock.Conn, permit *share.Permit, serve func()) {
	// The lobby bounds refused connections, and they must not delay the others.
	if permit.Refused() != nil || in.pacer.Admit() {
		go serve()
		return
	}

	in.pacer.Enqueue(&waitq.Waiter{Client: waitq.Socket{Conn: client}, Backlog: &in.backlog, Lane: laneOf(l, client)}, serve)
}

func laneOf(l *listener, client *sock.Conn) waitq.Lane {
	lane := waitq.Lane{Listener: l.name}
	if l.kind == proxy.ListenCaptured {
		lane.Dialed, _ = client.OriginalDestination() // without one, the connection is about to be rejected
	}

	return lane
}

// backlogOf returns where a connection counts while it waits for a link. The backlog is nil if its listener also serves other
// destinations, and can't tell them apart before accepting.
func (in *intake) backlogOf(c *connection) (*waitq.Backlog, waitq.Lane) {
	if c.permit == nil || c.forwarder != nil || c.ingress != nil && c.ingress.protocol != gateway.TCP {
		return nil, waitq.Lane{}
	}

	lane := waitq.Lane{Listener: c.permit.Listener.Name}
	if c.requested != nil {
		lane.Dialed = c.requested.address
	}

	return &in.backlog, lane
}

// pushBack slows down the sender of a connection that was just accepted, if its lane is full. It blocks for as long as the
// listener must not accept. Only the listener's accept loop may call it.
func (in *intake) pushBack(ctx context.Context, l *listener, client *sock.Conn) {
	if !l.queue.recentlyFull() {
		l.queue.restore(l.ln)

		if in.backlog.Total() == 0 {
			return
		}
	}

	lane := laneOf(l, client)

	defer l.queue.blocked.Store(false)

	for l.open(ctx) && in.mustWait(ctx, l, lane) {
		l.queue.blocked.Store(true)
		retry.Sleep(ctx, roomPoll)
	}
}

// mustWait reports whether the listener must stop accepting, and applies the other means of pushing back.
func (in *intake) mustWait(ctx context.Context, l *listener, lane waitq.Lane) bool {
	if !in.full(ctx, l, lane) {
		// The kernel's backlog can arrive faster than the calls that have left the queue finish.
		return l.queue.recentlyFull() && !in.hasRoom(ctx, l)
	}

	l.queue.lastFull = time.Now()
	if time.Since(l.queue.loggedAt) >= pushBackLogInterval {
		l.queue.loggedAt = time.Now()
		in.logPushBack(ctx, lane)
	}

	if l.kind != proxy.ListenCaptured {
		l.queue.setShort(l.ln, l.queue.noteFull())
		return true
	}

	// A captured listener must keep serving its other destinations, so the kernel has to ignore this one's SYNs.
	if _, running := in.heldOff.LoadOrStore(lane, nil); !running {
		in.tasks.Go(func() { in.keepHoldingOff(ctx, l, lane) })
	}

	// That takes an agent. As a last resort, delaying all of the service's connections is better than refusing them.
	return !in.hasRoom(ctx, l)
}

func (in *intake) keepHoldingOff(ctx context.Context, l *listener, lane waitq.Lane) {
	defer in.heldOff.Delete(lane)

	for in.holdOff != nil && in.full(ctx, l, lane) && l.open(ctx) {
		in.holdOff(lane.Listener, lane.Dialed)
		retry.Sleep(ctx, holdOffInterval)
	}
}

func (in *intake) logPushBack(ctx context.Context, lane waitq.Lane) {
	attrs := []slog.Attr{slog.String("listener", lane.Listener), slog.Int("waiting", in.backlog.Len(lane))}
	if lane.Dialed.IsValid() {
		attrs = append(attrs, slog.String("address", lane.Dialed.String()))
	}

	in.log.LogAttrs(ctx, slog.LevelWarn, "delaying new connections because too many are waiting", attrs...)
}

// full reports whether a lane must get no more connections. While it has any that are waiting, that is better than a refusal.
func (in *intake) full(ctx context.Context, l *listener, lane waitq.Lane) bool {
	waiting := in.backlog.Len(lane)

	return waiting > 0 && (waiting >= in.limit(l) || !in.hasRoom(ctx, l))
}

// limit returns how many connections may wait in each of a listener's lanes.
func (in *intake) limit(l *listener) int {
	switch {
	case in.shares.HalfUsed(), 2*l.permits.Open.Load() >= int64(in.plan.current().limits.Connections):
		return minWaiting
	case in.pacer.Behind():
		return busyWaiting
	default:
		return maxWaiting
	}
}

// hasRoom reports whether listeners.charge would admit another connection.
func (in *intake) hasRoom(ctx context.Context, l *listener) bool {
	source := *l.source.Load()
	belowLimit := l.permits.Open.Load() < int64(in.plan.current().limits.Connections)

	return belowLimit && in.shares.HasRoom(ctx, share.User{Service: source, Caller: source})
}

func (l *listener) open(ctx context.Context) bool { return ctx.Err() == nil && !l.queue.closed.Load() }

// acceptQueue controls the length of a listener's backlog in the kernel. The socket outlives the process, so it must be left
// at its full length.
type acceptQueue struct {
	// Only the accept loop uses these fields.
	fullSince          time.Time // zero unless the lane has recently been full
	lastFull, loggedAt time.Time

	closed  atomic.Bool
	blocked atomic.Bool // the accept loop is waiting for room

	mu    sync.Mutex
	short bool
}

func (q *acceptQueue) recentlyFull() bool {
	return !q.lastFull.IsZero() && time.Since(q.lastFull) < drainGrace
}

// noteFull records that a lane is full, and reports whether that has lasted.
func (q *acceptQueue) noteFull() (lasting bool) {
	if q.fullSince.IsZero() {
		q.fullSince = time.Now()
	}

	return time.Since(q.fullSince) >= lastingAfter
}

func (q *acceptQueue) restore(ln net.Listener) {
	if !q.fullSince.IsZero() {
		q.fullSince = time.Time{}
		q.setShort(ln, false)
	}
}

func (q *acceptQueue) close(ln net.Listener) {
	q.closed.Store(true)
	q.setShort(ln, false)
}

func (q *acceptQueue) setShort(ln net.Listener, short bool) {
	q.mu.Lock()
	defer q.mu.Unlock()

	switch {
	case short && !q.short && !q.closed.Load():
		q.short = true
		listen.SetBacklog(ln, shortBacklog)
	case !short && q.short:
		q.short = false
		listen.SetBacklog(ln, listen.MaxBacklog)
	}
}
