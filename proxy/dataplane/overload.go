package dataplane

import (
	"cmp"
	"context"
	"errors"
	"log/slog"
	"net"
	"slices"
	"time"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/proxy/http2"
	"github.com/meshd/meshd/proxy/internal/link"
	"github.com/meshd/meshd/proxy/internal/share"
	"github.com/meshd/meshd/proxy/l7"
	"github.com/meshd/meshd/proxy/sock"
)

// ShedsAt returns the memory usage at which a Plane with the given limit starts shedding load.
func ShedsAt(limit int64) int64 { return share.ShedsAt(limit) }

// channelBudgetShare is the fraction of the memory limit by which the windows of channels may grow.
const channelBudgetShare = 16

// SetMemory records the process's memory usage and limit in bytes (0 means no limit), and reports whether the plane is shedding
// load. Call it several times a second, from one goroutine.
func (p *Plane) SetMemory(ctx context.Context, used, limit int64) (shedding bool) {
	p.limits.HTTP2.Budget.SetLimit(limit / windowBudgetShare)
	p.links.Windows.SetLimit(limit / channelBudgetShare)
	p.replayBudget.SetLimit(limit / replayBudgetShare)
	return p.reclaimer.setMemory(ctx, time.Now(), used, limit)
}

func (r *reclaimer) setMemory(ctx context.Context, now time.Time, used, limit int64) (shedding bool) {
	level, changed := r.pressure.Update(used, limit)
	r.telemetry.metrics.Memory.Set(used, limit, int(level))
	if changed {
		r.telemetry.log.LogAttrs(ctx, slog.LevelWarn, "load shedding level changed because of memory use", slog.Int64("used", used), slog.Int64("limit", limit),
			slog.String("refused", [...]string{"nothing", "heavy users' connections", "heavy users' connections and requests"}[level]))
	}

	if level > 0 && !now.Before(r.nextCensus) {
		r.relieve(ctx, now, used, limit)
	}

	return level > 0
}

// relieve reclaims what is unused, selects the users to refuse, and cuts the heaviest one's work if that isn't enough.
func (r *reclaimer) relieve(ctx context.Context, now time.Time, used, limit int64) {
	all := r.conns.live.All()
	r.nextCensus = now.Add(pauseAfterScan(len(all)))
	r.reclaimAll(ctx, all, now)

	found := &census{Census: share.Census{Usage: share.Usage{}}}
	for _, c := range all {
		if found.add(c, now) {
			c.abort(ctx, ReasonOverload)
		}
	}

	heavy, cuts := r.pressure.Blame(now, &found.Census, used, limit)
	if heavy != nil {
		closeIdleClients(all, heavy, now)
	}

	count := found.cut(ctx, cuts.Users, cuts.Backlogs, false)
	if count == 0 {
		count = found.cut(ctx, cuts.Users, cuts.Other, true)
	}

	if count > 0 {
		r.telemetry.log.LogAttrs(ctx, slog.LevelWarn, "ended requests or sessions of the heaviest user to free memory", slog.Int("count", count))
	}
}

// closeIdleClients closes the heavy users' keep-alive connections from applications and gateway clients.
func closeIdleClients(all []*connection, heavy *share.Set, now time.Time) {
	for _, c := range all {
		c.mu.Lock()
		unused := min(now.Sub(c.started), now.Sub(c.lastRequest)) >= share.RecentUse
		if unused && c.isIdleHTTPLocked() && !c.fromMeshLocked() && heavy.Has(c.permit.User) {
			c.drainLocked()
		}
		c.mu.Unlock()
	}
}

// These estimates only have to rank users, and to size a round of cuts. The process's real usage decides whether anything is done.
const (
	connectionMemory = 24 << 10
	requestMemory    = 12 << 10
	// blockedMemory is the copy buffer and the TLS buffer behind a socket that accepts no more data.
	blockedMemory = 160 << 10
)

// cutTimeout is how long a canceled request may keep its memory before its connection is reset.
const cutTimeout = time.Second

// census is a share.Census with the work that it has measured.
type census struct {
	share.Census
	work []work
}

// work is a TCP session or a request.
type work struct {
	conn    *connection
	request *request // nil for a session
	started time.Time
	bytes   int64
	backlog int64 // the part of bytes that is waiting for a slow reader
}

// add measures a connection, and reports whether it holds on to a request that was cut.
func (n *census) add(c *connection, now time.Time) (stuck bool) {
	if c.permit == nil || c.permit.Refused() != nil { // the lobby bounds refused connections
		return false
	}

	c.mu.Lock()
	defer c.mu.Unlock()

	if c.cut || c.permit.Yielded() {
		n.Leaving += connectionMemory
		return false
	}

	held := int64(connectionMemory)
	if c.usage.Open.Load() {
		backlog := socketBacklog(c.sides[0]) + socketBacklog(c.sides[1])
		held += backlog
		n.work = append(n.work, work{conn: c, started: c.started, bytes: held, backlog: backlog})
	}

	for r := c.requests; r != nil; r = r.after {
		cut := r.memoryCut.Load()
		if cut != nil {
			stuck = stuck || now.Sub(cut.at) >= cutTimeout
			continue
		}

		backlog := r.backlogLocked()
		held += requestMemory + backlog
		n.work = append(n.work, work{conn: c, request: r, started: r.ex.Record.Start, bytes: requestMemory + backlog, backlog: backlog})
	}

	n.Usage[c.permit.User] += held
	n.Total += held

	return stuck
}

