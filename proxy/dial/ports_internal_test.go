//go:build linux

package dial

import (
	"errors"
	"io"
	"net"
	"net/netip"
	"slices"
	"syscall"
	"testing"
	"time"

	"github.com/meshd/meshd/tests/testutil/check"
)

func TestPortSettings(t *testing.T) {
	t.Parallel()

	got := parsePortSettings("40000\t40063", "80,40058-40060,40062", "2")
	if want := []uint16{40063, 40061, 40057}; got.ports != 64 || !slices.Equal(got.recycled, want) {
		t.Errorf("got %+v, want 64 ports, and %v recycled", got, want)
	}
	if got := parsePortSettings("", "", ""); len(got.recycled) > 0 {
		t.Errorf("unreadable settings recycle %v", got.recycled)
	}
}

func TestOnlyBusyDestinationsRecycle(t *testing.T) {
	t.Parallel()

	now := time.Now()
	p := sourcePorts{settings: parsePortSettings("40000 40099", "", "2"), settingsRead: now.Add(time.Hour)}
	busy := netip.MustParseAddrPort("192.0.2.1:6379")

	for i := 1; i <= 50; i++ {
		now = now.Add(100 * time.Millisecond)
		if got := p.countDial(busy, now); got != (i > 25) {
			t.Errorf("connection %d recycles: %t", i, got)
		}
		if p.countDial(netip.MustParseAddrPort("127.0.0.1:6379"), now) {
			t.Errorf("connection %d recycles on loopback, where the kernel keeps up", i)
		}
	}

	if p.countDial(netip.MustParseAddrPort("192.0.2.1:5432"), now) {
		t.Error("a quiet neighbor recycles")
	}
	if p.countDial(busy, now.Add(timeWait)) {
		t.Error("a destination still recycles after TIME_WAIT")
	}
}

func TestRecycledPortReplacesTimeWait(t *testing.T) {
	t.Parallel()

	// With an address of its own, no other test competes for the port.
	const port = 61999
	p := sourcePorts{settings: portSettings{recycled: []uint16{port}}, settingsRead: time.Now().Add(time.Hour)}

	listener, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	defer func() { _ = listener.Close() }()

	r := route{to: netip.MustParseAddrPort(listener.Addr().String()), source: netip.MustParseAddr("127.59.10.1")}
	deadline := time.Now().Add(check.Timeout)

	for i := range 20 {
		conn, err := p.dial(t.Context(), r, deadline)
		if err != nil {
			t.Fatal(err)
		}
		server, err := listener.Accept()
		if err != nil {
			t.Fatal(err)
		}

		if got := netip.MustParseAddrPort(conn.LocalAddr().String()).Port(); got != port {
			t.Errorf("connection %d came from port %d, want %d", i, got, port)
		}

		// While the connection is open, its port can't reach the same destination again.
		if _, err := connect(t.Context(), r, port, deadline); !errors.Is(err, syscall.EADDRNOTAVAIL) {
			t.Errorf("with the port in use, got %v", err)
		}

		// The side that closes first keeps the TIME_WAIT entry.
		_ = conn.CloseWrite()
		_, _ = io.Copy(io.Discard, server)
		_ = server.Close()
		_, _ = io.Copy(io.Discard, conn)
		_ = conn.Close()
	}
}

// Under overload, a deadline can pass before the next poll.
func TestLocalDialNeedsNoPoll(t *testing.T) {
	t.Parallel()

	listener := check.Must(net.ListenTCP("tcp", &net.TCPAddr{IP: net.IPv4(127, 0, 0, 1)}))
	t.Cleanup(func() { _ = listener.Close() })

	to := netip.MustParseAddrPort(listener.Addr().String())

	for _, row := range []struct {
		source     netip.Addr
		port       uint16
		wantSource string
	}{
		{wantSource: "127.0.0.1"},
		{port: 61997, wantSource: "127.0.0.1"},
		{source: netip.MustParseAddr("127.59.10.2"), wantSource: "127.59.10.2"},
		{source: netip.MustParseAddr("127.59.10.3"), port: 61998, wantSource: "127.59.10.3"},
	} {
		conn, err := connect(t.Context(), route{to: to, source: row.source}, row.port, time.Unix(1, 0))
		check.NoError(t, err)

		got := netip.MustParseAddrPort(conn.LocalAddr().String())
		if got.Addr().String() != row.wantSource || row.port != 0 && got.Port() != row.port {
			t.Errorf("the connection came from %s, want %s and port %d", got, row.wantSource, row.port)
		}

		_ = conn.Close()
	}
}

func TestUnspecifiedIPv6AddressReachesIPv4(t *testing.T) {
	t.Parallel()

	listener := check.Must(net.ListenTCP("tcp4", &net.TCPAddr{IP: net.IPv4(127, 0, 0, 1)}))
	t.Cleanup(func() { _ = listener.Close() })

	to := netip.AddrPortFrom(netip.IPv6Unspecified(), netip.MustParseAddrPort(listener.Addr().String()).Port())

	conn, err := (&Dialer{Timeout: check.Timeout}).TCP(t.Context(), to.String())
	check.NoError(t, err)
	check.NoError(t, conn.Close())
}
