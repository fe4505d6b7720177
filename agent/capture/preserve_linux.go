package capture

import (
	"errors"
	"fmt"
	"net/netip"
	"slices"

	"github.com/vishvananda/netlink"
	"golang.org/x/sys/unix"
)

// swapRouting returns the routes and rules that keep both directions of a swapped connection on the loopback interface. The kernel
// routes a packet before it is translated, when it still has a loopback source and the caller's address as its destination.
func (r Rules) swapRouting() (routes []netlink.Route, rules []*netlink.Rule) {
	routes, rules = r.markRouting()
	preserved := r.preserved()

	var sources []netip.Addr
	for _, app := range r.entrances() {
		a := app.Addr()
		newRule := func() *netlink.Rule {
			rule := netlink.NewRule()
			rule.Priority, rule.Protocol, rule.Table = swapPriority, routeProtocol, swapTable
			rule.Src = ipNet(netip.PrefixFrom(a, a.BitLen()))
			rules = append(rules, rule)
			return rule
		}
		if !slices.Contains(sources, a) {
			sources = append(sources, a)
			newRule().OifName = "lo" // the proxy's sockets
			routes = append(routes, loopbackRoute(a, swapTable, unix.RTN_UNICAST))
		}
		if slices.Contains(preserved, app) { // the others' replies are marked
			replies := newRule()
			replies.IPProto, replies.Sport = unix.IPPROTO_TCP, netlink.NewRulePortRange(app.Port(), app.Port())
		}
	}
	return routes, rules
}

// loopbackRoute returns a default route to the loopback interface.
func loopbackRoute(family netip.Addr, table, kind int) netlink.Route {
	return netlink.Route{
		Table: table, Type: kind, Protocol: routeProtocol,
		Dst: ipNet(netip.PrefixFrom(family, 0).Masked()), LinkIndex: loopbackLink, Src: loopback(family).AsSlice(),
	}
}

// pruneSwapRules removes the routing rules of ports that no longer preserve the caller's address. The route has no effect without them.
func (r Rules) pruneSwapRules() error {
	key := func(rule *netlink.Rule) string { return fmt.Sprint(rule.Table, rule.Src, rule.Sport, rule.Mark) }
	wanted := map[string]bool{}
	_, rules := r.swapRouting()
	for _, rule := range rules {
		wanted[key(rule)] = true
	}
	have, _ := ownRules() // a rule that is missed here is removed after the next change
	for _, rule := range have {
		if rule.Table != swapTable || wanted[key(&rule)] {
			continue
		}

		rule.IPProto = 0 // see addIPRule; the address and port identify the rule
		if err := netlink.RuleDel(&rule); err != nil && !errors.Is(err, unix.ENOENT) {
			return fmt.Errorf("remove the ip rule for %s: %w", rule.Src, err)
		}
	}
	return nil
}
