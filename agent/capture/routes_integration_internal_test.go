//go:build integration && linux

package capture

import (
	"net/netip"
	"runtime"
	"slices"
	"testing"

	"github.com/vishvananda/netlink"
	"golang.org/x/sys/unix"

	"github.com/meshd/meshd/tests/testutil/check"
)

// TestEveryLostRouteIsRepaired deletes one route at a time, in a new network namespace. It needs root.
func TestEveryLostRouteIsRepaired(t *testing.T) {
	t.Parallel()
	runtime.LockOSThread() // never unlocked: the thread ends with the test, and so does its network
	check.NoError(t, unix.Unshare(unix.CLONE_NEWNET))
	check.NoError(t, netlink.LinkSetUp(&netlink.Device{LinkAttrs: netlink.LinkAttrs{Index: loopbackLink}}))
	r := Rules{
		Ranges:            []netip.Prefix{netip.MustParsePrefix("240.0.0.0/4"), netip.MustParsePrefix("fd00:1::/96")},
		ExcludedAddresses: []netip.Prefix{netip.MustParsePrefix("241.0.0.0/8"), netip.MustParsePrefix("fd00:1::1:0/112")},
		Preserved:         []netip.AddrPort{netip.MustParseAddrPort("127.0.0.1:6379")},
	}
	list := func() []netlink.Route {
		return check.Must(netlink.RouteListFiltered(netlink.FAMILY_ALL, &netlink.Route{Protocol: routeProtocol}, netlink.RT_FILTER_PROTOCOL|netlink.RT_FILTER_TABLE))
	}
	check.NoError(t, r.addRoutes())
	all := list()
	if !slices.ContainsFunc(all, func(route netlink.Route) bool { return route.Type == unix.RTN_THROW }) {
		t.Fatalf("no throw route in %v", all)
	}
	for _, lost := range all {
		check.NoError(t, netlink.RouteDel(&netlink.Route{Table: lost.Table, Type: lost.Type, Dst: lost.Dst, Scope: lost.Scope}))
		check.NoError(t, r.addRoutes())
		if got := list(); len(got) != len(all) {
			t.Fatalf("after losing %v: %d routes, want %d", lost, len(got), len(all))
		}
	}
}
