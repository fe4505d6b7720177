package sim_test

import (
	"slices"
	"strings"
	"sync"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/tests/model/sim"
)

// monitor checks the safety invariants against every plan that one proxy applies, so a violation can't hide between two polls.
type monitor struct {
	world *world
	host  *sim.Host

	mu     sync.Mutex
	denied map[sim.Route]bool // confirmed denies that haven't been undone
	cutoff *cutoff            // nil unless the host was revoked or replaced
}

// cutoff is the newest state that a locked-out host may have seen.
type cutoff struct {
	position    catalog.Position
	generations []string
}

func newMonitor(w *world, h *sim.Host) *monitor {
	m := &monitor{world: w, host: h, denied: map[sim.Route]bool{}}
	h.Proxy.OnApply = m.inspect

	return m
}

// setDenied sets whether the proxy must deny a route from now on.
func (m *monitor) setDenied(route sim.Route, denied bool) {
	m.mu.Lock()
	m.denied[route] = denied
	m.mu.Unlock()

	m.inspect(m.host.Proxy.Plan())
}

func (m *monitor) lockOut(at cutoff) {
	m.mu.Lock()
	defer m.mu.Unlock()

	m.cutoff = &at
}

func (m *monitor) inspect(plan *sim.Plan) {
	m.mu.Lock()
	defer m.mu.Unlock()

	for route, denied := range m.denied {
		if denied && plan.Allows(route) {
			m.world.violate("a confirmed deny holds", "%s allows %s at %v", m.host, route, plan.Position)
		}
	}

	if m.cutoff != nil && m.cutoff.excludes(plan.Position) {
		m.world.violate("a revoked host stays out", "%s received %v, but was locked out at %v", m.host, plan.Position, m.cutoff.position)
	}
}

func (c cutoff) excludes(position catalog.Position) bool {
	if position.IsZero() {
		return false
	}

	generation := strings.TrimSuffix(position.Generation, "-rewind") // see server/rpc/DESIGN.md
	if generation == c.position.Generation {
		return position.Revision > c.position.Revision
	}

	return !slices.Contains(c.generations, generation)
}
