package dataplane_test

import (
	"io"
	"net"
	"net/http"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/proxy"
	"github.com/meshd/meshd/proxy/dataplane"
	"github.com/meshd/meshd/tests/testutil/check"
)

const patientCaller = `"timeouts": {"connect": "2m"}`

// addReplacement gives the caller a reachable instance, in addition to the silent one or instead of it.
func (m *mesh) addReplacement(keepSilent bool) {
	m.a.plan.Clusters = slices.Clone(m.a.plan.Clusters) // the waiting call reads the applied plan
	cluster := &m.a.plan.Clusters[0]

	silent, replacement := cluster.Endpoints[0], cluster.Endpoints[0]
	replacement.Instance, replacement.Address = "replacement", m.port

	cluster.Endpoints = []proxy.Endpoint{replacement}
	if keepSilent {
		cluster.Endpoints = append(cluster.Endpoints, silent)
	}

	m.a.apply()
}

func TestWaitingSessionMoves(t *testing.T) {
	t.Parallel()

	for name, change := range map[string]func(m *linkMesh, other proxy.Cluster){
		"instance added":     func(m *linkMesh, _ proxy.Cluster) { m.addReplacement(true) },
		"instance replaced":  func(m *linkMesh, _ proxy.Cluster) { m.addReplacement(false) },
		"upstream repointed": func(m *linkMesh, other proxy.Cluster) { m.repoint("web", other) },
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()

			m := newSilentMesh(t, catalog.ProtocolTCP, serveTCP(t, echo))
			other := m.offer("web", "orders", catalog.ProtocolTCP, serveTCP(t, echo))
			conn := dial(t, m.upstream)

			m.awaitSecondRound(t)
			change(m, other)

			same(t, "echo", exchange(t, conn, "hello"), "hello")
		})
	}
}

func TestWaitingSessionKeepsItsIdentity(t *testing.T) {
	t.Parallel()

	m := newSilentMesh(t, catalog.ProtocolTCP, nobody(t))
	other := m.offer("shop", "orders", catalog.ProtocolTCP, serveTCP(t, echo))
	conn := dial(t, m.upstream)

	m.awaitSecondRound(t)
	m.a.keys = append(m.a.keys, m.ca.leaf(t, service("shop"), time.Hour))
	m.repoint("shop", other)

	wantReset(t, conn)
}

func TestWaitingSessionKeepsItsDeadline(t *testing.T) {
	t.Parallel()

	m := newSilentMesh(t, catalog.ProtocolTCP, nobody(t))
	m.route(`"timeouts": {"connect": "2s"}`)

	conn := dial(t, m.upstream)
	check.Eventually(t, "the call starts", func() bool { return m.links.Load() > 0 })

	m.a.plan.Clusters = slices.Clone(m.a.plan.Clusters)
	m.a.plan.Clusters[0].Traffic.Timeouts.Connect = catalog.Duration(time.Hour)
	m.a.apply()

	wantReset(t, conn)
}

// A service policy's connect timeout applies to each attempt, so the call never gets to its second one.
func TestLongAttemptYieldsToAReplacement(t *testing.T) {
	t.Parallel()

	for _, protocol := range []catalog.Protocol{catalog.ProtocolTCP, catalog.ProtocolHTTP} {
		t.Run(string(protocol), func(t *testing.T) {
			t.Parallel()

			m := newSilentMesh(t, protocol, serveHTTP(t, says("api")))
			dataplane.SetHandshakeTimeout(m.a.plane, time.Hour)
			m.route(`"settings": {"timeouts": {"connect": "10m"}}`)

			conn := dial(t, m.upstream)
			check.Must(io.WriteString(conn, waitingRequest))
			check.Eventually(t, "the call starts", func() bool { return m.links.Load() > 0 })
			m.addReplacement(true)

			wantStatusLine(t, conn, "HTTP/1.1 200")
		})
	}
}

func wantStatusLine(t *testing.T, conn net.Conn, want string) {
	t.Helper()

	got, err := io.ReadAll(io.LimitReader(conn, int64(len(want))))
	check.NoError(t, err)
	same(t, "status line", string(got), want)
}

func TestWaitingRequestMoves(t *testing.T) { //nolint:tparallel // the subtests are parallel, inside eachPairing
	t.Parallel()

	eachPairing(t, func(t *testing.T, p pairing) { //nolint:thelper // it is the test
		t.Parallel()

		protocol, serve := catalog.ProtocolHTTP, serveHTTP
		if p.app2 {
			protocol, serve = catalog.ProtocolHTTP2, serveHTTP2
		}

		var apps script
		m := newSilentMesh(t, protocol, serve(t, apps.app("a")))
		caller := &routed{mesh: m.mesh, t: t, client: clientOf(t, p.client2)}

		body := textOf(200_000)
		response := make(chan answer, 1)
		go func() { response <- caller.do("POST /", strings.NewReader(body)) }()

		m.awaitSecondRound(t)
		m.addReplacement(false)

		(<-response).want(t, http.StatusOK, body)
		same(t, "deliveries", len(apps.play()), 1)
	})
}

func TestWaitingRequestDoesNotSkipNewEdits(t *testing.T) {
	t.Parallel()

	m := newSilentMesh(t, catalog.ProtocolHTTP, serveHTTP(t, says("api")))
	conn := dial(t, m.upstream)
	check.Must(io.WriteString(conn, waitingRequest))
	m.awaitSecondRound(t)

	m.a.plan.Clusters = slices.Clone(m.a.plan.Clusters)
	m.a.plan.Clusters[0].Traffic = trafficPlan(t, patientCaller+`, "rules": [{"request_headers": {"remove": ["x-a"]}}]`)
	m.addReplacement(false)

	wantStatusLine(t, conn, "HTTP/1.1 503")
}

func TestWaitingCallMovesAtAGateway(t *testing.T) {
	t.Parallel()

	for protocol, hosts := range map[string]string{"http": `["*"]`, "tcp": `[]`} {
		t.Run(protocol, func(t *testing.T) {
			t.Parallel()

			e := newEntrance(t, `"listeners": [{"name": "a", "port": 1, "protocol": "`+protocol+`"}],
				"sites": [{"name": "a", "listeners": ["a"], "hosts": `+hosts+`, "service": "api"}]`,
				serveHTTP(t, says("api")))
			dataplane.SetHandshakeTimeout(e.a.plane, 300*time.Millisecond)

			var attempts atomic.Int32

			e.a.plan.Clusters[0].Endpoints[0].Address = serveTCP(t, func(silent *net.TCPConn) {
				attempts.Add(1)
				_, _ = io.Copy(io.Discard, silent)
			})
			e.route(patientCaller)

			conn := dial(t, e.ports["1"])
			check.Must(io.WriteString(conn, waitingRequest))
			check.Eventually(t, "the call starts over", func() bool { return attempts.Load() > 1 })
			e.addReplacement(false)

			wantStatusLine(t, conn, "HTTP/1.1 200")
		})
	}
}
