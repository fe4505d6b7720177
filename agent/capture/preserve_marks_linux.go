package capture

import (
	"fmt"
	"math"
	"net/netip"
	"os"
	"slices"
	"strings"

	"github.com/vishvananda/netlink"
	"golang.org/x/sys/unix"

	"github.com/meshd/meshd/internal/sockdiag"
)

const (
	// markSetting makes accepted TCP sockets inherit the mark of their first packet. It applies to IPv6 too.
	markSetting     = "net.ipv4.tcp_fwmark_accept"
	markSettingPath = "/proc/sys/net/ipv4/tcp_fwmark_accept"
)

func inheritsMarks() bool {
	value, _ := os.ReadFile(markSettingPath) // an unreadable setting counts as off
	return strings.TrimSpace(string(value)) == "1"
}

func setInheritMarks(on bool) error {
	if inheritsMarks() == on {
		return nil
	}

	value := "0"
	if on {
		value = "1"
	}

	if err := os.WriteFile(markSettingPath, []byte(value), 0); err != nil {
		return fmt.Errorf("set %s: %w", markSetting, err)
	}

	return nil
}

// markObstacle returns why the agent can't rely on markSetting, or "".
func markObstacle() string {
	file, err := os.OpenFile(markSettingPath, os.O_WRONLY, 0)
	if err == nil {
		_ = file.Close() // nothing was written
	} else if !inheritsMarks() {
		return "the agent cannot turn on the sysctl " + markSetting
	}

	if divertsMarkedPackets() {
		return "its host routes packets by their firewall marks, which the sysctl " + markSetting + " could break"
	}

	return ""
}

// divertsMarkedPackets reports whether another program has its own routes for marked packets, as transparent proxies, VPNs and
// multihomed hosts do. If a socket inherited such a mark, its replies would take those routes.
func divertsMarkedPackets() bool {
	rules, _ := netlink.RuleList(netlink.FAMILY_ALL) // the next check repeats an interrupted listing

	return slices.ContainsFunc(rules, func(rule netlink.Rule) bool {
		if rule.Protocol == routeProtocol || rule.Mark == 0 || rule.Invert || rule.Table == unix.RT_TABLE_MAIN || rule.Table == 0 {
			return false
		}

		filter := &netlink.Route{Table: rule.Table}
		routes, _ := netlink.RouteListFiltered(rule.Family, filter, netlink.RT_FILTER_TABLE)

		return len(routes) > 0
	})
}

// markRule returns a routing rule for the packets with SwapMark.
func markRule(family netip.Addr, priority, table uint32) wantedRule {
	rule := lookupRule(family, priority, table)
	rule.mark, rule.mask = SwapMark, math.MaxUint32

	return rule
}

// markedReplies describes what applications send on the swapped connections of one IP family.
func (r Rules) markedReplies(family netip.Addr) (all []packetClass) {
	for _, swap := range r.swaps() {
		if swap.Address.Is4() != family.Is4() {
			continue
		}

		inUse := slices.ContainsFunc(r.Dialed.Ports, func(port DialedPort) bool {
			return port.Local == swap.Local && (port.Local.Addr() == swap.Address || slices.Contains(port.Listed, swap.Address))
		})

		all = append(all, packetClass{
			from: singleAddress(swap.Address), mark: SwapMark, transport: unix.IPPROTO_TCP, port: swap.Local.Port(),
			spare: !inUse,
		})
	}

	return all
}

