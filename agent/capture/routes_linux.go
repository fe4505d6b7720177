package capture

import (
	"errors"
	"fmt"
	"net"
	"net/netip"
	"slices"

	"github.com/vishvananda/netlink"
	"golang.org/x/sys/unix"
)

// routing returns the routes and rules that keep virtual addresses on the host, with or without a default route.
//
// Unlike the table, a route can't expire. So no route applies to a socket that has a real network
// address: whatever the range is, clients that connect to this host still receive responses.
func (r Rules) routing() (routes []netlink.Route, rules []wantedRule) {
	priority := uint32(firstPriority)

	for _, p := range r.Ranges {
		route := func(table, kind int) {
			routes = append(routes, netlink.Route{
				Table: table, Type: kind, Protocol: routeProtocol, Dst: ipNet(p), LinkIndex: loopbackLink, Src: loopback(p.Addr()).AsSlice(),
			})
			for _, hole := range r.untouched() {
				if hole.Overlaps(p) && hole.Bits() > p.Bits() {
					routes = append(routes, netlink.Route{Table: table, Type: unix.RTN_THROW, Protocol: routeProtocol, Dst: ipNet(hole)})
				}
			}
		}
		rule := func(rank uint32, from string, transport uint8, table uint32, sources ...string) {
			rule := lookupRule(p.Addr(), priority, table)
			rule.rank, rule.from, rule.to, rule.transport = rank, parsePrefix(from), p, transport
			for _, source := range sources {
				rule.carries = append(rule.carries, packetClass{from: parsePrefix(source), to: p, transport: transport})
			}
			rules = append(rules, rule)
			priority++
		}
		// With a local route, any wildcard listener on this host would respond while the table is missing.
		route(routeTable, unix.RTN_UNICAST)
		if p.Addr().Is4() {
			rule(0, "0.0.0.0/32", 0, routeTable, "0.0.0.0/32")
			rule(0, "127.0.0.0/8", 0, routeTable, "127.0.0.0/8")
			continue
		}
		route(datagramTable, unix.RTN_LOCAL)
		rule(0, "2000::/3", 0, unix.RT_TABLE_MAIN)
		rule(0, "fc00::/6", 0, unix.RT_TABLE_MAIN)
		rule(1, "", unix.IPPROTO_UDP, datagramTable, "::/128", "::1/128")
		rule(2, "", 0, routeTable, "::/128", "::1/128")
	}
	swapRoutes, swapRules := r.swapRouting()
	return append(routes, swapRoutes...), append(rules, swapRules...)
}

func ipNet(p netip.Prefix) *net.IPNet {
	if !p.IsValid() {
		return nil
	}
	return &net.IPNet{IP: p.Addr().AsSlice(), Mask: net.CIDRMask(p.Bits(), p.Addr().BitLen())}
}

func addMissing(routes []netlink.Route) error {
	for _, route := range routes {
		if err := netlink.RouteAdd(&route); err != nil && !errors.Is(err, unix.EEXIST) {
			return fmt.Errorf("add the route for %s to table %d: %w", route.Dst, route.Table, err)
		}
	}
	return nil
}

// addRoutes adds the routes and IP rules, or repairs them after another program has removed or shadowed some. It tries
// to add each route instead of listing them, because a router can have a million.
func (r Rules) addRoutes() error {
	routes, rules := r.routing()
	if err := addMissing(routes); err != nil {
		return err
	}
	return reconcileIPRules(rules)
}

func ownRules() ([]ipRule, error) {
	all, err := listIPRules()
	return slices.DeleteFunc(all, func(r ipRule) bool { return r.owner != routeProtocol }), err
}

// removeRoutes removes our routes and routing rules. It needs no record of what was added.
func removeRoutes() error {
	errs := []error{reconcileIPRules(nil)}
	routes, err := netlink.RouteListFiltered(netlink.FAMILY_ALL, &netlink.Route{Protocol: routeProtocol}, netlink.RT_FILTER_PROTOCOL|netlink.RT_FILTER_TABLE)
	for _, r := range routes {
		if r.Table == routeTable || r.Table == datagramTable || r.Table == swapTable || r.Table == swapLocalTable {
			errs = append(errs, netlink.RouteDel(&netlink.Route{Table: r.Table, Type: r.Type, Protocol: routeProtocol, Dst: r.Dst, Scope: r.Scope}))
		}
	}
	if err := errors.Join(append(errs, err)...); err != nil {
		return fmt.Errorf("remove the virtual address routes: %w", err)
	}
	return nil
}

// widestNetwork is the shortest prefix of a real network. VPNs write their default route as two halves.
const widestNetwork = 8

// checkRanges returns an error if this host reaches real machines at virtual addresses.
func (r Rules) checkRanges() error {
	for _, p := range r.Ranges {
		if !r.virtual(p.Addr()) { // see Via
			return fmt.Errorf("the first address of the virtual range %s is excluded: narrow capture.exclude_addresses, or configure a different range on the servers", p)
		}
	}
	routes, err := netlink.RouteListFiltered(netlink.FAMILY_ALL, &netlink.Route{}, netlink.RT_FILTER_TABLE)
	if err != nil && !errors.Is(err, netlink.ErrDumpInterrupted) {
		return fmt.Errorf("list the routes: %w", err)
	}
	for _, route := range routes {
		if route.Protocol == routeProtocol || route.Type != unix.RTN_UNICAST && route.Type != unix.RTN_LOCAL {
			continue
		}
		used := parsePrefix(route.Dst.String())
		for _, p := range r.Ranges {
			if used.Overlaps(p) && used.Bits() >= max(p.Bits(), widestNetwork) && r.virtual(used.Addr()) {
				return fmt.Errorf("this host has a route to %s, which overlaps the virtual address range %s: configure a different range on the servers, "+
					"or add the network to capture.exclude_addresses", used, p)
			}
		}
	}
	return nil
}
