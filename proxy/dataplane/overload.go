package dataplane

import (
	"context"
	"log/slog"
	"slices"
	"sync/atomic"
	"time"

	"github.com/meshd/meshd/proxy/internal/share"
	"github.com/meshd/meshd/proxy/metrics"
)

// Load shedding levels, used to stay below the memory limit. Each level includes the previous one, and applies only to the heaviest users.
const (
	shedNothing     = iota
	shedConnections // new ones are refused, and idle HTTP connections are closed
	shedRequests    // new ones are refused
)

// These are percentages of the memory limit.
const (
	// Each level starts at its percentage, and ends shedSlack points lower to avoid flapping.
	shedConnectionsAt = 80
	shedRequestsAt    = 90
	shedSlack         = 5
	// cutBacklogsAt is where the heaviest user loses work that buffers data for a slow reader.
	cutBacklogsAt = 95
	// criticalAt is where, after criticalTime, it loses other work, too.
	criticalAt = 98
	// leastBlame is what all users must hold together for any of them to be blamed.
	leastBlame = 5
)

const (
	criticalTime = 5 * time.Second
	// releaseTime is how long freed buffers still count as used, because it takes two collections to empty a sync.Pool.
	releaseTime = 3 * time.Second
)

// memoryPressure sheds the heaviest users' load when the process approaches its memory limit.
type memoryPressure struct {
	log       *slog.Logger
	metrics   *metrics.Metrics
	conns     *connTable
	reclaimer *reclaimer

	limit atomic.Int64
	level atomic.Int32
	heavy atomic.Pointer[share.Set] // the users that level applies to

	// Only update uses these fields.
	nextCensus    time.Time
	criticalSince time.Time
	recent        []memoryTotal // of the last releaseTime
}

// memoryTotal is the memory that a census has found.
type memoryTotal struct {
	at    time.Time
	bytes int64
}

// ShedsAt returns the memory usage at which a Plane with the given limit starts shedding load.
func ShedsAt(limit int64) int64 { return limit / 100 * shedConnectionsAt }

// channelBudgetShare is the fraction of the memory limit by which the windows of channels may grow.
const channelBudgetShare = 16

// SetMemory records the process's memory usage and limit in bytes (0 means no limit), and reports whether the plane is shedding
// load. Call it several times a second, from one goroutine.
func (p *Plane) SetMemory(ctx context.Context, used, limit int64) (shedding bool) {
	p.limits.HTTP2.Budget.SetLimit(limit / windowBudgetShare)
	p.links.Windows.SetLimit(limit / channelBudgetShare)
	p.replayBudget.SetLimit(limit / replayBudgetShare)
	return p.pressure.update(ctx, time.Now(), used, limit)
}

func (m *memoryPressure) update(ctx context.Context, now time.Time, used, limit int64) (shedding bool) {
	before, level := m.level.Load(), int32(shedNothing)
	for _, percent := range [...]float64{shedConnectionsAt, shedRequestsAt} {
		if level < before {
			percent -= shedSlack
		}
		if limit == 0 || float64(used)*100 < float64(limit)*percent {
			break
		}
		level++
	}
	m.limit.Store(limit)
	m.level.Store(level)
	m.metrics.Memory.Set(used, limit, int(level))
	if level != before {
		m.log.LogAttrs(ctx, slog.LevelWarn, "load shedding level changed because of memory use", slog.Int64("used", used), slog.Int64("limit", limit),
			slog.String("refused", [...]string{"nothing", "heavy users' connections", "heavy users' connections and requests"}[level]))
	}

	if level == shedNothing {
		m.heavy.Store(nil)
		m.criticalSince, m.recent = time.Time{}, nil

		return false
	}

	if !now.Before(m.nextCensus) {
		m.relieve(ctx, now, used, limit)
	}

	return true
}

// relieve reclaims what is unused, selects the users to refuse, and cuts the heaviest one's work if that isn't enough.
func (m *memoryPressure) relieve(ctx context.Context, now time.Time, used, limit int64) {
	all := m.conns.live.all()
	m.nextCensus = now.Add(pauseAfterScan(len(all)))
	m.reclaimer.reclaimAll(ctx, all, now)

	found := &census{usage: share.Usage{}}
	for _, c := range all {
		if found.add(c, now) {
			c.abort(ctx, ReasonOverload)
		}
	}

	// Without this, the next heaviest user would be blamed for memory that is about to be released.
	used -= m.beingReleased(now, found)

	percent := limit / 100
	if used < criticalAt*percent || m.criticalSince.IsZero() {
		m.criticalSince = now
	}

	critical := now.Sub(m.criticalSince) >= criticalTime

	switch {
	case used < (shedConnectionsAt-shedSlack)*percent:
		return
	case found.total < leastBlame*percent:
		m.heavy.Store(&share.Set{Everyone: critical})
		return
	}

	// A user is heavy if it is close to the heaviest, or holds four times what is free.
	largest := found.usage.Largest()
	m.heavy.Store(found.usage.AtLeast(min(largest*3/4, 4*max(limit-used, leastBlame*percent))))
	m.closeIdleClients(all, now)

	if used < cutBacklogsAt*percent {
		return
	}

	heaviest := found.usage.AtLeast(largest)

	count := found.cut(ctx, heaviest, used-shedConnectionsAt*percent, false)
	if count == 0 && critical {
		count = found.cut(ctx, heaviest, used-cutBacklogsAt*percent, true)
	}

	if count > 0 {
		m.log.LogAttrs(ctx, slog.LevelWarn, "ended requests or sessions of the heaviest user to free memory", slog.Int("count", count))
	}
}

// beingReleased estimates the memory that users have given up, but that the process hasn't returned yet.
func (m *memoryPressure) beingReleased(now time.Time, found *census) int64 {
	m.recent = slices.DeleteFunc(m.recent, func(total memoryTotal) bool { return now.Sub(total.at) > releaseTime })
	m.recent = append(m.recent, memoryTotal{now, found.total + found.leaving})

	var peak int64
	for _, total := range m.recent {
		peak = max(peak, total.bytes)
	}

	return peak - found.total
}

// closeIdleClients closes the heavy users' keep-alive connections from applications and gateway clients.
func (m *memoryPressure) closeIdleClients(all []*connection, now time.Time) {
	heavy := m.heavy.Load()

	for _, c := range all {
		c.mu.Lock()
		unused := min(now.Sub(c.started), now.Sub(c.lastRequest)) >= recentUse
		if unused && c.isIdleHTTPLocked() && !c.fromMeshLocked() && heavy.Has(c.permit.user) {
			c.drainLocked()
		}
		c.mu.Unlock()
	}
}

// refuses reports whether a shedding level is in effect for a user.
func (m *memoryPressure) refuses(user share.User, level int32) bool {
	return m.level.Load() >= level && m.heavy.Load().Has(user)
}
