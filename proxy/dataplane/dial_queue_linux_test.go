package dataplane_test

import (
	"io"
	"net"
	"net/http"
	"net/http/httptest"
	"slices"
	"testing"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/proxy/dataplane"
	"github.com/meshd/meshd/proxy/sock"
	"github.com/meshd/meshd/tests/testutil/check"
)

// queueCall sends text on a new connection, and returns once the call is waiting for a link.
func queueCall(t *testing.T, m *mesh, text string) *net.TCPConn {
	t.Helper()

	before := dataplane.PendingDials(m.a.plane)
	client := dial(t, m.upstream)
	_, _ = io.WriteString(client, text)
	check.Eventually(t, "the call is waiting", func() bool { return dataplane.PendingDials(m.a.plane) > before })

	return client
}

func wantDelivered(t *testing.T, m *mesh, delivered chan string, want ...string) {
	t.Helper()
	check.Eventually(t, "all calls have ended", func() bool { return m.a.plane.Left() == 0 && len(delivered) >= len(want) })

	var got []string
	for len(delivered) > 0 {
		got = append(got, <-delivered)
	}

	if slices.Sort(got); !slices.Equal(got, want) {
		t.Errorf("delivered %q, want %q", got, want)
	}
}

func TestWaitingSessionsTakeAFreedLinkUnlessReset(t *testing.T) {
	delivered := make(chan string, 8)
	m := newLinkMesh(t, slowMachine, serveTCP(t, func(c *net.TCPConn) {
		text, _ := io.ReadAll(c)
		delivered <- string(text)
	}))

	holder := dial(t, m.upstream)
	_, _ = io.WriteString(holder, "holder")
	check.Eventually(t, "the session is open", func() bool { return m.a.metric("mesh_tcp_connections_total") == 1 })

	dataplane.OccupyAttempts(t, m.a.plane)

	sock.Reset(queueCall(t, m.mesh, ""))
	_ = queueCall(t, m.mesh, "").CloseWrite()
	_ = queueCall(t, m.mesh, "closed").Close()
	_ = holder.Close()

	wantDelivered(t, m.mesh, delivered, "", "closed", "holder")
	same(t, "links", m.links.Load(), 1)
}

func TestWaitingRequestsTakeAFreedLinkUnlessReset(t *testing.T) {
	delivered, respond := make(chan string, 8), make(chan struct{})
	app := httptest.NewServer(http.HandlerFunc(func(_ http.ResponseWriter, r *http.Request) {
		delivered <- r.URL.Path
		select {
		case <-respond:
		case <-t.Context().Done():
		}
	}))
	t.Cleanup(app.Close)

	m := newMesh(t, options{
		protocol: catalog.ProtocolHTTP, apps: []string{app.Listener.Addr().String()}, intention: allow(), limits: slowMachine,
	})

	holder := dial(t, m.upstream)
	_, _ = io.WriteString(holder, "GET /holder HTTP/1.0\r\n\r\n")
	check.Eventually(t, "the request has arrived", func() bool { return len(delivered) == 1 })

	dataplane.OccupyAttempts(t, m.a.plane)

	sock.Reset(queueCall(t, m, "GET /reset HTTP/1.0\r\n\r\n"))
	_ = queueCall(t, m, "GET /closed HTTP/1.0\r\n\r\n").Close()

	close(respond)
	_, _ = io.ReadAll(holder)
	_ = holder.Close()

	wantDelivered(t, m, delivered, "/closed", "/holder")
}

func TestScalingOutDoesNotBlameAnInstanceForQueuedCalls(t *testing.T) {
	t.Parallel()

	for _, protocol := range []catalog.Protocol{catalog.ProtocolTCP, catalog.ProtocolHTTP} {
		t.Run(string(protocol), func(t *testing.T) {
			t.Parallel()

			m := newMesh(t, options{protocol: protocol, apps: []string{serveTCP(t, echo)}, intention: allow(), limits: slowMachine})
			m.route(`"settings": {"timeouts": {"connect": "10m"}}`)
			dataplane.OccupyAttempts(t, m.a.plane)

			queueCall(t, m, waitingRequest)
			m.addReplacement(true)
			check.Eventually(t, "the call moves", func() bool { return m.a.metric("mesh_retries_total") > 0 })

			same(t, "silent", dataplane.AnySilent(m.a.plane), false)
			same(t, "ejected", dataplane.AnyEjected(m.a.plane), false)
		})
	}
}
