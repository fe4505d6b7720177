package dataplane_test

import (
	"bufio"
	"net/netip"
	"slices"
	"testing"
	"time"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/proxy"
	"github.com/meshd/meshd/proxy/dataplane"
	"github.com/meshd/meshd/tests/testutil/check"
)

func TestAddressWatchNeedsIdentityAndPermission(t *testing.T) {
	for name, row := range map[string]struct {
		spoil    func(*mesh)
		responds bool
	}{
		"allowed":                  {func(*mesh) {}, true},
		"another service responds": {func(m *mesh) { m.a.plan.Clusters[0].Service = service("db") }, false},
		"the caller is denied":     {func(m *mesh) { m.intend(deny()) }, false},
		"the port has no stage":    {func(m *mesh) { m.b.plan.Inbounds[0].Staged = false }, false},
	} {
		t.Run(name, func(t *testing.T) {
			m := newMesh(t, options{protocol: catalog.ProtocolTCP, apps: []string{serveTCP(t, echo)}, intention: allow()})
			address := netip.MustParseAddrPort("192.0.2.100:5432")

			m.b.plan.Inbounds, m.a.plan.Clusters = slices.Clone(m.b.plan.Inbounds), slices.Clone(m.a.plan.Clusters)
			m.b.plan.Inbounds[0].Staged = true
			m.a.plan.Listeners = append(slices.Clip(m.a.plan.Listeners), proxy.Listener{
				Name: "captured", Kind: proxy.ListenCaptured, Address: "127.0.0.1:15001", Source: service("web"), Via: netip.MustParseAddr("127.0.0.6"),
				Destinations: []proxy.Destination{{
					Cluster: m.a.plan.Clusters[0].Name, Instance: true, Adopted: true, Group: "api",
					Addresses: []netip.Addr{address.Addr()}, Ports: []uint16{address.Port()},
				}},
			})

			row.spoil(m)
			m.b.apply()
			m.a.apply()

			conn, err := dataplane.DialAddressWatch(t.Context(), m.a.plane, "captured", address)
			if err == nil {
				defer func() { _ = conn.Close() }()

				// The read reports their failures.
				_ = conn.SetDeadline(time.Now().Add(check.Timeout))
				_, _ = conn.Write([]byte("192.0.2.100 127.0.0.1\n"))

				var held string

				held, err = bufio.NewReader(conn).ReadString('\n')
				same(t, "the addresses", held == "\n", row.responds)
			}

			if (err == nil) != row.responds {
				t.Errorf("the watch ended with %v, want a response: %t", err, row.responds)
			}
		})
	}
}