// markRouting returns the routes and rules that keep marked packets on the loopback interface.
func (r Rules) markRouting() (routes []netlink.Route, rules []wantedRule) {
	if !r.Dialed.Confined {
		return nil, nil
	}

	for _, via := range r.Via() {
		replies := markRule(via, swapPriority, swapTable)
		replies.carries = r.markedReplies(via)

		// The proxy's packets need a local route. For IPv6, see the swap_route chain. IPv4 would deliver them without one, but the
		// kernel wouldn't send a reset if the application is down.
		fromProxy := markRule(via, swapPriority-1, swapLocalTable)
		fromProxy.from = singleAddress(loopback(via))
		local := loopbackRoute(loopback(via), swapLocalTable, unix.RTN_LOCAL)

		if via.Is4() {
			fromProxy.mark, fromProxy.mask, fromProxy.oif = 0, 0, "lo"
			local.Scope = netlink.SCOPE_HOST
		} else {
			replies.rank = 1 // the proxy's packets have the mark too
		}

		fromProxy.carries = []packetClass{{
			from: fromProxy.from, mark: fromProxy.mark, oif: "lo", transport: unix.IPPROTO_TCP,
			spare: len(replies.carries) == 0,
		}}

		routes = append(routes, swapRoutes(via)...)
		routes = append(routes, local)
		rules = append(rules, replies, fromProxy)
	}

	return routes, rules
}

// withoutMarkedSockets runs remove, which removes all capture rules, and ensures that no marked socket can send a packet afterward.
// It resets these sockets. If the kernel can't, it leaves a routing rule that discards their packets, which the next call removes.
func withoutMarkedSockets(remove func() error) error {
	existing, _ := listIPRules() // remove reports the error
	discards := discardRules(existing)

	for _, discard := range discards {
		if err := discard.add(); err != nil {
			return fmt.Errorf("discard the replies to mesh callers: %w", err)
		}

		if slices.ContainsFunc(existing, func(other ipRule) bool { return !other.isDiscard() && other.shadows(discard) }) {
			resetMarkedSockets() // only the nftables table confines them
		}
	}

	if err := remove(); err != nil {
		return err
	}

	if len(discards) == 0 || !resetMarkedSockets() {
		return nil
	}

	return removeDiscardRules()
}

// discardRules returns a rule that discards marked packets for each IP family that may have marked sockets.
func discardRules(existing []ipRule) []wantedRule {
	var discards []wantedRule

	for _, family := range []netip.Addr{netip.IPv4Unspecified(), netip.IPv6Unspecified()} {
		discard := markRule(family, discardPriority, unix.RT_TABLE_UNSPEC)
		discard.owner, discard.action = unix.RTPROT_STATIC, unix.FR_ACT_BLACKHOLE // removeRoutes must skip it
		discard.rank = ruleRanks - 1
		discard.carries = []packetClass{{mark: SwapMark, transport: unix.IPPROTO_TCP}}

		if slices.ContainsFunc(existing, func(r ipRule) bool { return r.mark == SwapMark && r.family == discard.family }) {
			discards = append(discards, discard)
		}
	}

	return placeRules(discards, slices.DeleteFunc(slices.Clone(existing), ipRule.isDiscard))
}

func (r ipRule) isDiscard() bool {
	return r.mark == SwapMark && r.owner == unix.RTPROT_STATIC && r.action == unix.FR_ACT_BLACKHOLE
}

func removeDiscardRules() error {
	rules, err := listIPRules()
	if err != nil {
		return err
	}

	for _, rule := range rules {
		if !rule.isDiscard() {
			continue
		}

		if err := rule.remove(); err != nil {
			return err
		}
	}

	return nil
}

// resetMarkedSockets resets the TCP sockets that have SwapMark, and reports whether none is left.
func resetMarkedSockets() bool {
	const withData = ^(sockdiag.TimeWait | sockdiag.Listening)

	// Resetting a socket during the dump could make the kernel skip another one.
	var marked []sockdiag.Socket

	err := sockdiag.Dump(unix.IPPROTO_TCP, withData, func(s sockdiag.Socket) {
		if s.Mark == SwapMark {
			marked = append(marked, s)
		}
	})

	for _, socket := range marked {
		if sockdiag.Reset(socket) != nil {
			return false
		}
	}

	return err == nil
}

// hasSwapMark reports whether a connection is an application's end of a mesh call, although it has the addresses of a direct one.
func hasSwapMark(local, remote netip.AddrPort) bool {
	socket, err := sockdiag.Lookup(local, remote)

	return err == nil && socket.Mark == SwapMark
}
