package capture

import (
	"cmp"
	"errors"
	"fmt"
	"net"
	"net/netip"
	"slices"

	"github.com/vishvananda/netlink"
	"github.com/vishvananda/netlink/nl"
	"golang.org/x/sys/unix"
)

// routing returns the routes and rules that keep virtual addresses on the host, with or without a default route.
//
// Unlike the table, a route can't expire. So no route applies to a socket that has a real network
// address: whatever the range is, clients that connect to this host still receive responses.
func (r Rules) routing() (routes []netlink.Route, rules []*netlink.Rule) {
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
		rule := func(from string, transport, table int) {
			rule := netlink.NewRule()
			rule.Priority, rule.Protocol, rule.Table, rule.IPProto = firstPriority+len(rules), routeProtocol, table, transport
			rule.Src, rule.Dst = ipNet(parsePrefix(from)), ipNet(p)
			rules = append(rules, rule)
		}
		// With a local route, any wildcard listener on this host would respond while the table is missing.
		route(routeTable, unix.RTN_UNICAST)
		if p.Addr().Is4() {
			rule("0.0.0.0/32", 0, routeTable)
			rule("127.0.0.0/8", 0, routeTable)
			continue
		}
		route(datagramTable, unix.RTN_LOCAL)
		rule("2000::/3", 0, unix.RT_TABLE_MAIN)
		rule("fc00::/6", 0, unix.RT_TABLE_MAIN)
		rule("", unix.IPPROTO_UDP, datagramTable)
		rule("", 0, routeTable)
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

func (r Rules) addRoutes() error {
	routes, rules := r.routing()
	if err := addMissing(routes); err != nil {
		return err
	}
	for _, rule := range rules {
		if err := addIPRule(rule); err != nil && !errors.Is(err, unix.EEXIST) {
			return fmt.Errorf("add the ip rule for %s: %w", cmp.Or(rule.Dst, rule.Src), err)
		}
	}
	return r.pruneSwapRules()
}

// addIPRule is like netlink.RuleAdd, which sends a rule's IP protocol as four bytes instead of one, and so makes the kernel log a warning.
// Next to an IP protocol, a rule can match only a source or a destination, and source ports.
func addIPRule(rule *netlink.Rule) error {
	if rule.IPProto == 0 {
		return netlink.RuleAdd(rule)
	}

	prefix := parsePrefix(cmp.Or(rule.Src, rule.Dst).String())
	address := prefix.Addr().AsSlice()
	family, bits := uint8(nl.GetIPFamily(address)), uint8(prefix.Bits())                         //nolint:gosec // at most 128
	priority, table, transport := uint32(rule.Priority), uint32(rule.Table), uint8(rule.IPProto) //nolint:gosec // small constants

	header := &nl.RtMsg{RtMsg: unix.RtMsg{Family: family, Type: unix.FR_ACT_TO_TBL}}
	request := nl.NewNetlinkRequest(unix.RTM_NEWRULE, unix.NLM_F_CREATE|unix.NLM_F_EXCL|unix.NLM_F_ACK)
	request.AddData(header)
	request.AddData(nl.NewRtAttr(unix.FRA_PRIORITY, nl.Uint32Attr(priority)))
	request.AddData(nl.NewRtAttr(unix.FRA_TABLE, nl.Uint32Attr(table)))
	request.AddData(nl.NewRtAttr(unix.FRA_PROTOCOL, nl.Uint8Attr(rule.Protocol)))
	request.AddData(nl.NewRtAttr(unix.FRA_IP_PROTO, nl.Uint8Attr(transport)))

	if rule.Src != nil {
		header.Src_len = bits
		request.AddData(nl.NewRtAttr(unix.FRA_SRC, address))
	} else {
		header.Dst_len = bits
		request.AddData(nl.NewRtAttr(unix.FRA_DST, address))
	}

	if ports := rule.Sport; ports != nil {
		request.AddData(nl.NewRtAttr(unix.FRA_SPORT_RANGE, slices.Concat(nl.Uint16Attr(ports.Start), nl.Uint16Attr(ports.End))))
	}

	_, err := request.Execute(unix.NETLINK_ROUTE, 0)

	return err
}

// repairRoutes restores the routes and rules that another program, such as systemd-networkd, has removed. It tries to add each route
// instead of listing them, because a router can have a million.
func (r Rules) repairRoutes() error {
	routes, rules := r.routing()
	if have, _ := ownRules(); len(have) != len(rules) {
		return r.addRoutes()
	}
	return addMissing(routes)
}

func ownRules() ([]netlink.Rule, error) {
	all, err := netlink.RuleList(netlink.FAMILY_ALL)
	return slices.DeleteFunc(all, func(r netlink.Rule) bool { return r.Protocol != routeProtocol }), err
}

// removeRoutes removes our routes and routing rules. It needs no record of what was added.
func removeRoutes() error {
	rules, err := ownRules()
	errs := []error{err}
	for _, found := range rules {
		rule := netlink.NewRule()
		rule.Family, rule.Priority, rule.Protocol, rule.Dst = found.Family, found.Priority, routeProtocol, found.Dst
		errs = append(errs, netlink.RuleDel(rule))
	}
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
