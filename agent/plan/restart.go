package plan

import (
	"cmp"
	"slices"
	"strings"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/catalog/traffic"
	"github.com/meshd/meshd/internal/causes"
	"github.com/meshd/meshd/proxy"
)

// lastResort returns the value of proxy.Cluster.LastResort.
func lastResort(specs traffic.Specs, port catalog.ServicePort, instances []catalog.Endpoint) (all []proxy.Endpoint) {
	// A restart may change an instance's role or tags, and UDP gives no proof that a datagram went undelivered.
	if len(specs.Policy.Roles)+len(specs.Policy.SubsetRules) > 0 || port.Protocol == catalog.ProtocolUDP {
		return nil
	}

	for _, instance := range instances {
		if !mayBeRestarting(instance) {
			continue
		}

		if ep, ok := endpoint(instance, port); ok {
			ep.Subsets = strings.Join(specs.Membership(port.Name).Subsets(instance.Instance), ",")
			all = append(all, ep)
		}
	}

	slices.SortFunc(all, func(a, b proxy.Endpoint) int {
		return cmp.Or(cmp.Compare(a.Node, b.Node), cmp.Compare(a.Instance, b.Instance))
	})

	return all
}

// mayBeRestarting reports whether an instance is out of use only because its application has stopped listening.
func mayBeRestarting(e catalog.Endpoint) bool {
	if e.Status.Health != catalog.HealthCritical || e.Status.Drain || e.Stale || e.Quarantined {
		return false
	}

	failing := slices.DeleteFunc(slices.Clone(e.Status.Checks), func(c catalog.CheckState) bool { return c.Health.Usable() })

	return len(failing) == 1 && failing[0].Name == causes.ListenCheck && causes.ListenPhase(failing[0].Code) == causes.StoppedListening
}
