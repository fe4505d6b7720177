package expose_test

import (
	"bufio"
	"context"
	"fmt"
	"io"
	"log/slog"
	"net"
	"net/http"
	"net/http/httptest"
	"net/netip"
	"strings"
	"sync/atomic"
	"testing"

	"github.com/meshd/meshd/agent/expose"
	"github.com/meshd/meshd/agent/source"
	"github.com/meshd/meshd/internal/changes"
	"github.com/meshd/meshd/tests/testutil/check"
	"github.com/meshd/meshd/tests/testutil/ports"
)

type services struct {
	changed  changes.Signal
	snapshot atomic.Pointer[source.Snapshot]
}

func (s *services) Snapshot() *source.Snapshot { return s.snapshot.Load() }
func (s *services) Changed() <-chan struct{}   { return s.changed.Next() }

func (s *services) expose(paths ...source.ExposedPath) {
	s.snapshot.Store(&source.Snapshot{Services: []source.Service{{Origin: "job api", Exposed: paths}}})
	s.changed.Announce()
}

// send writes a request as given, and returns the response's status and body.
func send(ctx context.Context, address, target, header string) string {
	conn, err := new(net.Dialer).DialContext(ctx, "tcp", address)
	if err != nil {
		return "closed"
	}
	defer conn.Close() //nolint:errcheck // the response has been read
	_, _ = fmt.Fprintf(conn, "GET %s HTTP/1.1\r\nHost: api\r\n%s\r\n", target, header)
	resp, err := http.ReadResponse(bufio.NewReader(conn), nil)
	if err != nil {
		return err.Error()
	}
	defer resp.Body.Close() //nolint:errcheck // read-only
	body, _ := io.ReadAll(resp.Body)
	return fmt.Sprint(resp.StatusCode, " ", strings.TrimSpace(string(body)))
}

func TestOnlyExposedPathsReachTheApplication(t *testing.T) {
	app := httptest.NewUnstartedServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		_, _ = fmt.Fprint(w, r.Proto, " ", r.RequestURI, " ", r.Header)
	}))
	app.Config.Protocols = new(http.Protocols)
	app.Config.Protocols.SetHTTP1(true)
	app.Config.Protocols.SetUnencryptedHTTP2(true)
	app.Start()
	defer app.Close()
	taken, err := new(net.ListenConfig).Listen(t.Context(), "tcp", ports.Address(t))
	if err != nil {
		t.Fatal(err)
	}
	address := taken.Addr().String()
	outer, inner := netip.MustParseAddrPort(address).Port(), netip.MustParseAddrPort(app.Listener.Addr().String()).Port()

	host := &services{}
	host.expose(source.ExposedPath{Path: "/metrics", ListenerPort: outer, LocalPort: inner}, source.ExposedPath{Path: "/h2", ListenerPort: outer, LocalPort: inner, HTTP2: true})
	server, done := expose.New(slog.New(slog.DiscardHandler), host), make(chan struct{})
	go func() {
		defer close(done)
		_ = server.Run(t.Context()) // always nil
	}()
	t.Cleanup(func() { <-done })
	eventually := func(what string, holds func() bool) {
		t.Helper()
		check.Within(t, check.Timeout, what, func() string {
			if holds() {
				return ""
			}
			return fmt.Sprint("problems: ", server.Problems())
		})
	}
	eventually("a problem while the port is in use", func() bool { return len(server.Problems()) == 1 })
	_ = taken.Close()
	eventually("the port to open", func() bool { return len(server.Problems()) == 0 })

	const missing = "404 404 page not found"
	for _, row := range [][3]string{
		{"/metrics?a=1", "Accept: text\r\n", "200 HTTP/1.1 /metrics?a=1 map[Accept:[text] Connection:[close]]"},
		{"/h2", "", "200 HTTP/2.0 /h2 map[]"},
		{"/h2", "X-Forwarded-Client-Cert: a\r\nMesh_Source: b\r\n", "200 HTTP/2.0 /h2 map[]"},
		{"/metrics", "Connection: Upgrade\r\nUpgrade: h2c\r\n", "200 HTTP/1.1 /metrics map[Connection:[close]]"},
		{"/admin", "", missing},
		{"/metrics/../admin", "", missing},
		{"/%6detrics", "", missing},
		{"http://other/metrics", "", missing},
	} {
		if got := send(t.Context(), address, row[0], row[1]); got != row[2] {
			t.Errorf("%q: got %s, want %s", row[:2], got, row[2])
		}
	}
	host.expose()
	eventually("the port to close", func() bool { return send(t.Context(), address, "/metrics", "") == "closed" })
}
