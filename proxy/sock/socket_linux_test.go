package sock_test

import (
	"context"
	"errors"
	"net"
	"net/netip"
	"os"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"
	"golang.org/x/sys/unix"

	"github.com/meshd/meshd/proxy/sock"
	"github.com/meshd/meshd/tests/testutil/check"
)

func probeConfig() net.KeepAliveConfig {
	return net.KeepAliveConfig{Enable: true, Idle: 11 * time.Second, Interval: 7 * time.Second, Count: 5}
}

type socketOptions struct{ NoDelay, KeepAlive, Idle, Interval, Count int }

func optionsOf(conn net.Conn) (o socketOptions) {
	sock.Control(conn, func(fd uintptr) {
		get := func(level, option int) int { return check.Must(unix.GetsockoptInt(int(fd), level, option)) }

		o = socketOptions{
			NoDelay: get(unix.IPPROTO_TCP, unix.TCP_NODELAY), KeepAlive: get(unix.SOL_SOCKET, unix.SO_KEEPALIVE),
			Idle: get(unix.IPPROTO_TCP, unix.TCP_KEEPIDLE), Interval: get(unix.IPPROTO_TCP, unix.TCP_KEEPINTVL),
			Count: get(unix.IPPROTO_TCP, unix.TCP_KEEPCNT),
		}
	})

	return o
}

// listenPlain returns a listener of package net, as the agent opens it.
func listenPlain(t *testing.T, address string) *net.TCPListener {
	t.Helper()

	var config net.ListenConfig
	config.SetMultipathTCP(false)

	ln, _ := check.Must(config.Listen(t.Context(), "tcp", address)).(*net.TCPListener)
	t.Cleanup(func() { _ = ln.Close() })

	return ln
}

func takeOver(t *testing.T, plain *net.TCPListener) (ln *sock.Listener) {
	t.Helper()

	check.NoError(t, check.Must(plain.SyscallConn()).Control(func(fd uintptr) { ln = check.Must(sock.NewListener(int(fd), probeConfig())) }))
	t.Cleanup(func() { _ = ln.Close() })

	return ln
}

func connectTo(ctx context.Context, address net.Addr, timeout time.Duration) (*sock.Conn, error) {
	to := netip.MustParseAddrPort(address.String())

	return check.Must(sock.NewUnconnected(to.Addr())).Connect(ctx, to, time.Now().Add(timeout), probeConfig())
}

func TestBothEndsHaveOptionsAndAddresses(t *testing.T) {
	t.Parallel()

	for _, address := range []string{"127.0.0.1:0", "[::1]:0"} {
		plain := listenPlain(t, address)
		dial := func() *sock.Conn { return check.Must(connectTo(t.Context(), plain.Addr(), check.Timeout)) }

		// These two can't inherit anything from the Listener.
		clients := []*sock.Conn{dial(), dial()}
		ln := takeOver(t, plain)

		for i := range 20 {
			accepted := make(chan net.Conn)
			go func() { accepted <- check.Must(ln.Accept()) }()

			if i >= len(clients) {
				clients = append(clients, dial())
			}

			client := clients[i]
			server, _ := (<-accepted).(*sock.Conn)

			if client.LocalAddr().String() != server.RemoteAddr().String() || client.RemoteAddr().String() != server.LocalAddr().String() {
				t.Errorf("dialed %s → %s, but accepted %s → %s", client.LocalAddr(), client.RemoteAddr(), server.RemoteAddr(), server.LocalAddr())
			}

			// A probe would hide when the client of a queued connection has closed.
			if optionsOf(server).KeepAlive != 0 {
				t.Errorf("connection %d is probed before StartKeepAlive", i)
			}

			server.StartKeepAlive()

			want := socketOptions{NoDelay: 1, KeepAlive: 1, Idle: 11, Interval: 7, Count: 5}
			if diff := cmp.Diff([]socketOptions{want, want}, []socketOptions{optionsOf(client), optionsOf(server)}); diff != "" {
				t.Errorf("options of client and server %d (-want +got):\n%s", i, diff)
			}

			_, _ = client.Close(), server.Close()
		}
	}
}

