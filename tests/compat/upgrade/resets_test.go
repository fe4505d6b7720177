//go:build integration

package upgrade_test

import (
	"crypto/rand"
	"errors"
	"fmt"
	"io"
	"net"
	"net/netip"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/meshd/meshd/tests/testutil/check"
	"github.com/meshd/meshd/tests/testutil/meshtest"
	"github.com/meshd/meshd/tests/testutil/programs"
)

// TestResetsAcrossReleases checks that truncated data never looks complete and never reaches the next session,
// whichever proxy is older.
func TestResetsAcrossReleases(t *testing.T) {
	t.Parallel()

	m := meshtest.Start(t, meshtest.Config{})
	hosts := map[string]*meshtest.Host{
		"old": m.Join("vm-a", meshtest.HostConfig{Proxy: programs.Latest()}),
		"new": m.Join("vm-b", meshtest.HostConfig{}),
	}

	for _, pair := range []string{"new-new", "old-new", "new-old"} {
		caller, destination, _ := strings.Cut(pair, "-")
		web, api := "web-"+pair, "api-"+pair

		app := hosts[destination].Machine.Listen("127.0.0.1:0")
		port := netip.MustParseAddrPort(app.Addr().String()).Port()
		hosts[destination].DefineService(api, fmt.Sprintf("port = %d\nprotocol = \"tcp\"", port))
		upstream := strings.TrimPrefix(hosts[caller].DefineCaller(web, api), "http://")
		m.MeshctlWait("intention", "allow", web, api)

		t.Run(pair, func(t *testing.T) {
			t.Parallel()

			path := &tcpPath{upstream: upstream, accepted: make(chan net.Conn, 1)}
			go path.serve(app)
			defer func() { _ = app.Close() }()

			check.Retry(t, "the service is reachable", func() error {
				_, _, err := path.open(t)
				return err
			})

			for _, size := range []int{0, 100, 30 << 10, 1 << 20} {
				for _, halfClosed := range []bool{false, true} {
					for _, reset := range []bool{true, false} {
						client, server, err := path.open(t)
						check.NoError(t, err)
						checkTransfer(t, client, server, size, halfClosed, reset)

						client, server, err = path.open(t)
						check.NoError(t, err)
						checkTransfer(t, server, client, size, halfClosed, reset)
					}
				}
			}
		})
	}
}

// tcpPath gives a test both ends of sessions through the mesh.
type tcpPath struct {
	upstream string
	accepted chan net.Conn
}

// serve echoes the first byte of each connection, and then hands it to open. Health checks send nothing.
func (p *tcpPath) serve(app net.Listener) {
	for {
		c, err := app.Accept()
		if err != nil {
			return
		}

		if _, err := io.CopyN(c, c, 1); err != nil {
			_ = c.Close()
			continue
		}

		p.accepted <- c
	}
}

func (p *tcpPath) open(t *testing.T) (client, server *net.TCPConn, err error) {
	t.Helper()

	client, err = net.DialTCP("tcp", nil, net.TCPAddrFromAddrPort(netip.MustParseAddrPort(p.upstream)))
	if err != nil {
		return nil, nil, err
	}

	t.Cleanup(func() { _ = client.Close() })

	deadline := time.Now().Add(check.Timeout)
	greeting := []byte("!")
	_ = client.SetDeadline(deadline)
	_, _ = client.Write(greeting) // if this fails, so does Read

	if _, err := client.Read(greeting); err != nil {
		return client, nil, err
	}

	server, _ = (<-p.accepted).(*net.TCPConn)
	t.Cleanup(func() { _ = server.Close() })

	return client, server, server.SetDeadline(deadline)
}

// checkTransfer sends size bytes, and then closes or resets. If halfClosed is set, the receiver half-closes first.
func checkTransfer(t *testing.T, from, to *net.TCPConn, size int, halfClosed, reset bool) {
	t.Helper()

	defer func() { _ = to.Close() }()

	if halfClosed {
		check.NoError(t, to.CloseWrite())

		if stray, err := io.ReadAll(from); len(stray) > 0 || err != nil {
			t.Fatalf("got %q, %v, want only the half-close", stray, err)
		}
	}

	if reset {
		check.NoError(t, from.SetLinger(0))
	}

	unique := rand.Text()
	sent := strings.Repeat(unique, size/len(unique))

	go func() {
		_, _ = io.WriteString(from, sent)
		_ = from.Close()
	}()

	got, err := io.ReadAll(to)

	correct := err == nil && string(got) == sent
	if reset {
		correct = errors.Is(err, syscall.ECONNRESET) && strings.HasPrefix(sent, string(got))
	}

	if !correct {
		t.Errorf("half-closed: %v, reset: %v: got %d of %d bytes, %v", halfClosed, reset, len(got), len(sent), err)
	}
}
