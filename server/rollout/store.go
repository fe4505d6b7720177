package rollout

import (
	"cmp"
	"time"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/catalog/traffic"
	"github.com/meshd/meshd/internal/availability"
	"github.com/meshd/meshd/server/explain"
	"github.com/meshd/meshd/server/state"
)

// bootGrace is how long a node that has just connected gets to register its instances again.
const bootGrace = 5 * time.Second

// Load returns a service's rollout, and false if there is none or it is unreadable.
func Load(r state.Reader, service catalog.Name) (Machine, bool) {
	spec, written := state.Rollouts.Get(r, service)
	progress, begun := state.Progresses.Get(r, service)
	if !written || !begun || spec.Err != nil || progress.Err != nil {
		return Machine{}, false
	}
	return Machine{Spec: spec.Value.WithDefaults(), Progress: progress.Value}, true
}

// Save writes everything in a rollout except its spec, which belongs to the user.
func Save(tx *state.Tx, m Machine) error {
	shift := state.Shift{Shift: m.Shift, State: m.State}
	if m.State == traffic.Held {
		shift.State = traffic.Running // a flapping host must not fill the history
	}
	return cmp.Or(state.Progresses.Put(tx, m.Spec.Ref(), m.Progress), state.Shifts.Put(tx, m.Spec.Ref(), shift))
}

// rebootingNodes returns the nodes for Observation.Rebooting.
func rebootingNodes(s *state.Snapshot, now time.Time) (nodes []string) {
	for node := range state.Nodes.All(s) {
		if isRebooting(s, node, now) {
			nodes = append(nodes, node)
		}
	}

	return nodes
}

// isRebooting reports whether a node is down, or has connected too recently to have registered its instances.
func isRebooting(s *state.Snapshot, node string, now time.Time) bool {
	lease, connected := state.Leases.Get(s, node)

	return !connected || lease.Value.Lost || lease.Value.Goodbye || now.Sub(lease.Value.Since) < bootGrace
}

// Offline returns a service's instances for Observation.Offline.
func Offline(s *state.Snapshot, service catalog.Name, now time.Time) (all []Instance) {
	for key := range state.OfflineOf(s, service) {
		_, registered := state.Instances.Get(s, key)
		_, nodeExists := state.Nodes.Get(s, key.Node)
		if registered || !nodeExists || !isRebooting(s, key.Node, now) {
			continue
		}

		if last, _ := state.LastRegistered(s, key); last.Err == nil && len(last.Value.Ports) > 0 {
			all = append(all, Instance{Node: key.Node, ID: key.ID, Meta: last.Value.Meta})
		}
	}

	return all
}

// Instances returns a service's instances, without checking for ejections.
func Instances(s *state.Snapshot, service catalog.Name) []Instance {
	return instances(s, service, func(catalog.InstanceKey) bool { return false })
}

func instances(s *state.Snapshot, service catalog.Name, ejected func(catalog.InstanceKey) bool) (all []Instance) {
	for key, rec := range s.InstancesOf(service) {
		if st := explain.InstanceStatus(s, key); len(rec.Value.Ports) > 0 {
			healthy := availability.StateOf(st).Routable() && !s.Defunct(key.Node, time.Now())
			all = append(all, Instance{
				Node: key.Node, ID: key.ID, Meta: rec.Value.Meta, Tags: rec.Value.ListedTags(),
				Healthy: healthy, Stale: st.Stale, Draining: st.Drain, Ejected: ejected(key),
			})
		}
	}
	return all
}
