package dial_test

import (
	"net"
	"net/netip"
	"strings"
	"testing"

	"github.com/meshd/meshd/proxy/dial"
	"github.com/meshd/meshd/tests/testutil/check"
)

func TestRemoteSource(t *testing.T) {
	for _, test := range []struct{ to, sources, want string }{
		{"127.0.0.1", "10.0.0.2 10.0.0.1", "10.0.0.2"},
		{"127.0.0.1", "127.0.0.1 fd00::1 192.0.2.1", "192.0.2.1"},
		{"127.0.0.1", "127.0.0.1 169.254.1.1", "169.254.1.1"},
		{"127.0.0.1", "127.0.0.1 fd00::1", "127.0.0.8"},
		{"::1", "10.0.0.2 ::1 fe80::1 fd00::1", "fd00::1"},
		{"::1", "10.0.0.2 ::1 fe80::1", "invalid IP"},
	} {
		var sources []netip.Addr
		for text := range strings.FieldsSeq(test.sources) {
			sources = append(sources, netip.MustParseAddr(text))
		}

		if got := dial.RemoteSource(netip.MustParseAddr(test.to), sources); got.String() != test.want {
			t.Errorf("to %s with %s: got %s, want %s", test.to, test.sources, got, test.want)
		}
	}
}

func TestNetworkConnectsFromItsOwnAddress(t *testing.T) {
	l, network := echoing(t, "127.0.0.1:0")
	to := netip.MustParseAddrPort(l.Addr().String())

	var own []netip.Addr
	for _, address := range check.Must(net.InterfaceAddrs()) {
		own = append(own, netip.MustParsePrefix(address.String()).Addr())
	}

	// The host's addresses don't exist in a container.
	ctx := dial.NotFromLocalhost(t.Context(), []netip.Addr{netip.MustParseAddr("192.0.2.77")})

	conn := check.Must(network.TCP(ctx, to, check.Timeout))
	defer conn.Close() //nolint:errcheck // nothing was written

	if got, want := netip.MustParseAddrPort(conn.LocalAddr().String()).Addr(), dial.RemoteSource(to.Addr(), own); got != want {
		t.Errorf("the connection came from %s, want %s", got, want)
	}
}
