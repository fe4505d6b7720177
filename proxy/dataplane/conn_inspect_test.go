package dataplane_test

import (
	"bufio"
	"io"
	"net"
	"net/http"
	"strings"
	"testing"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/intentions"
	"github.com/meshd/meshd/proxy/dataplane"
	"github.com/meshd/meshd/tests/testutil/check"
)

const forgedRequest = "GET / HTTP/1.1\r\nHost: api\r\nMesh-Source: default/admin\r\n\r\n"

func reportSource(w http.ResponseWriter, r *http.Request) {
	_, _ = io.WriteString(w, strings.Join(r.Header.Values("Mesh-Source"), ","))
}

// newSessionMesh returns a mesh whose caller sends everything as a TCP session, to a port with the given protocol.
func newSessionMesh(t *testing.T, protocol catalog.Protocol, app string, multiplexed bool) *mesh {
	t.Helper()

	m := newMesh(t, options{protocol: catalog.ProtocolTCP, apps: []string{app}, intention: allow()})
	m.b.plan.Inbounds[0].Protocol = protocol
	m.a.plan.Clusters[0].MultiplexSessions, m.b.plan.Inbounds[0].MultiplexSessions = multiplexed, multiplexed
	m.b.apply()
	m.a.apply()

	return m
}

// finishRequest sends the rest of a request, and returns the response's status and body.
func finishRequest(t *testing.T, c net.Conn, rest string) (int, string) {
	t.Helper()

	check.Must(io.WriteString(c, rest))
	response, err := http.ReadResponse(bufio.NewReader(c), nil)
	check.NoError(t, err)
	defer func() { _ = response.Body.Close() }()

	return response.StatusCode, string(check.Must(io.ReadAll(response.Body)))
}

func wantSource(t *testing.T, c net.Conn, rest, want string) {
	t.Helper()

	if status, got := finishRequest(t, c, rest); status != http.StatusOK || got != want {
		t.Fatalf("got status %d with the caller %q, want %q", status, got, want)
	}
}

// startRequest sends the first two bytes of forgedRequest, and waits until the destination has forwarded them.
func startRequest(t *testing.T, m *mesh) net.Conn {
	t.Helper()

	before := dataplane.SessionBytes(m.b.plane)
	c := dial(t, m.upstream)
	check.Must(io.WriteString(c, forgedRequest[:2]))
	check.Eventually(t, "the start is forwarded", func() bool { return dataplane.SessionBytes(m.b.plane) == before+2 })

	return c
}

func TestPauseCannotForgeTheCaller(t *testing.T) {
	t.Parallel()

	m := newMesh(t, options{protocol: catalog.ProtocolAuto, apps: []string{serveHTTP(t, reportSource)}, intention: allow()})
	wantSource(t, startRequest(t, m), forgedRequest[2:], "default/web")
}

func TestSessionsToAutoPortsAreServedAsHTTP(t *testing.T) {
	t.Parallel()

	for name, tt := range map[string]struct{ multiplexed, moved bool }{
		"kept link": {}, "channel": {multiplexed: true}, "moved": {moved: true}, "moved channel": {multiplexed: true, moved: true},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()

			m := newSessionMesh(t, catalog.ProtocolAuto, serveHTTP(t, reportSource), tt.multiplexed)

			for range 3 { // later sessions may get an earlier link
				c := startRequest(t, m)
				if tt.moved {
					dataplane.MoveSessions(m.b.plane)
					check.Eventually(t, "the session moves", func() bool { return dataplane.MovedSessions(m.b.plane) == 1 })
				}

				wantSource(t, c, forgedRequest[2:], "default/web")
				wantSource(t, c, forgedRequest, "default/web")

				_ = c.Close()
				check.Eventually(t, "the session ends", func() bool { return dataplane.Connections(m.b.plane) == 0 })
			}

			if open := m.b.metric("mesh_connections_open"); open != 0 {
				t.Errorf("%v sessions are still counted as open", open)
			}
		})
	}
}

func TestDetectedSessionFollowsPolicyChanges(t *testing.T) {
	t.Parallel()

	m := newSessionMesh(t, catalog.ProtocolAuto, serveHTTP(t, reportSource), false)
	c := dial(t, m.upstream)
	wantSource(t, c, "\r\n\r\n"+forgedRequest, "default/web")

	m.intend(&intentions.Intention{Source: "web", Destination: "api", Rules: []intentions.Rule{{Action: intentions.Allow, Path: "/a"}}})
	m.b.apply()

	if status, _ := finishRequest(t, c, forgedRequest); status != http.StatusForbidden {
		t.Errorf("got status %d, want 403", status)
	}

	m.intend(deny())
	m.b.apply()
	wantReset(t, c)
}

func TestHTTP2SessionCannotForgeTheCaller(t *testing.T) {
	t.Parallel()

	m := newSessionMesh(t, catalog.ProtocolAuto, serveHTTP2(t, reportSource), false)
	request := check.Must(http.NewRequestWithContext(t.Context(), http.MethodGet, "http://"+m.upstream, nil))
	request.Header.Set("Mesh-Source", "default/admin")

	response, err := clientOf(t, true).Do(request)
	check.NoError(t, err)
	defer func() { _ = response.Body.Close() }()

	if got := string(check.Must(io.ReadAll(response.Body))); got != "default/web" {
		t.Errorf("the application saw the caller %q", got)
	}
}

// Node.js accepts RTSP requests as HTTP.
func TestLookalikeWithIdentityHeaderIsReset(t *testing.T) {
	t.Parallel()

	received := make(chan []byte, 1)
	app := serveTCP(t, func(c *net.TCPConn) {
		data, _ := io.ReadAll(c)
		received <- data
	})

	c := dial(t, newSessionMesh(t, catalog.ProtocolAuto, app, false).upstream)
	check.Must(io.WriteString(c, strings.Replace(forgedRequest, "HTTP/1.1", "RTSP/1.0", 1)))
	wantReset(t, c)

	if data := <-received; len(data) > 0 {
		t.Errorf("the application received %q", data)
	}
}

func TestSessionsToTCPPortsAreNotInspected(t *testing.T) {
	t.Parallel()

	m := newSessionMesh(t, catalog.ProtocolTCP, serveHTTP(t, reportSource), false)
	wantSource(t, dial(t, m.upstream), forgedRequest, "default/admin")
}
