package dataplane

import (
	"net/netip"
	"testing"

	"github.com/meshd/meshd/proxy/internal/floating"
)

func TestConnectingClientFollowsARenamedRoute(t *testing.T) {
	t.Parallel()

	const recordedKey, holderKey = "capture recorded/released", "capture holder"

	requested := target{address: netip.MustParseAddrPort("192.0.2.1:5432")}
	holder := floating.Instance{Node: "holder"}
	leased := &adoptedConn{lease: &floating.Lease{Instance: holder}}
	routes := map[string]*upstreamRoute{recordedKey: {}, holderKey: {}}

	for name, tc := range map[string]struct {
		adopted  *adoptedConn
		recorded string // the address's route in the new plan
		clusters map[floating.Instance]string
		want     string // empty for no route
	}{
		"released":           {adopted: &adoptedConn{}, recorded: recordedKey, want: recordedKey},
		"forgotten":          {adopted: &adoptedConn{}},
		"not adopted":        {recorded: recordedKey},
		"never moved":        {adopted: &adoptedConn{lease: &floating.Lease{}}, recorded: recordedKey, want: recordedKey},
		"floating":           {leased, recordedKey, map[floating.Instance]string{holder: "holder"}, holderKey},
		"holder was removed": {adopted: leased, recorded: recordedKey},
	} {
		plan := new(snapshot)
		plan.upstreams = routes
		plan.directories = map[string]*directory{"capture": {
			routes:   map[target]string{requested: tc.recorded},
			floating: map[netip.AddrPort]*floatingAddress{requested.address: {clusters: tc.clusters}},
		}}

		c := new(connection)
		c.listener, c.requested, c.adopted = "capture recorded", &requested, tc.adopted

		if c.renamedRoute(plan) != routes[tc.want] {
			t.Errorf("%s: the client didn't get the route %q", name, tc.want)
		}
	}
}
