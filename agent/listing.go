package agent

import (
	"encoding/json"
	"net/netip"
	"slices"

	"github.com/meshd/meshd/agent/source"
	"github.com/meshd/meshd/agent/view"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/abbrev"
)

// maxStatusOutput limits the output of all of an instance's checks together, because its status must fit in one store transaction.
const maxStatusOutput = 32 << 10

// withListings adds what the services' listings depend on: which ports listen only on loopback, their adoption stages, and
// whether the node's record lists this host's address.
func (h *host) withListings(services []source.Service) []source.Service {
	var node catalog.Node
	record, _ := h.view.Snapshot().Get(view.Node(), "spec")
	own, err := netip.ParseAddrPort(h.meshAddress())
	captured := err == nil && json.Unmarshal(record, &node) == nil && slices.Contains(node.IPs(), own.Addr())
	services = slices.Clone(services)
	for i, s := range services {
		services[i].Listing.Captured, services[i].Loopback = captured, h.checks.Loopback(source.Key(s.Definition))
		services[i].Stages = portStages(h.capture.InEffect(), s.Definition)
	}
	return services
}

// registeredStatus returns an instance's status as it is sent to the servers. It modifies the checks.
func registeredStatus(status catalog.InstanceStatus) catalog.InstanceStatus {
	for i, c := range status.Checks {
		status.Checks[i].Output = abbrev.Text(c.Output, maxStatusOutput/len(status.Checks))
	}
	return status
}
