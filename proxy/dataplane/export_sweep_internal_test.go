package dataplane

import "time"

// Dormant returns the number of connections that a sweep at the given time would skip.
func Dormant(p *Plane, at time.Time) int {
	return len(p.conns.live.Select(func(c *connection) bool { return c.dormant(at) }))
}
