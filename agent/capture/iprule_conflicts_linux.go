package capture

import (
	"errors"
	"fmt"
	"slices"

	"github.com/vishvananda/netlink"
	"golang.org/x/sys/unix"
)

// conflictingIPRules names the other programs' rules that divert mesh traffic, and that ours can't move ahead of.
func (r Rules) conflictingIPRules() (names []string, err error) {
	existing, err := listIPRules()
	if err != nil {
		return nil, err
	}

	_, wanted := r.routing()
	placed := placeRules(wanted, existing)

	for _, other := range existing {
		diverts, err := other.diverts(other.intercepted(placed))
		if err != nil {
			return nil, err
		}

		if diverts {
			names = append(names, other.String())
		}
	}

	return slices.Compact(names), nil
}

// intercepted returns the packets of calls that can match r before they reach our rules.
func (r ipRule) intercepted(placed []wantedRule) (all []packetClass) {
	for _, ours := range placed {
		if !r.preempts(ours.ipRule) {
			continue
		}

		for _, packets := range ours.carries {
			if !packets.spare && r.mayMatch(packets) {
				all = append(all, packets)
			}
		}
	}

	return all
}

// diverts reports whether r decides the route of some packets that match it. A lookup that finds no route doesn't.
func (r ipRule) diverts(matched []packetClass) (found bool, err error) {
	if len(matched) == 0 || r.action != unix.FR_ACT_TO_TBL {
		return len(matched) > 0, nil
	}

	visit := func(route netlink.Route) (more bool) {
		network := parsePrefix(route.Dst.String())
		applies := route.Type != unix.RTN_THROW && max(network.Bits(), 0) >= int(r.minPrefix)
		selected := r.inverted || intersects(r.to, network)

		if applies && selected && slices.ContainsFunc(matched, func(p packetClass) bool { return p.mayGoTo(network) }) {
			found = true
		}

		return !found
	}

	filter := &netlink.Route{Table: int(r.table)}

	err = netlink.RouteListFilteredIter(int(r.family), filter, netlink.RT_FILTER_TABLE, visit)
	if err != nil && !errors.Is(err, netlink.ErrDumpInterrupted) {
		return false, fmt.Errorf("list routing table %d: %w", r.table, err)
	}

	return found, nil
}
