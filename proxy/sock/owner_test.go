package sock_test

import (
	"errors"
	"net"
	"os"
	"path/filepath"
	"testing"

	"github.com/meshd/meshd/proxy/sock"
)

// TestPeerUser: a local connection has the user who opened it, however it is addressed.
func TestPeerUser(t *testing.T) {
	t.Parallel()
	for _, address := range [][2]string{{"tcp4", "127.0.0.1:0"}, {"tcp6", "[::1]:0"}, {"tcp", ":0"}, {"unix", filepath.Join(t.TempDir(), "s")}} {
		t.Run(address[0]+" "+address[1], func(t *testing.T) {
			t.Parallel()
			l, err := net.Listen(address[0], address[1])
			if err != nil {
				t.Fatal(err)
			}
			defer l.Close() //nolint:errcheck // it ends with the test
			to := l.Addr().String()
			if tcp, ok := l.Addr().(*net.TCPAddr); ok && tcp.IP.IsUnspecified() {
				to = net.JoinHostPort("127.0.0.1", to[len("[::]:"):]) // an IPv4 client of an IPv6 socket
			}
			client, err := net.Dial(l.Addr().Network(), to)
			if err != nil {
				t.Fatal(err)
			}
			server, err := l.Accept()
			if err != nil {
				t.Fatal(err)
			}
			defer server.Close() //nolint:errcheck // likewise
			stream, ok := server.(sock.Stream)
			if !ok {
				t.Fatalf("%T is no stream", server)
			}
			conn := sock.New(stream)
			if peer, err := conn.Peer(); err != nil || int(peer.User) != os.Getuid() {
				t.Errorf("user %d, %v, want %d", peer.User, err, os.Getuid())
			}
			if address[0] == "unix" {
				return // who connected to a unix socket is known for ever
			}
			// The kernel keeps what is left of the socket until our side closes, too, as root's.
			if err := client.Close(); err != nil {
				t.Fatal(err)
			}
			if peer, err := conn.Peer(); !errors.Is(err, sock.ErrNoOwner) {
				t.Errorf("after the end: user %d, %v", peer.User, err)
			}
		})
	}
}
