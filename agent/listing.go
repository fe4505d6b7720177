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

// listsOwnAddress reports whether the node's record lists this host's address.
func (h *host) listsOwnAddress() bool {
	var node catalog.Node

	record, _ := h.view.Snapshot().Get(view.Node(), "spec")
	own, err := netip.ParseAddrPort(h.meshAddress())

	return err == nil && json.Unmarshal(record, &node) == nil && slices.Contains(node.IPs(), own.Addr())
}

// withListing adds what a service's listing depends on: which ports listen only on loopback, their adoption stages, and
// the result of listsOwnAddress.
func (h *host) withListing(s source.Service, listed bool) source.Service {
	s.Listing.Captured, s.Loopback = listed, h.checks.Loopback(source.Key(s.Definition))
	s.Stages = portStages(h.capture.InEffect(), s.Definition)

	return s
}

// registeredStatus returns an instance's status as it is sent to the servers. It modifies the checks.
func registeredStatus(status catalog.InstanceStatus) catalog.InstanceStatus {
	for i, c := range status.Checks {
		status.Checks[i].Output = abbrev.Text(c.Output, maxStatusOutput/len(status.Checks))
	}
	return status
}