func socketBacklog(nc net.Conn) int64 {
	state := sock.Poll(nc)
	if state.Full {
		return int64(state.Buffered) + blockedMemory
	}

	return int64(state.Buffered)
}

// backlogLocked returns the bytes that a request holds for slow readers, in both directions. conn.mu must be held.
func (r *request) backlogLocked() (backlog int64) {
	if stream, ok := r.ex.Client.(http2.Backlogger); ok {
		backlog = int64(stream.Backlog())
	} else {
		backlog = socketBacklog(r.conn.sides[0])
	}

	r.mu.Lock()
	defer r.mu.Unlock()

	switch call := r.awaited.(type) {
	case http2.Backlogger:
		backlog += int64(call.Backlog())
	case l7.SocketOwner:
		call.WithSocket(func(socket net.Conn) { backlog += socketBacklog(socket) })
	}

	return backlog
}

// cut ends the users' work until about wanted bytes are freed, and returns how much work it ended. The largest backlogs go first, and
// then the newest work. Work without a backlog is spared unless includeIdle is set.
func (n *census) cut(ctx context.Context, users *share.Set, wanted int64, includeIdle bool) (count int) {
	if wanted <= 0 {
		return 0
	}

	slices.SortFunc(n.work, func(a, b work) int {
		return cmp.Or(cmp.Compare(b.backlog, a.backlog), b.started.Compare(a.started))
	})

	for _, w := range n.work {
		if wanted <= 0 || w.backlog < requestMemory && !includeIdle {
			break
		}

		if !users.Has(w.conn.permit.User) {
			continue
		}

		refusal := w.conn.permit.Report(share.Memory, "")
		if w.request == nil || !w.cutRequest(overloadError(refusal)) {
			w.conn.abort(ctx, ReasonOverload)
		}

		wanted -= w.bytes
		count++
	}

	return count
}

// memoryCut records that a request was ended to free memory.
type memoryCut struct {
	at  time.Time
	err *l7.Error
}

// cutRequest ends a request. It returns false if that takes resetting the connection.
func (w work) cutRequest(cause *l7.Error) bool {
	w.conn.mu.Lock()
	defer w.conn.mu.Unlock()

	r := w.conn.requests
	for r != nil && r != w.request {
		r = r.after
	}

	if r == nil || !r.ex.Record.Start.Equal(w.started) { // it has ended, and may have been reused
		return true
	}

	r.memoryCut.Store(&memoryCut{at: time.Now(), err: cause})

	if r.ex.Responded() {
		return http2.Shed(r.ex, cause)
	}

	r.Cancel(l7.Overload)

	return true
}

// explainCut replaces the error of a request that was canceled to free memory.
func (r *request) explainCut(err error) error {
	cut := r.memoryCut.Load()
	if cut == nil || pending(err) {
		return err
	}

	return cut.err
}

func overloadError(refusal *share.Refusal) *l7.Error {
	return &l7.Error{Reason: l7.Overload, Detail: refusal.Error(), Err: refusal}
}

// checkShare returns the error for a request that exceeds its user's share, or nil. ownSocket is set if the request will be forwarded over
// HTTP/1.
func (r *request) checkShare(ownSocket bool) *l7.Error {
	p := r.conn.permit

	switch {
	case p == nil:
		return nil
	case p.Refused() != nil:
		r.conn.retire()
		return overloadError(p.Refused())
	case p.Yielded(): // the request was in transit when its link was reclaimed
		p.SetYielded(false)
	}

	switch {
	case r.plane.pressure.RefusesRequests(&p.User):
		return overloadError(p.Report(share.Memory, ""))
	case ownSocket && !p.Cover(r.concurrent):
		return overloadError(p.Report(share.Descriptors, ""))
	default:
		return nil
	}
}

// usesHTTP1 reports whether requests that were received over version v leave this route over HTTP/1.
func (route *upstreamRoute) usesHTTP1(v httpVersion) bool {
	return route.auto && v == v1 || route.cluster.Protocol == catalog.ProtocolHTTP && !route.cluster.Upgrade
}

// refuseSession rejects an inbound TCP session or UDP link, and tells the caller's proxy which resource is lacking.
func (c *connection) refuseSession(ctx context.Context, alpn string, refusal *share.Refusal) {
	c.cause = refusal.Error()
	c.telemetry.refuse(ctx, c, ReasonOverload)
	link.AnnounceRefusal(c.stream, refusal.Resource)
	c.reject(alpn, ReasonOverload)
}

// dialRefusal returns the refusal behind a failed dial, or nil if neither proxy lacked a resource. It reports a shortage on this host.
func (c *connection) dialRefusal(err error) *share.Refusal {
	if link.IsStarved(err) && c.permit != nil {
		return c.permit.Report(share.CPU, "")
	}

	if refusal, ok := errors.AsType[*share.Refusal](err); ok {
		return refusal
	}

	lacking := share.Exhausted(err)
	if lacking == "" || c.permit == nil {
		return nil
	}

	return c.permit.Report(lacking, "")
}
