package outage

import (
	"sync"

	"github.com/meshd/meshd/agent/view"
	"github.com/meshd/meshd/catalog"
)

// staleCallers notices when the servers report a stale caller of a local service. The zero value is ready to use.
type staleCallers struct {
	mu sync.Mutex
	// affected has the services with a stale caller in seen.
	seen     *view.Snapshot
	affected map[string]bool
	// reported stays set, because the servers stop listing a caller long before its certificates expire.
	reported bool
}

// lost reports whether a local service has ever had a stale caller.
func (c *staleCallers) lost(from *view.View, local []catalog.Definition) bool {
	c.mu.Lock()
	defer c.mu.Unlock()

	if c.seen == nil {
		c.seen, c.affected = &view.Snapshot{}, map[string]bool{}
	}

	now := from.Reported()

	for service := range now.TouchedServices(c.seen) {
		delete(c.affected, service)

		name, _ := catalog.ParseName(service) // no topic has the zero name
		if _, ok := now.Get(view.Traffic(name), "stale-callers"); ok {
			c.affected[service] = true
		}
	}

	c.seen = now

	for i := 0; len(c.affected) > 0 && !c.reported && i < len(local); i++ {
		c.reported = c.affected[local[i].Ref().String()]
	}

	return c.reported
}
