package dataplane_test

import (
	"errors"
	"io"
	"math"
	"net"
	"net/http"
	"os"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/proxy"
	"github.com/meshd/meshd/proxy/dataplane"
	"github.com/meshd/meshd/tests/testutil/check"
)

const waitingRequest = "POST / HTTP/1.1\r\nHost: api\r\nContent-Length: 2\r\n\r\nhi"

// newSilentMesh returns a mesh in which the caller's handshakes time out, until silenced is reset. Its caller is patient.
func newSilentMesh(t *testing.T, protocol catalog.Protocol, apps ...string) *linkMesh {
	t.Helper()

	m := &linkMesh{mesh: newMesh(t, options{protocol: protocol, apps: apps, intention: allow()})}
	m.silenced.Store(math.MaxInt32)
	dataplane.SetHandshakeTimeout(m.a.plane, 300*time.Millisecond)

	m.a.plan.Clusters[0].Traffic.Timeouts.Connect = catalog.Duration(2 * time.Minute)

	relay := serveTCP(t, m.relay)
	for i := range apps {
		m.a.plan.Clusters[0].Endpoints[i].Address = relay
	}
	m.a.apply()
	return m
}

// awaitSecondRound waits until a call has tried every instance, and started over.
func (m *linkMesh) awaitSecondRound(t *testing.T) {
	t.Helper()

	instances := len(m.a.plan.Clusters[0].Endpoints)
	check.Eventually(t, "the call starts over", func() bool { return int(m.links.Load()) > instances })
}

func TestRequestOutlastsOutage(t *testing.T) { //nolint:tparallel // the subtests are parallel, inside eachPairing
	t.Parallel()

	eachPairing(t, func(t *testing.T, p pairing) { //nolint:thelper // it is the test
		t.Parallel()

		protocol, serve := catalog.ProtocolHTTP, serveHTTP
		if p.app2 {
			protocol, serve = catalog.ProtocolHTTP2, serveHTTP2
		}

		var apps script
		m := newSilentMesh(t, protocol, serve(t, apps.app("a")), serve(t, apps.app("b")))
		caller := &routed{mesh: m.mesh, t: t, client: clientOf(t, p.client2)}

		body := textOf(200_000)
		response := make(chan answer, 1)
		go func() { response <- caller.do("POST /", strings.NewReader(body)) }()

		m.awaitSecondRound(t)
		m.silenced.Store(0)

		(<-response).want(t, http.StatusOK, body)
		same(t, "deliveries", len(apps.play()), 1)
	})
}

func TestHalfClosedSessionOutlastsOutage(t *testing.T) {
	t.Parallel()

	m := newSilentMesh(t, catalog.ProtocolTCP, serveTCP(t, echo))
	m.silenced.Store(2)
	m.session(t, "hello")
}

// The caller sends its data along with its last handshake message, so it can't retry if the destination gives up on that message.
func TestOutageAtEndOfHandshake(t *testing.T) {
	t.Parallel()

	limits := dataplane.Limits{HandshakeTimeout: time.Second}
	m := newMesh(t, options{protocol: catalog.ProtocolTCP, apps: []string{serveTCP(t, echo)}, intention: allow(), limits: limits})

	m.a.plan.Clusters[0].Endpoints[0].Address = serveTCP(t, func(near *net.TCPConn) {
		far, err := net.Dial("tcp", m.port)
		if err != nil {
			return
		}

		var responses sync.WaitGroup
		responses.Go(func() {
			_, _ = io.Copy(near, far)
			_ = near.Close()
		})

		// The first TLS record is the ClientHello.
		var header [5]byte
		_, _ = io.ReadFull(io.TeeReader(near, far), header[:])
		_, _ = io.CopyN(far, near, int64(header[3])<<8|int64(header[4]))

		<-time.After(2 * limits.HandshakeTimeout) // the outage
		_, _ = io.Copy(far, near)
		_ = far.Close()
		responses.Wait()
	})
	m.a.apply()

	got, err := sendAll(dial(t, m.upstream), "hello")
	check.NoError(t, err)
	same(t, "echo", got, "hello")

	// A client that sends no ClientHello gets no extra time.
	silent := dial(t, m.port)
	check.NoError(t, silent.SetDeadline(time.Now().Add(time.Minute)))
	if _, err := silent.Read(make([]byte, 1)); errors.Is(err, os.ErrDeadlineExceeded) {
		t.Error("the mesh port kept a silent connection")
	}
	check.Eventually(t, "the timeout is counted", func() bool { return m.b.metric("mesh_handshake_errors_total", "reason", "timeout") > 0 })
}

