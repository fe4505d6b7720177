package discovery_test

import (
	"net/netip"
	"slices"
	"testing"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/server/internal/discovery"
)

func TestFloatingAddressBelongsToItsHolder(t *testing.T) {
	floating := netip.MustParseAddrPort("10.0.0.100:3306")

	for _, recorded := range []string{"app", "gone"} {
		m := newMesh()
		m.stage = catalog.StageRouted
		m.data.Addresses = append(m.data.Addresses, floating.Addr())
		m.app.Outbound[0].Destination, m.data.Inbound[0].Destination = floating, floating
		m.adopted = catalog.AdoptedAddress{Address: floating.String(), Node: recorded}

		view := discovery.Build(m.input(t)).View(admin)
		if got := summarize(view); got != "web@app>db direct; 0/1/0" || view.Calls[0].Destination.Node != "data" {
			t.Errorf("recorded on %s: got %q, with the calls %+v", recorded, got, view.Calls)
		}
	}
}

func TestFormerHolderAddsNoUnknownCaller(t *testing.T) {
	floating := netip.MustParseAddrPort("10.0.0.100:3306")

	m := newMesh()
	m.stage, m.adopted.Address = catalog.StageRouted, floating.String()
	m.app.Outbound[0].Destination, m.data.Inbound[0].Destination = floating, floating

	m.standby = newMesh().data
	m.standby.Addresses, m.standby.Inbound = []netip.Addr{floating.Addr()}, nil
	m.standby.Instances[0].Adoptable, m.standby.Instances[0].Stage = true, m.stage

	view := discovery.Build(m.input(t)).View(admin)
	if got := summarize(view); got != "web@app>db direct; 0/1/0" || view.Calls[0].Destination.Node != "standby" {
		t.Errorf("got %q, with the calls %+v", got, view.Calls)
	}
}

func TestSharedAddressesExcludePrivateBridges(t *testing.T) {
	shared := netip.MustParseAddrPort("10.0.0.100:3306")

	m := newMesh()
	m.stage, m.adopted.Address = catalog.StageRouted, shared.String()
	m.app.Addresses = append(m.app.Addresses, shared.Addr())
	m.data.Addresses = append(m.data.Addresses, shared.Addr())
	m.app.Outbound[0].Destination = netip.AddrPortFrom(dockerIP, shared.Port())

	var got []netip.AddrPort

	for _, workload := range discovery.Build(m.input(t)).View(admin).Workloads {
		for _, port := range workload.Ports {
			got = append(got, port.Shared...)
		}
	}

	if !slices.Equal(got, []netip.AddrPort{shared}) {
		t.Errorf("the shared addresses are %v, want only %s", got, shared)
	}
}
