package capture

import (
	"context"
	"fmt"
	"net"
	"slices"
	"time"

	"github.com/meshd/meshd/catalog"
)

const (
	// routeTable routes virtual addresses to the loopback interface. datagramTable does the same for UDP over IPv6.
	routeTable    = 7443
	datagramTable = 7444
	// firstPriority is the default priority of our first IP rule. It puts our rules ahead of most VPNs' rules.
	firstPriority = 740
	// discardPriority is the default priority of our last IP rule. See withoutMarkedSockets.
	discardPriority = 747
	// minPriority is the lowest priority that our rules move to. Operators can override them with a lower one.
	minPriority = 100
	// swapTable and swapPriority route the connections to ports that have preserve_caller_address.
	swapTable    = 7445
	swapPriority = 746
	// swapLocalTable delivers the proxy's packets to an application's real address.
	swapLocalTable = 7446
	// routeProtocol distinguishes our routes and rules from all others.
	routeProtocol = 109
	loopbackLink  = 1
)

// checkServers returns an error if a server's address is in a virtual range. Most servers are reached through the
// default route, and a host that is cut off from them would never receive a corrected range.
func (r Rules) checkServers(ctx context.Context, servers []string) error {
	ctx, cancel := context.WithTimeout(ctx, 2*time.Second)
	defer cancel()
	for _, server := range servers {
		name, _, _ := net.SplitHostPort(server)
		addresses, _ := net.DefaultResolver.LookupNetIP(ctx, "ip", name) // the agent can't use such a name either
		for _, a := range addresses {
			if a = a.Unmap(); r.virtual(a) {
				return fmt.Errorf("server address %s is inside the virtual address ranges %s: configure a different range on the servers, or add the address to capture.exclude_addresses",
					a, list(r.Ranges))
			}
		}
	}
	return nil
}

func (r Rules) ranges() (v catalog.VirtualRanges) {
	for _, p := range r.Ranges {
		if p.Addr().Is4() {
			v.IPv4 = p
		} else {
			v.IPv6 = p
		}
	}
	return v
}

// routesLike reports whether r and o treat the same addresses as virtual.
func (r Rules) routesLike(o *Rules) bool {
	return o != nil && slices.Equal(r.Ranges, o.Ranges) && slices.Equal(r.ExcludedAddresses, o.ExcludedAddresses)
}
