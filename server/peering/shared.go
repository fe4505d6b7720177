package peering

import (
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/catalog/peers"
	"github.com/meshd/meshd/server/shape"
	"github.com/meshd/meshd/server/state"
)

// selectionLevel is the feature level from which a peer mesh reads peers.Service.Selection.
const selectionLevel = 10

// SharedWith returns the part of a service's export that selects its instances, as a peer mesh's callers read it. It
// returns false if the service isn't exported to that peer mesh.
func SharedWith(s *state.Snapshot, peer string, name catalog.Name) (peers.Service, bool) {
	if !state.Exported(s, name, peer) {
		return peers.Service{}, false
	}

	specs := state.Specs(s)(name)
	shared := peers.Service{Spec: shape.Of(s, name).Effective(), Instances: instances(s, name, specs)}
	shared.Select(specs)

	if pairing, _ := state.Pairings.Get(s, peer); pairing.Value.Site.FeatureLevel < selectionLevel {
		shared.Selection = nil

		for _, instance := range shared.Instances {
			for i := range instance.Ports {
				instance.Ports[i].RolloutSubsets = nil
			}
		}
	}

	return shared, true
}