func TestErrorsMatchPackageNet(t *testing.T) {
	t.Parallel()

	ln := takeOver(t, listenPlain(t, "127.0.0.1:0"))
	conn := check.Must(connectTo(t.Context(), ln.Addr(), check.Timeout))

	check.NoError(t, conn.SetReadDeadline(time.Unix(1, 0)))

	_, err := conn.Read(make([]byte, 1))
	if timeout, ok := errors.AsType[net.Error](err); !ok || !timeout.Timeout() || !errors.Is(err, os.ErrDeadlineExceeded) {
		t.Errorf("read after the deadline: %v", err)
	}

	check.NoError(t, errors.Join(conn.Close(), ln.Close()))

	_, readErr := conn.Read(make([]byte, 1))
	_, writeErr := conn.Write([]byte{1})
	_, peekErr := conn.Peek()
	_, acceptErr := ln.Accept()

	for op, err := range map[string]error{
		"read": readErr, "write": writeErr, "peek": peekErr, "accept": acceptErr,
		"close": conn.Close(), "half-close": conn.CloseWrite(), "deadline": conn.SetDeadline(time.Time{}),
	} {
		if !errors.Is(err, net.ErrClosed) {
			t.Errorf("%s after Close: %v", op, err)
		}
	}
}

func TestConnectWaitsForFullQueue(t *testing.T) {
	t.Parallel()

	plain := listenPlain(t, "127.0.0.1:0")
	check.NoError(t, check.Must(plain.SyscallConn()).Control(func(fd uintptr) { check.NoError(t, unix.Listen(int(fd), 0)) }))

	queued := check.Must(connectTo(t.Context(), plain.Addr(), check.Timeout))
	t.Cleanup(func() { _ = queued.Close() })

	const short = 10 * time.Millisecond

	limited, stop := context.WithTimeout(t.Context(), short)
	defer stop()

	_, ownErr := connectTo(t.Context(), plain.Addr(), short)
	_, contextErr := connectTo(limited, plain.Addr(), check.Timeout)

	for _, err := range []error{ownErr, contextErr} {
		if !(&net.OpError{Err: err}).Timeout() || !errors.Is(err, os.ErrDeadlineExceeded) || !errors.Is(err, context.DeadlineExceeded) {
			t.Errorf("got %v, want a timeout", err)
		}
	}

	canceled, cancel := context.WithCancel(t.Context())
	time.AfterFunc(short, cancel)

	if _, err := connectTo(canceled, plain.Addr(), check.Timeout); !errors.Is(err, context.Canceled) {
		t.Errorf("got %v, want a cancellation", err)
	}

	// The kernel's next SYN finds room.
	time.AfterFunc(short, func() { _ = check.Must(plain.Accept()).Close() })

	late := check.Must(connectTo(t.Context(), plain.Addr(), check.Timeout))
	t.Cleanup(func() { _ = late.Close() })

	// The one after that finds no listener.
	time.AfterFunc(short, func() { _ = plain.Close() })

	if _, err := connectTo(t.Context(), plain.Addr(), check.Timeout); !errors.Is(err, unix.ECONNREFUSED) {
		t.Errorf("got %v, want a refusal", err)
	}
}

func TestConnectingToItselfIsRefused(t *testing.T) {
	t.Parallel()

	loopback := netip.MustParseAddr("127.0.0.1")
	socket := check.Must(sock.NewUnconnected(loopback))
	check.NoError(t, socket.Bind(netip.AddrPortFrom(loopback, 0)))

	bound, _ := check.Must(unix.Getsockname(int(socket))).(*unix.SockaddrInet4)
	own := netip.AddrPortFrom(loopback, uint16(bound.Port))

	if _, err := socket.Connect(t.Context(), own, time.Now().Add(check.Timeout), probeConfig()); !errors.Is(err, unix.ECONNREFUSED) {
		t.Errorf("got %v, want a refusal", err)
	}
}
