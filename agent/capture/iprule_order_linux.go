package capture

import (
	"cmp"
	"net/netip"
	"slices"

	"golang.org/x/sys/unix"
)

// This file keeps capture's IP rules ahead of other programs' rules for the same packets. See DESIGN.md.

// ruleRanks is the number of priorities that the rules take up once they have moved.
const ruleRanks = 3

// wantedRule is one of capture's IP rules.
type wantedRule struct {
	ipRule
	// rank is less than ruleRanks. Of two rules that match the same packet, the one with the lower rank must come first.
	rank uint32
	// carries are the packets that must reach this rule.
	carries []packetClass
}

// packetClass describes locally generated packets. A zero address, transport or port stands for any value.
type packetClass struct {
	from, to  netip.Prefix
	mark      uint32
	oif       string // the interface that the socket is bound to, if any
	transport uint8
	port      uint16 // the source port
	// spare is set if no call uses such packets yet.
	spare bool
}

func lookupRule(family netip.Addr, priority, table uint32) wantedRule {
	return wantedRule{ipRule: ipRule{
		family: familyOf(family), priority: priority, owner: routeProtocol, action: unix.FR_ACT_TO_TBL, table: table,
	}}
}

func singleAddress(address netip.Addr) netip.Prefix {
	return netip.PrefixFrom(address, address.BitLen())
}

// covers reports whether outer contains all of inner. The zero prefix stands for all addresses.
func covers(outer, inner netip.Prefix) bool {
	return !outer.IsValid() || outer.Bits() <= inner.Bits() && outer.Overlaps(inner)
}

func intersects(a, b netip.Prefix) bool { return covers(a, b) || covers(b, a) }

// mayGoTo reports whether some of the packets can have a destination in a network.
func (p packetClass) mayGoTo(network netip.Prefix) bool {
	for _, noCallers := range []string{"169.254.0.0/16", "224.0.0.0/4", "fe80::/10", "ff00::/8"} {
		if covers(parsePrefix(noCallers), network) {
			return false
		}
	}

	return intersects(p.to, network)
}

// mayMatch reports whether the rule applies to some of the packets.
func (r ipRule) mayMatch(p packetClass) bool {
	sameInterfaces := (r.iif == "" || r.iif == "lo") && (r.oif == "" || r.oif == p.oif)
	sameMark := (r.mark^p.mark)&r.mask == 0
	if r.vrfOrTunnel || !sameInterfaces || !sameMark {
		return r.inverted
	}

	coversTransport := r.transport == 0 || r.transport == p.transport
	coversPort := r.firstPort == 0 || r.firstPort <= p.port && p.port <= r.lastPort

	if r.inverted {
		coversAll := covers(r.from, p.from) && covers(r.to, p.to) && coversTransport && coversPort && !r.otherSelectors
		return !coversAll
	}

	return intersects(r.from, p.from) && p.mayGoTo(r.to) &&
		(coversTransport || p.transport == 0) && (coversPort || p.port == 0)
}

// preempts reports whether r is another program's rule that can keep the packets that it matches from reaching ours.
// An equal priority counts, because the order then depends on which rule was added last.
func (r ipRule) preempts(ours ipRule) bool {
	if r.owner == routeProtocol || r.family != ours.family || r.priority > ours.priority {
		return false
	}

	switch r.action {
	case unix.FR_ACT_NOP:
		return false
	case unix.FR_ACT_GOTO:
		return r.target > ours.priority
	case unix.FR_ACT_TO_TBL:
		return r.table != unix.RT_TABLE_LOCAL // which comes first by default
	default:
		return true
	}
}

// shadows reports whether r can take packets from ours. It ignores r's table, which can gain a route at any time.
func (r ipRule) shadows(ours wantedRule) bool {
	return r.preempts(ours.ipRule) && slices.ContainsFunc(ours.carries, r.mayMatch)
}

// placeRules returns the wanted rules with priorities ahead of the existing rules that shadow them, as far as
// minPriority allows. The result doesn't depend on where our rules are now, so they move back when they can.
func placeRules(wanted []wantedRule, existing []ipRule) []wantedRule {
	placed := slices.Clone(wanted)

	for _, other := range slices.Backward(existing) {
		mustPass := func(ours wantedRule) bool { return other.priority > minPriority+ours.rank && other.shadows(ours) }
		if !slices.ContainsFunc(placed, mustPass) {
			continue
		}

		first := max(min(other.priority, firstPriority)-ruleRanks, minPriority)
		for i, ours := range placed {
			if ours.family == other.family {
				placed[i].priority = first + ours.rank
			}
		}
	}

	return placed
}

// reconcileIPRules gives the kernel exactly the wanted rules of capture. It adds from the front and then deletes from
// the back, so that every packet finds the right rule throughout a move.
func reconcileIPRules(wanted []wantedRule) error {
	existing, err := listIPRules()
	if err != nil {
		return err
	}

	placed := placeRules(wanted, existing)
	slices.SortStableFunc(placed, func(a, b wantedRule) int { return cmp.Compare(a.priority, b.priority) })

	keep := map[ipRule]bool{}
	for _, rule := range placed {
		keep[rule.ipRule] = true
		if slices.Contains(existing, rule.ipRule) {
			continue
		}

		if err := rule.add(); err != nil {
			return err
		}
	}

	for _, rule := range slices.Backward(existing) {
		if rule.owner != routeProtocol || keep[rule] {
			continue
		}

		if err := rule.remove(); err != nil {
			return err
		}
	}

	return nil
}
