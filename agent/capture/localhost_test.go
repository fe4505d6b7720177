package capture_test

import (
	"net/netip"
	"testing"

	"github.com/meshd/meshd/agent/capture"
	"github.com/meshd/meshd/agent/source"
	"github.com/meshd/meshd/catalog"
)

func TestCanCaptureLocalhost(t *testing.T) {
	t.Parallel()

	neighbor := source.Service{Definition: catalog.Definition{Name: "neighbor", Port: 80, Address: "127.0.1.1"}}

	for _, tc := range []struct {
		name, at string
		change   func(*catalog.Definition)
		want     bool
	}{
		{"its own address", "127.0.0.1", func(*catalog.Definition) {}, true},
		{"defined at a real address", "::1", func(d *catalog.Definition) { d.Address = "192.0.2.1" }, true},
		{"another application's address", "127.0.1.1", func(*catalog.Definition) {}, false},
		{"not accepted", "127.0.0.1", func(d *catalog.Definition) { d.Adoptable = false }, false},
		{"published container port", "127.0.0.1", func(d *catalog.Definition) { d.Workload.Container = "web" }, false},
		{"PROXY protocol", "127.0.0.1", func(d *catalog.Definition) { d.Ports[0].ProxyProtocol = true }, false},
		{"UDP", "127.0.0.1", func(d *catalog.Definition) { d.Ports[0].Protocol = catalog.ProtocolUDP }, false},
	} {
		def := catalog.Definition{Name: "web", Adoptable: true, Ports: []catalog.DefinitionPort{{Name: "http", Port: 80}}}
		tc.change(&def)

		web := source.Service{Definition: def}
		services := &source.Snapshot{Services: []source.Service{web, neighbor}}

		got := capture.CanCaptureLocalhost(services, web, def.Ports[0], netip.MustParseAddr(tc.at))
		if got != tc.want {
			t.Errorf("%s: got %t, want %t", tc.name, got, tc.want)
		}
	}
}
