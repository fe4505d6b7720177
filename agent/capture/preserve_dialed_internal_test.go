//go:build linux

package capture

import (
	"fmt"
	"net/netip"
	"slices"
	"testing"

	"github.com/meshd/meshd/agent/procnet"
	"github.com/meshd/meshd/agent/source"
	"github.com/meshd/meshd/catalog"
)

func TestDialedPorts(t *testing.T) {
	t.Parallel()

	const unaffected, both, onlyDialed = "", "[192.0.2.2 192.0.2.100] with 3 swaps", "[192.0.2.2 192.0.2.100] with 0 swaps"

	for name, tt := range map[string]struct {
		change   func(*catalog.Definition)
		port     uint16
		obstacle string
		disabled bool
		want     string
	}{
		"all addresses":         {port: 5432, want: both},
		"real address":          {port: 5432, change: func(d *catalog.Definition) { d.Address = "192.0.2.2" }, want: both},
		"floating address":      {port: 5432, change: func(d *catalog.Definition) { d.Address = "192.0.2.100" }, want: both},
		"web server, no sysctl": {port: 80, obstacle: "no sysctl", want: onlyDialed},
		"database, no sysctl":   {port: 5432, obstacle: "no sysctl", want: unaffected},
		"without the setting":   {port: 5432, disabled: true, want: unaffected},
		"listener with a mark":  {port: 443, want: onlyDialed},
		"loopback-only":         {port: 6379, want: unaffected},
		"remote address":        {port: 5432, change: func(d *catalog.Definition) { d.Address = "203.0.113.1" }, want: unaffected},
		"published":             {port: 5432, change: func(d *catalog.Definition) { d.Workload.Container = "db" }, want: unaffected},
		"PROXY protocol":        {port: 5432, change: func(d *catalog.Definition) { d.ProxyProtocol = true }, want: unaffected},
		"not accepted":          {port: 5432, change: func(d *catalog.Definition) { d.Adoptable = false }, want: unaffected},
	} {
		def := catalog.Definition{Name: "app", Port: tt.port, Protocol: catalog.ProtocolTCP, Adoptable: true}
		if tt.change != nil {
			tt.change(&def)
		}

		in := Inputs{Node: "here", Services: &source.Snapshot{}, Ranges: catalog.VirtualRanges{}.WithDefaults("mesh")}
		in.Stages.Local = map[catalog.Name]LocalStage{def.Ref(): {Stage: catalog.StageRouted}}

		if !tt.disabled {
			in.Stages.Dialed = map[catalog.Name][]catalog.AdoptedAddress{def.Ref(): {
				{Address: fmt.Sprint("192.0.2.2:", tt.port), Node: "here"},
				{Address: fmt.Sprint("192.0.2.100:", tt.port), Node: "elsewhere"},
				{Address: fmt.Sprint("192.0.2.3:", tt.port), Node: "here", Instance: "neighbor"},
				{Address: "192.0.2.4:1", Node: "here"},
			}}
		}

		host := &Rules{Ranges: []netip.Prefix{in.Ranges.IPv4}}
		d := &derivation{Inputs: in, networks: map[string]*Rules{"": host}, facts: &facts{dialed: dialedFacts{
			fresh: true, markObstacle: tt.obstacle,
			addresses: []netip.Addr{netip.MustParseAddr("192.0.2.2"), netip.MustParseAddr("198.51.100.2")},
		}}}

		d.facts.dialed.updateListeners([]procnet.Socket{
			{Address: netip.MustParseAddrPort("127.0.0.1:6379")},
			{Address: netip.MustParseAddrPort("0.0.0.0:443"), Mark: 7},
			{Address: netip.MustParseAddrPort("[::1]:443")},
		})
		d.preserve(source.Service{Definition: def})
		d.preserveDialed(source.Service{Definition: def})
		host.assignSelectors(nil)

		got := unaffected
		for _, addresses := range host.Dialed.Plan() {
			got = fmt.Sprint(addresses.Listed, " with ", len(addresses.Selectors), " swaps")
		}

		if got != tt.want {
			t.Errorf("%s: got %q, want %q", name, got, tt.want)
		}
	}
}

func TestListedAddressesDoNotWaitForTheKernel(t *testing.T) {
	t.Parallel()

	listed := []netip.Addr{netip.MustParseAddr("192.0.2.2")}
	loaded := DialedRules{Ports: []DialedPort{{ServerName: "new address", Enabled: true}, {ServerName: "new setting"}}}
	next := &Rules{Dialed: DialedRules{Ports: []DialedPort{
		{ServerName: "new address", Enabled: true, Listed: listed}, {ServerName: "new setting", Enabled: true, Listed: listed},
	}}}

	plan := loaded.withListed(next).Plan()
	if !slices.Equal(plan["new address"].Listed, listed) || loaded.Ports[0].Listed != nil {
		t.Errorf("the plan lists %v, and the loaded rules %v", plan["new address"].Listed, loaded.Ports[0].Listed)
	}

	if plan["new setting"] != nil {
		t.Error("a port is used before its swaps are loaded, so its callers would appear as this host")
	}
}

func TestSelectorsAreStableAndDistinct(t *testing.T) {
	t.Parallel()

	var addresses []netip.Addr
	for a := netip.MustParseAddr("10.0.0.1"); len(addresses) < 500; a = a.Next() {
		addresses = append(addresses, a)
	}

	assign := func(addresses []netip.Addr, before []Swap) []Swap {
		r := Rules{Ranges: []netip.Prefix{netip.MustParsePrefix("240.0.0.0/4")}}
		r.addSwaps(netip.MustParseAddrPort("127.0.0.1:80"), addresses)
		r.assignSelectors(before)

		return r.Dialed.Swaps
	}

	first := assign(addresses[200:], nil)
	second := assign(addresses[:400], first)

	if !slices.Equal(second[200:], first[:200]) {
		t.Error("a swap's selector has changed")
	}

	targets := map[uint16]netip.Addr{}
	for _, swap := range slices.Concat(first, second) {
		if other, ok := targets[swap.Selector]; ok && other != swap.Address {
			t.Errorf("selector %d leads to both %s and %s", swap.Selector, other, swap.Address)
		}

		targets[swap.Selector] = swap.Address
	}
}
