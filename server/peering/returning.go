package peering

import (
	"encoding/json"
	"math"
	"slices"
	"time"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/catalog/peers"
	"github.com/meshd/meshd/catalog/traffic"
	"github.com/meshd/meshd/server/state"
)

// An export marks what has shut down with special values of existing fields. See
// agent/internal/outage/DESIGN.md.
const (
	// tierReturning marks an instance whose host has shut down. Agents ignore an unknown tier.
	tierReturning = catalog.TierServing + 1
	// epochReturning marks a list of such mesh gateways.
	epochReturning = math.MaxUint32
)

const (
	// shutdownSpan separates a service's last shutdown from earlier scale-ins, whose hosts won't return.
	shutdownSpan = 15 * time.Minute
	// reconnectTime is how long hosts may need to register after the servers have returned.
	reconnectTime = 10 * time.Second
)

// returning returns the instances that only their own hosts have taken out of service, except those that shut down before cutoff.
func returning(s *state.Snapshot, service catalog.Name, cutoff time.Time) (all []catalog.Instance) {
	add := func(key catalog.InstanceKey) {
		raw := state.Returning(s, key)
		if raw == nil {
			return
		}

		var instance catalog.Instance
		if json.Unmarshal(raw, &instance) == nil {
			all = append(all, instance)
		}
	}

	for key := range s.InstancesOf(service) {
		add(key)
	}

	for key, record := range state.OfflineOf(s, service) {
		_, registered := state.Instances.Get(s, key)
		if !registered && !record.Value.Since.Before(cutoff) {
			add(key)
		}
	}

	return all
}

// lastShutdown returns the earliest time that counts as part of a service's last shutdown.
func lastShutdown(s *state.Snapshot, service catalog.Name) time.Time {
	var latest time.Time

	for _, record := range state.OfflineOf(s, service) {
		if record.Value.Since.After(latest) {
			latest = record.Value.Since
		}
	}

	return latest.Add(-shutdownSpan)
}

// ReturningGateways returns the addresses, by node, of the local mesh gateways that only their own hosts have taken out of service.
func ReturningGateways(s *state.Snapshot, service catalog.Name) map[string]string {
	addresses := map[string]string{}

	for _, instance := range returning(s, service, time.Time{}) {
		if instance.MeshGateway != nil {
			addresses[instance.Node] = instance.MeshGateway.Address(instance.MeshAddress)
		}
	}

	return addresses
}

// advertisedGateways returns the mesh gateways for a peer mesh to dial. If all have shut down, it keeps dialing them, as it does after
// a power failure.
func advertisedGateways(s *state.Snapshot, service catalog.Name) peers.Gateways {
	_, outer, _ := gateways(s, service)
	if outer.Count > 0 {
		return outer
	}

	for _, instance := range atMost(returning(s, service, lastShutdown(s, service)), peers.MaxAddresses) {
		if instance.MeshGateway != nil && instance.MeshGateway.WANAddress != "" {
			outer.Addresses = append(outer.Addresses, instance.MeshGateway.WANAddress)
			outer.Count++
			outer.Epoch = epochReturning
		}
	}

	return outer
}

func runningGateways(g peers.Gateways) int {
	if g.Epoch == epochReturning {
		return 0
	}

	return g.Count
}

// returningInstances returns the instances of a service's last shutdown, as if their nodes were stale. They therefore hold no role.
func returningInstances(s *state.Snapshot, service catalog.Name, specs traffic.Specs) []peers.Instance {
	var stale []catalog.Endpoint

	for _, instance := range returning(s, service, lastShutdown(s, service)) {
		// No probe protects a draining instance, which may be in maintenance.
		if _, registered := state.Instances.Get(s, instance.Key()); registered {
			continue
		}

		stale = append(stale, catalog.Endpoint{Instance: instance, Status: catalog.InstanceStatus{Health: catalog.HealthPassing}, Stale: true})
	}

	return exportEndpoints(s, service, specs, stale)
}

// exportedInstances returns a service's instances. If none is serving, they include the returning ones.
func (st *stream) exportedInstances(s *state.Snapshot, service catalog.Name, specs traffic.Specs) []peers.Instance {
	registered := instances(s, service, specs)
	if slices.ContainsFunc(registered, func(i peers.Instance) bool { return i.Tier == catalog.TierServing }) {
		return registered
	}

	fallback := returningInstances(s, service, specs)

	// A new stream may follow an outage in which the peer mesh was using them.
	if st.established {
		for i := range fallback {
			fallback[i].Tier = tierReturning
		}
	}

	return appendMissing(fallback, registered)
}

func appendMissing(all, others []peers.Instance) []peers.Instance {
	listed := make(map[[2]string]bool, len(all))
	for _, instance := range all {
		listed[[2]string{instance.Node, instance.ID}] = true
	}

	for _, other := range others {
		key := [2]string{other.Node, other.ID}
		if !listed[key] {
			listed[key] = true
			all = append(all, other)
		}
	}

	return all
}

// WithoutReturning returns an imported service without the instances that have shut down.
func WithoutReturning(service peers.Service) peers.Service {
	service.Instances = slices.DeleteFunc(slices.Clone(service.Instances), func(i peers.Instance) bool { return i.Tier == tierReturning })
	return service
}

// Fallback returns an imported service with its shut-down instances as a last resort, and whether it has any.
func Fallback(service peers.Service) (peers.Service, bool) {
	found := false
	service.Instances = slices.Clone(service.Instances)

	for i, instance := range service.Instances {
		if instance.Tier == tierReturning {
			service.Instances[i].Tier = catalog.TierStale
			found = true
		}
	}

	return service, found
}

// MembershipChange returns the node whose permission to serve a change may affect.
func MembershipChange(c state.Change) (string, bool) {
	if revoked, ok := state.Revocations.Key(c); ok {
		return revoked.Node, true
	}

	return keyOf(c, state.Nodes.Key, state.NodeIdentities.Key, state.NodeDrains.Key, state.ForgottenNodes.Key)
}
