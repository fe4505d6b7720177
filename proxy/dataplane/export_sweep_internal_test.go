package dataplane

import (
	"time"

	"github.com/meshd/meshd/proxy/internal/pacing"
)

// Dormant returns the number of connections that a sweep at the given time would skip.
func Dormant(p *Plane, at time.Time) int {
	return len(pacing.Select(p.conns.live.All(), nil, func(c *connection) bool { return c.dormant(at) }))
}