func TestWaitingCallEndsWithItsClient(t *testing.T) {
	t.Parallel()

	for protocol, sent := range map[catalog.Protocol]string{catalog.ProtocolTCP: "", catalog.ProtocolHTTP: waitingRequest} {
		m := newSilentMesh(t, protocol, nobody(t))
		conn := dial(t, m.upstream)
		check.Must(io.WriteString(conn, sent))

		m.awaitSecondRound(t)
		check.NoError(t, conn.Close())

		check.Within(t, time.Minute, "the call ends before the proxy would give up", func() string {
			if m.a.plane.Left() > 0 {
				return "its connection is still open"
			}
			return ""
		})
	}
}

func TestWaitingCallFailsWithoutADestination(t *testing.T) {
	t.Parallel()

	for name, change := range map[string]func(*proxy.Cluster){
		"denied":           func(c *proxy.Cluster) { c.Denied, c.Endpoints = "no intention allows it", nil },
		"instance removed": func(c *proxy.Cluster) { c.Endpoints = nil },
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()

			m := newSilentMesh(t, catalog.ProtocolTCP, nobody(t))
			conn := dial(t, m.upstream)
			m.awaitSecondRound(t)

			m.a.plan.Clusters = slices.Clone(m.a.plan.Clusters) // the waiting call reads the applied plan
			change(&m.a.plan.Clusters[0])
			m.a.apply()

			check.NoError(t, conn.SetDeadline(time.Now().Add(time.Minute))) // before the proxy would give up
			wantReset(t, conn)
		})
	}
}

func TestExplicitConnectTimeoutIsHonored(t *testing.T) {
	t.Parallel()

	for _, plan := range []string{`"settings": {"timeouts": {"connect": "1s"}}`, `"timeouts": {"connect": "1s"}`} {
		m := newSilentMesh(t, catalog.ProtocolHTTP, nobody(t))
		m.route(plan)

		start := time.Now()
		status, _ := request(t, dial(t, m.upstream), false)
		same(t, "status", status, http.StatusServiceUnavailable)
		same(t, "waited for the whole timeout", time.Since(start) >= time.Second, true)
	}
}

// A silent client on an auto port makes the proxy probe the destination. It must not lose its connection if that fails.
func TestUnusedConnectionOutlastsFailedProbe(t *testing.T) {
	t.Parallel()

	m := newMesh(t, options{protocol: catalog.ProtocolAuto, apps: []string{serveHTTP(t, says("web"))}, intention: allow()})
	request(t, dial(t, m.upstream), false)

	m.a.plan.Clusters[0].Endpoints[0].Address = nobody(t)
	m.a.apply()

	// This covers the 2 s before the probe, and the 2 s that a client of an unknown protocol gets after it.
	unused := dial(t, m.upstream)
	check.NoError(t, unused.SetDeadline(time.Now().Add(5*time.Second)))
	if _, err := unused.Read(make([]byte, 1)); !errors.Is(err, os.ErrDeadlineExceeded) {
		t.Fatalf("the unused connection ended: %v", err)
	}

	m.a.plan.Clusters[0].Endpoints[0].Address = m.port
	m.a.apply()

	check.NoError(t, unused.SetDeadline(time.Now().Add(check.Timeout)))
	_, body := request(t, unused, false)
	same(t, "response", body, "web")
}

func TestCallsBeyondTheWaitersFailAndAreCounted(t *testing.T) {
	t.Parallel()

	for _, protocol := range []catalog.Protocol{catalog.ProtocolTCP, catalog.ProtocolHTTP, catalog.ProtocolHTTP2} {
		m := newSilentMesh(t, protocol, nobody(t))
		m.a.plan.Clusters[0].Traffic.Timeouts.Connect = 0
		m.a.apply()

		// TestAttemptTimings has the exact numbers, which need a fake clock.
		check.Eventually(t, "a call fails for lack of a slot", func() bool {
			if m.a.plane.Left() < 5 {
				check.Must(io.WriteString(dial(t, m.upstream), "GET / HTTP/1.0\r\n\r\n"))
			}

			return m.a.metric("mesh_upstream_unreachable_total") > 0
		})
	}
}
