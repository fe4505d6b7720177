package delivery_test

import (
	"io"
	"net"
	"path/filepath"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/meshd/meshd/proxy/internal/delivery"
	"github.com/meshd/meshd/proxy/sock"
	"github.com/meshd/meshd/tests/testutil/check"
)

// connect returns both ends of a new connection.
func connect(t *testing.T, network, address string) (client sock.Stream, accepted delivery.Conn) {
	t.Helper()

	ln := check.Must(net.Listen(network, address))
	defer func() { _ = ln.Close() }()

	client, _ = check.Must(net.Dial(network, ln.Addr().String())).(sock.Stream)
	server, _ := check.Must(ln.Accept()).(sock.Stream)
	t.Cleanup(func() { _, _ = client.Close(), server.Close() })

	return client, delivery.Conn{Conn: sock.New(server)}
}

// sendWithFIN queues data that leaves with the next FIN, however long a busy machine takes to get there.
func sendWithFIN(client net.Conn, data string) {
	sock.Control(client, func(fd uintptr) { _ = syscall.Sendto(int(fd), []byte(data), syscall.MSG_MORE, nil) })
}

func TestSendersOnRealSockets(t *testing.T) {
	t.Parallel()

	waitAndClose := func(timeout time.Duration) func(sock.Stream) {
		return func(c sock.Stream) {
			check.Must(io.WriteString(c, "INCR n\r\n"))
			time.Sleep(timeout)
			_ = c.Close()
		}
	}
	sendAndClose := func(data string) func(sock.Stream) {
		return func(c sock.Stream) {
			sendWithFIN(c, data)
			_ = c.Close()
		}
	}

	for name, test := range map[string]struct {
		client func(sock.Stream)
		want   delivery.Sender
	}{
		"sends and closes":       {sendAndClose("load 1\n"), delivery.OneWay},
		"times out after 20 ms":  {waitAndClose(20 * time.Millisecond), delivery.GaveUp},
		"times out after 50 ms":  {waitAndClose(50 * time.Millisecond), delivery.GaveUp},
		"times out after 200 ms": {waitAndClose(200 * time.Millisecond), delivery.GaveUp},
		"ends a TLS session":     {sendAndClose("\x17\x03\x03\x00\x13" + strings.Repeat("x", 19)), delivery.Gone},
		"closes without data":    {func(c sock.Stream) { _ = c.Close() }, delivery.Gone},
		"half-closes": {func(c sock.Stream) {
			sendWithFIN(c, "ruok")
			_ = c.CloseWrite()
		}, delivery.Connected},
		"resets": {func(c sock.Stream) {
			check.Must(io.WriteString(c, "INCR n\r\n"))
			sock.Reset(c)
		}, delivery.GaveUp},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()

			client, accepted := connect(t, "tcp", "127.0.0.1:0")
			test.client(client)
			check.Eventually(t, "the client has stopped sending", func() bool { return accepted.State().Closed })

			if got := delivery.NewClient(accepted).Sender(); got != test.want {
				t.Errorf("got sender %d, want %d: %+v", got, test.want, accepted.State())
			}
		})
	}
}

func TestCloseBehindALargeMessageIsNoticed(t *testing.T) {
	t.Parallel()

	client, accepted := connect(t, "tcp", "127.0.0.1:0")

	sock.Control(client, func(fd uintptr) {
		for full := error(nil); full == nil; {
			_, full = syscall.Write(int(fd), make([]byte, 1<<20))
		}
	})
	check.Eventually(t, "data has arrived", func() bool { return accepted.State().Unread })

	if accepted.State().Closed {
		t.Error("an open client counts as closed")
	}

	check.NoError(t, client.Close())
	check.Eventually(t, "the client counts as closed", func() bool { return accepted.State().Closed })
}

func TestUnixSocketShowsAHalfClose(t *testing.T) {
	t.Parallel()

	client, accepted := connect(t, "unix", filepath.Join(t.TempDir(), "s"))
	check.Must(io.WriteString(client, "ruok"))
	check.NoError(t, client.CloseWrite())

	if got, want := accepted.State(), (delivery.State{Closed: true, Reading: true, Unread: true}); got != want {
		t.Errorf("after a half-close: got %+v, want %+v", got, want)
	}

	check.NoError(t, client.Close())
	check.Eventually(t, "the client has stopped reading", func() bool { return !accepted.State().Reading })
}
