package dataplane

import (
	"net/netip"
	"testing"

	"github.com/meshd/meshd/proxy/internal/floating"
)

func TestWaitingAdoptedCallStaysWithItsHolder(t *testing.T) {
	t.Parallel()

	const oldKey, newKey = "capture old", "capture new"

	requested := target{address: netip.MustParseAddrPort("192.0.2.1:5432")}
	holder := floating.Instance{Node: "holder"}
	leased := &adoptedConn{lease: &floating.Lease{Instance: holder}}
	routes := map[string]*upstreamRoute{oldKey: {}, newKey: {}}

	for name, tc := range map[string]struct {
		adopted  *adoptedConn
		recorded string // the address's route in the new plan
		clusters map[floating.Instance]string
		want     string // empty for no route
	}{
		"not adopted":           {recorded: newKey, want: newKey},
		"same instance":         {adopted: &adoptedConn{}, recorded: oldKey, want: oldKey},
		"another instance":      {adopted: &adoptedConn{}, recorded: newKey},
		"holder isn't recorded": {leased, newKey, map[floating.Instance]string{holder: "old"}, oldKey},
		"holder was removed":    {adopted: leased, recorded: newKey},
	} {
		plan := new(snapshot)
		plan.upstreams = routes
		plan.directories = map[string]*directory{"capture": {
			routes:   map[target]string{requested: tc.recorded},
			floating: map[netip.AddrPort]*floatingAddress{requested.address: {clusters: tc.clusters}},
		}}

		c := new(connection)
		c.listener, c.requested, c.adopted = oldKey, &requested, tc.adopted

		if c.routeForWaiting(plan, new(upstreamRoute)) != routes[tc.want] {
			t.Errorf("%s: the call didn't get the route %q", name, tc.want)
		}
	}
}
