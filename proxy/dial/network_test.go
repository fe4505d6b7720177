package dial_test

import (
	"errors"
	"fmt"
	"io"
	"net"
	"net/netip"
	"os"
	"sync"
	"syscall"
	"testing"
	"time"

	"github.com/meshd/meshd/proxy"
	"github.com/meshd/meshd/proxy/dial"
	"github.com/meshd/meshd/proxy/listen"
	"github.com/meshd/meshd/proxy/sock"
	"github.com/meshd/meshd/tests/testutil/ports"
)

// echoing returns a listener that sends back what it gets, and the network that it is in.
func echoing(tb testing.TB, address string) (net.Listener, *dial.Network) {
	tb.Helper()
	l, err := net.Listen("tcp", address)
	if err != nil {
		tb.Fatal(err)
	}
	tb.Cleanup(func() { _ = l.Close() })
	go func() {
		for c, err := l.Accept(); err == nil; c, err = l.Accept() {
			go func() { _, _ = io.Copy(c, c); _ = c.Close() }()
		}
	}()
	var seeds [2]*os.File
	for i, seed := range (proxy.Inbound{Local: l.Addr().String(), Network: "this"}).Seeds() {
		if seeds[i], err = listen.Open(tb.Context(), seed); err != nil {
			tb.Fatal(err)
		}
	}
	n := dial.NewNetwork(seeds[0], seeds[1])
	tb.Cleanup(n.Close)
	return l, n
}

// TestNetwork: two seeds make many connections at a time, which end in halves and are
// refused like any other.
func TestNetwork(t *testing.T) {
	for _, host := range []string{"127.0.0.1", "[::1]"} {
		l, n := echoing(t, fmt.Sprint(host, ":", ports.Free(t)))
		to := netip.MustParseAddrPort(l.Addr().String())
		var all sync.WaitGroup
		for i := range 200 {
			all.Go(func() {
				c, err := n.TCP(t.Context(), to, time.Minute)
				if err != nil {
					t.Error(err)
					return
				}
				defer c.Close() //nolint:errcheck // it is read to its end
				want := fmt.Sprint("number ", i)
				_, _ = io.WriteString(c, want)
				_ = c.CloseWrite()
				if got, err := io.ReadAll(c); string(got) != want || err != nil {
					t.Errorf("got %q, %v, want %q", got, err, want)
				}
			})
		}
		all.Wait()
		_ = l.Close()
		if _, err := n.TCP(t.Context(), to, time.Minute); !errors.Is(err, syscall.ECONNREFUSED) {
			t.Errorf("without a listener: %v", err)
		}
		n.Close()
		if _, err := n.TCP(t.Context(), to, time.Minute); err == nil || errors.Is(err, syscall.ECONNREFUSED) {
			t.Errorf("without seeds: %v", err)
		}
	}
}

func BenchmarkNetwork(b *testing.B) {
	l, n := echoing(b, "127.0.0.1:0")
	to := netip.MustParseAddrPort(l.Addr().String())
	direct := &dial.Dialer{Timeout: time.Minute}
	for name, connect := range map[string]func() (*sock.Conn, error){
		"seeds":  func() (*sock.Conn, error) { return n.TCP(b.Context(), to, time.Minute) },
		"direct": func() (*sock.Conn, error) { return direct.TCP(b.Context(), to.String()) },
	} {
		b.Run(name, func(b *testing.B) {
			for b.Loop() {
				c, err := connect()
				if err != nil {
					b.Fatal(err)
				}
				_ = c.SetLinger(0)
				_ = c.Close()
			}
		})
	}
}
