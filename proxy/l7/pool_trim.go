package l7

import (
	"slices"
	"time"

	"github.com/meshd/meshd/proxy/sock"
)

// Trim closes the connections that have been idle for at least age, except those that a client has authenticated. Unlike after CloseIdle,
// the pool goes on keeping connections.
func (p *Pool) Trim(age time.Duration) {
	cutoff := sock.Nanotime() - int64(age)

	var unused []idleConn

	p.mu.Lock()
	p.idle = slices.DeleteFunc(p.idle, func(c idleConn) bool {
		if c.owner != nil || c.since > cutoff {
			return false
		}

		unused = append(unused, c)

		return true
	})
	p.mu.Unlock()

	for _, c := range unused {
		c.Close()
	}
}
