package discovery

import (
	"net/netip"
	"slices"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/observation"
	"github.com/meshd/meshd/server/client"
)

// isRoutedAtLocalhost is isRouted for a captured caller of a loopback address, which its host redirects once the port is closed.
func (g *Graph) isRoutedAtLocalhost(call client.DirectCall, reached target) bool {
	h := g.hosts[call.Destination.Node]
	if h == nil || reached.stage != catalog.StageClosed {
		return false
	}

	captures := func(port client.DiscoveredPort) bool { return port.Closed && slices.Contains(port.Localhost, call.To) }
	if !slices.ContainsFunc(h.workloads, func(w client.DiscoveredWorkload) bool { return slices.ContainsFunc(w.Ports, captures) }) {
		return false
	}

	for address, adoption := range g.adopted {
		if adoption.service == call.Destination.Service && address.Port() == call.To.Port() {
			return true
		}
	}

	return false
}

// localhostOf returns the loopback addresses of a proposed port. A report can list anything, so it keeps only a few valid ones.
func localhostOf(proposal observation.Proposal, port uint16) (all []netip.AddrPort) {
	for _, address := range proposal.Localhost[:min(len(proposal.Localhost), maxPortAddresses)] {
		if address.IsLoopback() && address.Zone() == "" {
			all = append(all, netip.AddrPortFrom(address, port))
		}
	}

	return all
}

// isBetweenLocalServices reports whether a call comes from another service in the destination host's own network. A container's
// calls don't count, because they often go to the address of a private bridge.
func isBetweenLocalServices(call client.DirectCall) bool {
	source := call.Source

	return source.Node == call.Destination.Node && source.Container == "" && !source.Service.IsZero() && source.Service != call.Destination.Service
}
