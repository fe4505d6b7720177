package capture

import (
	"net/netip"
	"slices"

	"github.com/vishvananda/netlink"
	"golang.org/x/sys/unix"
)

// swapRouting returns the routes and rules that keep both directions of a swapped connection on the loopback interface. The kernel
// routes a packet before it is translated, when it still has a loopback source and the caller's address as its destination.
func (r Rules) swapRouting() (routes []netlink.Route, rules []wantedRule) {
	routes, rules = r.markRouting()
	preserved := r.preserved()

	var sources []netip.Addr
	for _, app := range r.entrances() {
		a := app.Addr()
		rule := lookupRule(a, swapPriority, swapTable)
		rule.from = singleAddress(a)

		if !slices.Contains(sources, a) {
			sources = append(sources, a)
			routes = append(routes, swapRoutes(a)...)

			fromProxy := rule
			fromProxy.rank, fromProxy.oif = 1, "lo"
			fromProxy.carries = []packetClass{{from: rule.from, oif: "lo", transport: unix.IPPROTO_TCP}}
			rules = append(rules, fromProxy)
		}

		if slices.Contains(preserved, app) { // the others' replies are marked
			replies := rule
			replies.transport, replies.firstPort, replies.lastPort = unix.IPPROTO_TCP, app.Port(), app.Port()
			replies.carries = []packetClass{{from: rule.from, transport: unix.IPPROTO_TCP, port: app.Port()}}
			rules = append(rules, replies)
		}
	}
	return routes, rules
}

// swapRoutes returns the routes of swapTable for one IP family.
func swapRoutes(family netip.Addr) []netlink.Route {
	routes := []netlink.Route{loopbackRoute(family, swapTable, unix.RTN_UNICAST)}

	// IPv6 delivers a translated packet only by a local route, and the local table's rule may come after ours.
	if family.Is6() {
		local := loopbackRoute(family, swapTable, unix.RTN_LOCAL)
		local.Dst = ipNet(singleAddress(loopback(family)))
		routes = append(routes, local)
	}

	return routes
}

// loopbackRoute returns a default route to the loopback interface.
func loopbackRoute(family netip.Addr, table, kind int) netlink.Route {
	return netlink.Route{
		Table: table, Type: kind, Protocol: routeProtocol,
		Dst: ipNet(netip.PrefixFrom(family, 0).Masked()), LinkIndex: loopbackLink, Src: loopback(family).AsSlice(),
	}
}
