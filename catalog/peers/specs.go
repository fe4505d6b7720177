package peers

import (
	"maps"
	"slices"

	"github.com/meshd/meshd/catalog/traffic"
)

// Specs returns the traffic configuration that the peer mesh shares, which selects the instances for a call.
func (s Service) Specs() traffic.Specs {
	specs := traffic.Specs{Service: s.Spec}

	for _, port := range slices.Sorted(maps.Keys(s.DefaultSubsets)) {
		settings := traffic.Settings{DefaultSubset: s.DefaultSubsets[port]}
		specs.Policy.Ports = append(specs.Policy.Ports, traffic.PortSettings{Name: port, Settings: settings})
	}

	return specs
}
