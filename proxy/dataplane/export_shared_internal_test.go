package dataplane

import "time"

// AssumeShortPaths keeps a busy machine from making loopback look distant.
func AssumeShortPaths(p *Plane) { p.links.DistantRTT.Store(int64(time.Hour)) }

// Share makes every endpoint share a link, as if its requests had queued.
func Share(p *Plane) {
	for e := range p.plan.current().allEndpoints() {
		e.links.Requests.Pack()
	}
}

// MultiplexedLinks returns the number of inbound multiplexed links.
func MultiplexedLinks(p *Plane) int { return p.conns.multiplexedLinks.Len() }

// Channels returns the number of inbound channels, and how many of them are serving a request.
func Channels(p *Plane) (open, busy int) {
	for _, c := range p.conns.live.All() {
		c.mu.Lock()
		if c.stream != nil && c.authLocked().Multiplexed {
			if open++; c.requests != nil {
				busy++
			}
		}
		c.mu.Unlock()
	}
	return open, busy
}
