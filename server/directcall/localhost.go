package directcall

import (
	"net/netip"
	"slices"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/server/client"
)

// CapturesLocalhost reports whether an adoption captures a call at a loopback address, provided that root has accepted its caller.
// That happens only when the port is closed, and only to the callers that it would refuse otherwise.
func CapturesLocalhost(call client.DirectCall, workloads []client.DiscoveredWorkload, adoption catalog.Adoption) bool {
	workload, port := DestinationOf(call, workloads)
	if !slices.Contains(port.Localhost, call.To) || !Closes(adoption, workload, port) || Exempt(call) {
		return false
	}

	// A loopback-only listener has no address to adopt.
	return slices.ContainsFunc(adoption.Addresses, func(entry catalog.AdoptedAddress) bool {
		address, err := netip.ParseAddrPort(entry.Address)
		return err == nil && address.Port() == port.Port
	})
}
