package procnet_test

import (
	"fmt"
	"net"
	"net/netip"
	"testing"

	"github.com/meshd/meshd/agent/procnet"
)

func listenAt(tb testing.TB, network, address string) (net.Listener, netip.AddrPort) {
	tb.Helper()
	l, err := net.Listen(network, address)
	if err != nil {
		tb.Fatal(err)
	}
	tb.Cleanup(func() { _ = l.Close() })
	return l, netip.MustParseAddrPort(l.Addr().String())
}

// TestProbe is not parallel: a process that another test starts would hold the closed socket for a moment.
func TestProbe(t *testing.T) {
	var probe procnet.Probe
	defer probe.Close()
	var sockets []net.Listener
	var all []netip.AddrPort
	for range 100 { // several batches
		l, at := listenAt(t, "tcp4", "127.0.0.77:0")
		sockets, all = append(sockets, l), append(all, at)
	}
	if !probe.AllListen(all) || !probe.AllListen(nil) {
		t.Fatal("sockets that listen are not found")
	}
	if probe.AllListen([]netip.AddrPort{netip.AddrPortFrom(netip.MustParseAddr("127.0.0.78"), all[0].Port())}) {
		t.Error("a socket is found at another address")
	}
	// A connection that outlives its listener has the same address.
	client, err := net.Dial("tcp", all[40].String())
	if err != nil {
		t.Fatal(err)
	}
	defer client.Close() //nolint:errcheck // nothing was written
	served, err := sockets[40].Accept()
	if err != nil {
		t.Fatal(err)
	}
	defer served.Close() //nolint:errcheck // nothing was written
	_ = sockets[40].Close()
	if probe.AllListen(all) || probe.AllListen(all[40:41]) {
		t.Error("a closed socket is found")
	}
	if !probe.AllListen(all[41:]) {
		t.Error("after a miss, the others are not found")
	}
}

func TestScanPort(t *testing.T) {
	t.Parallel()

	var addresses []netip.AddrPort

	for range 2 {
		listener, err := new(net.ListenConfig).Listen(t.Context(), "tcp", "127.0.0.1:0")
		if err != nil {
			t.Fatal(err)
		}
		defer listener.Close() //nolint:errcheck // nothing was sent

		addresses = append(addresses, netip.MustParseAddrPort(listener.Addr().String()))
	}

	sockets, err := procnet.ScanPort(addresses[0].Port())
	if index := procnet.NewIndex(sockets); err != nil || !index.Covers(addresses[0]) || index.Covers(addresses[1]) {
		t.Errorf("got %v, %v, want only %v", sockets, err, addresses[0])
	}
}

func TestIndex(t *testing.T) {
	t.Parallel()
	var sockets []procnet.Socket
	for _, at := range []string{"127.0.0.1:80", "0.0.0.0:81", "127.0.0.2:80", "[::]:82", "[::1]:80"} {
		sockets = append(sockets, procnet.Socket{Address: netip.MustParseAddrPort(at)})
	}
	index := procnet.NewIndex(sockets)
	for at, want := range map[string]bool{
		"127.0.0.1:80": true, "127.0.0.2:80": true, "[::1]:80": true, "127.0.0.3:80": false,
		"127.0.0.3:81": true, "[::1]:81": false, "127.0.0.3:82": true, "127.0.0.1:83": false,
	} {
		if got := index.Covers(netip.MustParseAddrPort(at)); got != want {
			t.Errorf("%s: %t", at, got)
		}
	}
}

// BenchmarkLook compares the two ways to see that all services of a host still listen.
func BenchmarkLook(b *testing.B) {
	var all []netip.AddrPort
	for _, n := range []int{20, 200, 2000} {
		for len(all) < n {
			_, at := listenAt(b, "tcp4", "127.0.0.77:0")
			all = append(all, at)
		}
		b.Run(fmt.Sprint("probe/", n), func(b *testing.B) {
			var probe procnet.Probe
			defer probe.Close()
			for b.Loop() {
				if !probe.AllListen(all) {
					b.Fatal("not found")
				}
			}
		})
		b.Run(fmt.Sprint("scan/", n), func(b *testing.B) {
			for b.Loop() {
				sockets, err := procnet.Scan()
				if err != nil || !procnet.NewIndex(sockets).Covers(all[0]) {
					b.Fatal("not found", err)
				}
			}
		})
	}
}
