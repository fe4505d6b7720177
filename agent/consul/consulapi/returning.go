package consulapi

import (
	"context"
	"encoding/json"
	"maps"
	"slices"
	"time"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/server/client"
)

const (
	// maxDeparted limits the removed instances that a mirror remembers.
	maxDeparted = 4096
	// departureTime is the longest delay between the removal of a node's instances and the record of its shutdown.
	departureTime = time.Minute
)

// Probes provides the results of readiness probes. See agent/internal/outage/DESIGN.md.
type Probes interface {
	// Ready returns a function that reports whether an instance has passed its probes, or nil if no instance has.
	Ready() func(catalog.Instance) bool
	Changed() <-chan struct{}
}

// nodeRecord is the part of a node's record that decides whether its instances may return without the servers.
type nodeRecord struct {
	Services []string `json:"services,omitempty"`
	Drained  bool     `json:"drained,omitzero"`
	ShutDown bool     `json:"shut_down,omitzero"`
}

// departure is an instance that was removed while it was draining, as happens during a shutdown.
type departure struct {
	*instance

	removed time.Time
}

// Candidates returns the instances to probe during an outage. Each has at least one port.
func Candidates(s *Server) (all []catalog.Instance) {
	for _, m := range allMirrors(s) {
		m.mu.RLock()
		for _, i := range m.candidates() {
			all = append(all, i.Instance)
		}
		m.mu.RUnlock()
	}

	return all
}

// recordNodes updates m.records. m.mu must be held.
func (m *mirror) recordNodes(b batch) {
	// A host reconnects shortly before it registers, so its instances get departureTime again.
	for key, d := range m.departed {
		_, changed := b.items[d.Node]
		if (changed || b.reset) && m.records[d.Node].ShutDown {
			m.unsavedInstances[key] = true
			m.departed[key] = departure{instance: d.instance, removed: time.Now()}
		}
	}

	if b.reset {
		for name := range m.records {
			m.unsavedNodes[name] = true
		}

		clear(m.records)
	}

	for name, item := range b.items {
		var (
			spec   catalog.Node
			status client.NodeStatus
		)

		if json.Unmarshal(item.Spec, &spec) != nil || json.Unmarshal(item.Status, &status) != nil {
			delete(m.records, name)
			continue
		}

		m.records[name] = nodeRecord{Services: spec.Services, Drained: status.Drain, ShutDown: !status.ShutDown.IsZero()}
	}

	m.forgetDeparted()
}

// recordRemoval remembers an instance if its host may be shutting down. m.mu must be held.
func (m *mirror) recordRemoval(i *instance) {
	if i.status.Drain && !i.status.Stale && len(m.departed) < maxDeparted {
		m.departed[i.item.Name] = departure{instance: i, removed: time.Now()}
	}
}

// forgetDeparted drops the instances whose nodes didn't shut down, or have reconnected since. m.mu must be held.
func (m *mirror) forgetDeparted() {
	for key, d := range m.departed {
		if !m.records[d.Node].ShutDown && time.Since(d.removed) > departureTime {
			delete(m.departed, key)
			m.unsavedInstances[key] = true
		}
	}
}

// candidates returns the instances that are out of service for a reason that their own hosts can undo. m.mu must be held.
func (m *mirror) candidates() (all []*instance) {
	mayReturn := func(i *instance) bool {
		record, known := m.records[i.Node]
		return known && !record.Drained && catalog.Node{Services: record.Services}.MayRun(i.Ref())
	}

	for _, d := range m.departed {
		if mayReturn(d.instance) && m.mayRead(d.Ref()) {
			all = append(all, d.instance)
		}
	}

	for _, i := range m.instances {
		unhealthy := !i.status.Drain && !i.status.Health.Usable()
		// A connected host knows whether the drain is an operator's, and fails the probe if so.
		draining := i.status.Drain && !i.status.Stale && !i.status.Quarantined

		if unhealthy || draining && mayReturn(i) {
			all = append(all, i)
		}
	}

	return slices.DeleteFunc(all, func(i *instance) bool { return len(i.Ports) == 0 })
}

// mayRead reports whether the token can still read a service's instances. The servers can't filter the ones that they have removed.
// A dormant mirror serves no client. m.mu must be held.
func (m *mirror) mayRead(name catalog.Name) bool {
	return m.who == nil || m.who.may(catalog.VerbRead, client.KindInstance, name)
}

// followProbes applies the results of readiness probes until ctx is done.
func (m *mirror) followProbes(ctx context.Context, probes Probes) {
	for ctx.Err() == nil {
		changed := probes.Changed()

		m.mu.Lock()
		m.ready = probes.Ready()
		m.restore()
		m.mu.Unlock()

		select {
		case <-ctx.Done():
		case <-changed:
		}
	}
}

// restore updates m.restored, and wakes the blocking queries that this affects. m.mu must be held.
func (m *mirror) restore() {
	before := m.restored
	m.restored = nil

	if m.ready != nil {
		m.restored = map[string]*instance{}

		for _, i := range m.candidates() {
			if m.ready(i.Instance) {
				m.restored[i.item.Name] = i
			}
		}
	}

	if maps.Equal(before, m.restored) {
		return
	}

	index := m.clock.next()

	for _, key := range slices.AppendSeq(slices.Collect(maps.Keys(before)), maps.Keys(m.restored)) {
		if before[key] != m.restored[key] {
			m.relist(key, index)
		}
	}
}

// nodeAddress returns the address of a node that the token can read, or "". m.mu must be held.
func (m *mirror) nodeAddress(name string) string {
	if m.records[name].ShutDown {
		for _, i := range m.restored {
			if i.Node == name {
				address, _ := splitAddress(i.MeshAddress)
				return address
			}
		}
	}

	return m.nodes[name].address
}
