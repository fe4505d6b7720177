package consulapi

import (
	"context"
	"maps"
	"slices"
	"sync"

	"github.com/meshd/meshd/agent/reach"
	"github.com/meshd/meshd/internal/retry"
)

// probeQuarantined fails the node check of each quarantined node that this host can't connect to, until ctx is done. The servers
// still list such a node as connected, and Consul clients connect to it directly.
func (m *mirror) probeQuarantined(ctx context.Context) {
	for retry.Sleep(ctx, reach.Interval) {
		var mu sync.Mutex
		down := map[string]bool{}
		reach.Probe(ctx, m.quarantined(), func(node string, reachable bool) {
			mu.Lock()
			defer mu.Unlock()
			if !reachable {
				down[node] = true
			}
		})
		m.setDown(down)
	}
}

// quarantined returns the mesh addresses of the quarantined nodes, by node.
func (m *mirror) quarantined() map[string]string {
	m.mu.RLock()
	defer m.mu.RUnlock()
	addresses := map[string]string{}
	for _, i := range m.inQuarantine {
		addresses[i.Node] = i.MeshAddress
	}
	return addresses
}

// setDown replaces the unreachable nodes, and wakes the blocking queries that this affects.
func (m *mirror) setDown(down map[string]bool) {
	m.mu.Lock()
	defer m.mu.Unlock()
	if maps.Equal(down, m.down) {
		return
	}
	index := m.clock.next()
	for _, name := range slices.AppendSeq(slices.Collect(maps.Keys(down)), maps.Keys(m.down)) {
		if down[name] != m.down[name] {
			m.touchNode(name, index)
		}
	}
	m.down = down
}
