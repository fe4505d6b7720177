package peering

import (
	"github.com/meshd/meshd/catalog/peers"
	"github.com/meshd/meshd/server/internal/capacity"
	"github.com/meshd/meshd/server/state"
)

// Usage returns how close the mesh is to the limits on what it exchanges with its peer meshes.
func Usage(s *state.Snapshot) []capacity.Usage {
	if state.Peers.Len(s) == 0 {
		return nil
	}

	all := append(exportUsage(s), capacity.Usage{
		ID: "peer-revocations", Subject: "the mesh",
		Used: len(s.RevokedKeys()), Limit: maxRevoked, Unit: "revoked certificates to send to peer meshes",
		Effect: "peer meshes accept the remaining certificates until they expire",
		Remedy: "rotate the root",
	})

	const effect, remedy = "the services that don't fit can't be called", "ask its operators to export fewer services"
	for peer := range state.Peers.All(s) {
		services, size := 0, 0
		for _, record := range s.ImportsOf(peer) {
			services++
			size += len(record.Raw)
		}

		all = append(all, capacity.Usage{
			ID: "imports/" + peer, Subject: "peer " + peer,
			Used: services, Limit: peers.MaxServices, Unit: "exported services",
			Effect: effect, Remedy: remedy,
		}, capacity.Usage{
			ID: "import-size/" + peer, Subject: "peer " + peer,
			Used: size >> 10, Limit: maxCatalog >> 10, Unit: "KiB of exported services",
			Effect: effect, Remedy: remedy,
		})
	}
	return all
}

// TruncatesRevocations reports whether the mesh has a peer, and more revoked keys than it can send.
func TruncatesRevocations(s *state.Snapshot) bool {
	return len(state.PeerDomains(s)) > 0 && len(s.RevokedKeys()) > maxRevoked
}

func exportUsage(s *state.Snapshot) []capacity.Usage {
	var all []capacity.Usage
	for _, service := range s.ExportedServices() {
		count := 0
		for range s.InstancesOf(service) {
			count++
		}

		if capacity.Near(count, peers.MaxInstances) {
			all = append(all, capacity.Usage{
				ID: "export/" + service.String(), Subject: "exported service " + service.Short(),
				Used: count, Limit: peers.MaxInstances, Unit: "instances",
				Effect: "peer meshes call only a sample of the instances",
				Remedy: "check that the sample can handle the traffic from peer meshes, or split the service",
			})
		}
	}
	return all
}
