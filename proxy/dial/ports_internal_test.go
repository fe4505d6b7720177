//go:build linux

package dial

import (
	"errors"
	"io"
	"net"
	"net/netip"
	"slices"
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
	source := net.Dialer{LocalAddr: &net.TCPAddr{IP: net.IPv4(127, 59, 10, 1)}}
	p := sourcePorts{settings: portSettings{recycled: []uint16{port}}, settingsRead: time.Now().Add(time.Hour)}

	listener, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	defer func() { _ = listener.Close() }()

	for i := range 20 {
		conn, err := p.dial(t.Context(), source, listener.Addr().String())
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

		// While the connection is open, a dialer that has only this port has none left.
		_, err = new(sourcePorts).dial(t.Context(), *withSourcePort(source, port), listener.Addr().String())
		if !errors.Is(err, ErrNoPorts) {
			t.Errorf("with the only port in use, got %v", err)
		}

		// The side that closes first keeps the TIME_WAIT entry.
		client, _ := conn.(*net.TCPConn)
		_ = client.CloseWrite()
		_, _ = io.Copy(io.Discard, server)
		_ = server.Close()
		_, _ = io.Copy(io.Discard, client)
		_ = client.Close()
	}
}

func TestLocalDialConnectsEarly(t *testing.T) {
	t.Parallel()

	listener := check.Must(net.ListenTCP("tcp", &net.TCPAddr{IP: net.IPv4(127, 0, 0, 1)}))
	t.Cleanup(func() { _ = listener.Close() })
	check.NoError(t, listener.SetDeadline(time.Now().Add(check.Timeout)))

	to := netip.MustParseAddrPort(listener.Addr().String())

	for wantSource, dialer := range map[string]net.Dialer{
		"127.0.0.1":   {},
		"127.59.10.2": {LocalAddr: &net.TCPAddr{IP: net.IPv4(127, 59, 10, 2)}, Control: deferPort},
		"127.59.10.3": *withSourcePort(net.Dialer{LocalAddr: &net.TCPAddr{IP: net.IPv4(127, 59, 10, 3)}}, 61998),
	} {
		early := connectEarly(dialer, to)

		// This blocks unless the application has the connection before package net connects.
		addControl(early, func(uintptr) error {
			server, err := listener.Accept()
			if err == nil {
				t.Cleanup(func() { _ = server.Close() })
			}

			return err
		})

		conn, err := early.DialContext(t.Context(), "tcp", to.String())
		check.NoError(t, err)

		if got := netip.MustParseAddrPort(conn.LocalAddr().String()).Addr().String(); got != wantSource {
			t.Errorf("the connection came from %s, want %s", got, wantSource)
		}

		_ = conn.Close()
	}
}
