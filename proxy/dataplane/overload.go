package dataplane

import (
	"context"
	"log/slog"
	"sync/atomic"
	"time"

	"github.com/meshd/meshd/proxy/l7"
)

// What the proxy sheds to stay below its memory limit. Each level includes the one before. None touches a request, a stream or a TCP
// session that runs.
const (
	shedNothing     = iota
	shedConnections // new ones are reset, and those of HTTP are not kept alive
	shedRequests    // new ones are refused
)

const (
	// From these percentages of the limit on, the levels begin. They end shedSlack points below, so that they don't flap.
	shedConnectionsAt = 80
	shedRequestsAt    = 90
	shedSlack         = 5
	// shedPatience is how long an idle connection may wait for a last request, whose response tells the client to close it.
	shedPatience = time.Second
)

// pressure is how near the process is to its memory limit.
type pressure struct {
	level atomic.Int32
	since time.Time // when shedding began; only SetMemory uses it
}

// ShedsAt returns the use of memory from which on a Plane with that limit sheds work.
func ShedsAt(limit int64) int64 { return limit / 100 * shedConnectionsAt }

// SetMemory tells the plane how many bytes the process uses, and how many it may; a limit of 0 is none. It reports whether the plane sheds
// work now. Call it several times a second, from one goroutine.
func (p *Plane) SetMemory(ctx context.Context, used, limit int64) (shedding bool) {
	before, level := p.pressure.level.Load(), int32(shedNothing)
	for _, percent := range [...]float64{shedConnectionsAt, shedRequestsAt} {
		if level < before {
			percent -= shedSlack
		}
		if limit == 0 || float64(used)*100 < float64(limit)*percent {
			break
		}
		level++
	}
	p.pressure.level.Store(level)
	p.metrics.Memory.Set(used, limit, int(level))
	if level != before {
		p.log.LogAttrs(ctx, slog.LevelWarn, "the use of memory changes what is refused", slog.Int64("used", used), slog.Int64("limit", limit),
			slog.String("refused", [...]string{"nothing", "new connections", "new connections and requests"}[level]))
	}
	if level == shedNothing {
		return false
	}
	if before == shedNothing {
		p.pressure.since = time.Now()
	}
	p.endKeepAlive(time.Since(p.pressure.since) >= shedPatience)
	return true
}

// endKeepAlive ends HTTP connections after their next response. Idle ones may be what holds the memory, so in the end it closes them.
func (p *Plane) endKeepAlive(closeIdle bool) {
	for _, c := range p.connections.all() {
		c.mu.Lock()
		if closeIdle && c.http != nil {
			c.drainLocked()
		} else {
			retire(c.http)
		}
		c.mu.Unlock()
	}
}

// shed returns the error for a new request, nil if there is memory for it.
func (p *Plane) shed() *l7.Error {
	if p.pressure.level.Load() < shedRequests {
		return nil
	}
	return &l7.Error{Reason: l7.Overload, Detail: "the proxy's limit of memory"}
}
