package peering

import (
	"encoding/json"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/server/state"
)

// ReturningGateways returns the addresses, by node, of the local mesh gateways that only their own hosts have taken out of service.
func ReturningGateways(s *state.Snapshot, service catalog.Name) map[string]string {
	addresses := map[string]string{}

	add := func(key catalog.InstanceKey) {
		var instance catalog.Instance
		if json.Unmarshal(state.Returning(s, key), &instance) == nil && instance.MeshGateway != nil {
			addresses[key.Node] = instance.MeshGateway.Address(instance.MeshAddress)
		}
	}

	for key := range s.InstancesOf(service) {
		add(key)
	}

	for key := range state.OfflineOf(s, service) {
		add(key)
	}

	return addresses
}
