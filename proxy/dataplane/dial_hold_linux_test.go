package dataplane_test

import (
	"io"
	"net"
	"slices"
	"syscall"
	"testing"
	"time"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/catalog/traffic"
	"github.com/meshd/meshd/proxy"
	"github.com/meshd/meshd/proxy/dataplane"
	"github.com/meshd/meshd/proxy/listen"
	"github.com/meshd/meshd/tests/testutil/check"
)

const (
	heldMessages = 5
	lostSessions = "mesh_lost_sessions_total"
	closedPort   = "127.0.0.1:1"
)

// editCluster changes the caller's only cluster. Waiting sessions read the applied plan, so it edits a copy.
func (m *mesh) editCluster(edit func(*proxy.Cluster)) {
	m.a.plan.Clusters = slices.Clone(m.a.plan.Clusters)
	m.a.plan.Clusters[0].Endpoints = slices.Clone(m.a.plan.Clusters[0].Endpoints)
	edit(&m.a.plan.Clusters[0])
	m.a.apply()
}

func (m *mesh) moveApp(address string) {
	m.b.plan.Inbounds = slices.Clone(m.b.plan.Inbounds)
	m.b.plan.Inbounds[0].Local = address
	m.b.apply()
}

// awaitHeld waits until all sessions but the one that probes are in a line.
func (m *mesh) awaitHeld(t *testing.T, sessions int) {
	t.Helper()

	check.Eventually(t, "the sessions are held", func() bool {
		return m.a.plane.Left() == sessions && dataplane.Waiting(m.a.plane) >= sessions-1
	})
}

// obstacles have ways to keep sessions from the application. Each returns a function that ends it.
var obstacles = map[string]func(*testing.T, *mesh) (end func()){
	"stopped application": func(_ *testing.T, m *mesh) func() {
		app := m.b.plan.Inbounds[0].Local
		m.moveApp(closedPort)

		return func() { m.moveApp(app) }
	},
	"full backlog": func(t *testing.T, m *mesh) func() {
		t.Helper()

		app := m.b.plan.Inbounds[0].Local
		m.moveApp(fullListener(t).Addr().String())

		return func() { m.moveApp(app) }
	},
	"no instance": func(_ *testing.T, m *mesh) func() {
		endpoints := m.a.plan.Clusters[0].Endpoints
		m.editCluster(func(c *proxy.Cluster) { c.Endpoints = nil })

		return func() { m.editCluster(func(c *proxy.Cluster) { c.Endpoints = endpoints }) }
	},
	"stopped proxy": func(_ *testing.T, m *mesh) func() {
		m.editCluster(func(c *proxy.Cluster) { c.Endpoints[0].Address = closedPort })

		return func() { m.addReplacement(false) }
	},
	"unreachable host": func(t *testing.T, m *mesh) func() {
		t.Helper()

		silent := fullListener(t).Addr().String()
		m.editCluster(func(c *proxy.Cluster) { c.Endpoints[0].Address = silent })

		return func() { m.addReplacement(false) }
	},
}

func newCollectorMesh(t *testing.T, protocol catalog.Protocol) (*mesh, *collector) {
	t.Helper()

	app := &collector{}

	m := newMesh(t, options{protocol: protocol, apps: []string{serveTCP(t, app.serve)}, intention: allow()})

	// On a busy machine, a sender could otherwise be reset before it writes.
	m.deferAccept(t, 60)

	return m, app
}

// deferAccept makes the upstream's socket keep a connection from the proxy until it has data, for up to the given time.
func (m *mesh) deferAccept(t *testing.T, seconds int) {
	t.Helper()

	check.NoError(t, listen.Control(m.a.sockets[m.a.plan.Listeners[0].Name], func(fd int) error {
		return syscall.SetsockoptInt(fd, syscall.IPPROTO_TCP, syscall.TCP_DEFER_ACCEPT, seconds)
	}))
}

func TestOneWayMessagesOutlastEveryObstacle(t *testing.T) {
	t.Parallel()

	for name, start := range obstacles {
		for _, protocol := range []catalog.Protocol{catalog.ProtocolTCP, catalog.ProtocolAuto} {
			t.Run(name+"/"+string(protocol), func(t *testing.T) {
				t.Parallel()

				m, app := newCollectorMesh(t, protocol)
				end := start(t, m)

				sendAndClose(t, m.upstream, heldMessages)
				m.awaitHeld(t, heldMessages)

				end()
				app.await(t, heldMessages)
				same(t, "lost sessions", m.a.metric(lostSessions), 0)
			})
		}
	}
}

// On a port without a declared protocol, the proxy dials while the client is silent, and resets it only once it has spoken.
func TestMessageAfterAFailedDialIsHeld(t *testing.T) {
	t.Parallel()

	m, app := newCollectorMesh(t, catalog.ProtocolAuto)
	m.deferAccept(t, 0)
	end := obstacles["stopped application"](t, m)

	client := dial(t, m.upstream)
	check.Eventually(t, "the dial has failed", func() bool { return m.b.metric("mesh_connections_refused_total") > 0 })
	time.Sleep(100 * time.Millisecond) // longer than the proxy waits for a silent client to close

	closeWith(t, client, "1")
	check.Eventually(t, "the session tries again", func() bool { return m.b.metric("mesh_connections_refused_total") > 1 })

	end()
	app.await(t, 1)
}

func TestAbandonedRequestIsNotDelivered(t *testing.T) {
	t.Parallel()

	for _, obstacle := range []string{"full backlog", "unreachable host"} {
		t.Run(obstacle, func(t *testing.T) {
			t.Parallel()

			m, app := newCollectorMesh(t, catalog.ProtocolTCP)
			m.route(patientCaller) // so that no client fails before it gives up
			end := obstacles[obstacle](t, m)

			for _, timeout := range []time.Duration{20 * time.Millisecond, 50 * time.Millisecond, 200 * time.Millisecond} {
				abandon(t, m.upstream, timeout)
			}

			check.Eventually(t, "the requests count as lost", func() bool { return m.a.metric(lostSessions) == 3 })

			end()
			sendAndClose(t, m.upstream, 1)
			app.await(t, 1)
		})
	}
}

// abandon sends a request, and closes the connection when no response has arrived in time.
func abandon(t *testing.T, address string, timeout time.Duration) {
	t.Helper()

	client := dial(t, address)
	check.Must(io.WriteString(client, "INCR "+timeout.String()+"\r\n"))
	time.Sleep(timeout)
	check.NoError(t, client.Close())
}

func TestLingeringSenderWaitsForAnApplicationThatNeverResponds(t *testing.T) {
	t.Parallel()

	m, app := newCollectorMesh(t, catalog.ProtocolTCP)
	sendAndClose(t, m.upstream, 1)
	app.await(t, 1)
	check.Eventually(t, "the session has ended", func() bool { return m.a.plane.Left() == 0 })

	end := obstacles["full backlog"](t, m)
	abandon(t, m.upstream, 50*time.Millisecond)
	abandon(t, m.upstream, 60*time.Millisecond)
	m.awaitHeld(t, 2)

	end()
	app.await(t, 3)
}

func TestPromptClosesShowOneWaySenders(t *testing.T) {
	t.Parallel()

	m, _ := newCollectorMesh(t, catalog.ProtocolTCP)

	check.Eventually(t, "a session counts", func() bool {
		sendAndClose(t, m.upstream, 1)
		return dataplane.OneWaySessions(m.a.plane) > 0
	})
}

func TestDeadBackendDoesNotShowOneWaySenders(t *testing.T) {
	t.Parallel()

	frontEnd := serveTCP(t, func(conn *net.TCPConn) { _, _ = conn.Read(make([]byte, 64)) })
	m := newMesh(t, options{protocol: catalog.ProtocolTCP, apps: []string{frontEnd}, intention: allow()})

	for range 10 {
		client := dial(t, m.upstream)
		check.Must(io.WriteString(client, "INCR n\r\n"))
		check.Must(io.ReadAll(client))
		check.NoError(t, client.Close())
	}

	check.Eventually(t, "the sessions have ended", func() bool { return m.a.plane.Left() == 0 })
	same(t, "one-way sessions", dataplane.OneWaySessions(m.a.plane), 0)
}

func TestQueueOfAStoppedProxy(t *testing.T) {
	t.Parallel()

	m, app := newCollectorMesh(t, catalog.ProtocolTCP)

	// The socket is open, but no process accepts from it yet.
	listener := m.a.plan.Listeners[0]
	listener.Name = "upstream/web/api/queued"
	listener.Address = m.a.socket(listener.Name)

	abandon(t, listener.Address, 50*time.Millisecond)
	sendAndClose(t, listener.Address, heldMessages)

	m.a.plan.Listeners = []proxy.Listener{listener}
	m.a.apply()

	app.await(t, heldMessages)
	same(t, "dropped requests", m.a.metric(lostSessions, "reason", "client-gone"), 1)
}

func TestQueueOfAStoppedDestination(t *testing.T) {
	t.Parallel()

	m, app := newCollectorMesh(t, catalog.ProtocolTCP)
	dataplane.SetHandshakeTimeout(m.a.plane, time.Minute)

	listener := m.b.plan.Listeners[0]
	listener.Name = "queued"
	listener.Address = m.b.socket(listener.Name)
	m.editCluster(func(c *proxy.Cluster) { c.Endpoints[0].Address = listener.Address })

	abandon(t, m.upstream, 50*time.Millisecond)
	sendAndClose(t, m.upstream, 1)
	check.Eventually(t, "the destination seems to be paused", func() bool {
		return dataplane.PendingDials(m.a.plane) == 2 && dataplane.AnyStalled(m.a.plane)
	})

	m.b.plan.Listeners = []proxy.Listener{listener}
	m.b.apply()

	check.Eventually(t, "the request counts as lost", func() bool { return m.a.metric(lostSessions) == 1 })
	app.await(t, 1)
}

func TestHoldEnds(t *testing.T) {
	t.Parallel()

	for name, test := range map[string]struct {
		event func(*testing.T, *mesh)
		lost  float64
	}{
		"deny": {event: func(_ *testing.T, m *mesh) {
			m.editCluster(func(c *proxy.Cluster) { c.Denied, c.Endpoints = "no intention", nil })
		}},
		"roles": {lost: heldMessages, event: func(_ *testing.T, m *mesh) {
			m.editCluster(func(c *proxy.Cluster) {
				c.Roles = &proxy.ClusterRoles{Source: service("web"), Declared: traffic.Roles{{Name: "primary"}}}
			})
		}},
		"stop": {lost: heldMessages, event: func(t *testing.T, m *mesh) {
			t.Helper()
			wantStopped(t, m.a.startStop(t))
		}},
		"exit": {lost: heldMessages, event: func(_ *testing.T, m *mesh) { m.a.stop() }},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()

			m, _ := newCollectorMesh(t, catalog.ProtocolTCP)
			obstacles["stopped application"](t, m)

			start := time.Now()
			sendAndClose(t, m.upstream, heldMessages)
			m.awaitHeld(t, heldMessages)

			test.event(t, m)
			check.Eventually(t, "the sessions end", func() bool { return m.a.plane.Left() == 0 })

			same(t, "lost sessions", m.a.metric(lostSessions), test.lost)
			same(t, "held until the bound", time.Since(start) >= 2*time.Minute, false)
		})
	}
}

func TestHeldSessionsLeaveTheCircuitBreakerToOthers(t *testing.T) {
	t.Parallel()

	m, app := newCollectorMesh(t, catalog.ProtocolTCP)
	m.editCluster(func(c *proxy.Cluster) { c.Limits.Connections = 2 })
	end := obstacles["full backlog"](t, m)

	sendAndClose(t, m.upstream, heldMessages)
	m.awaitHeld(t, heldMessages)

	end()
	app.await(t, heldMessages)
}

func TestWaitingAtAFullBacklogIsNoFailure(t *testing.T) {
	t.Parallel()

	m := newLinkMesh(t, dataplane.Limits{HandshakeTimeout: time.Minute}, fullListener(t).Addr().String())

	client := dial(t, m.upstream)
	check.Eventually(t, "the destination reports a full backlog", func() bool { return dataplane.IdleLinks(m.b.plane) > 0 })

	m.moveApp(serveTCP(t, echo))
	same(t, "the echo", exchange(t, client, "hello"), "hello")
	same(t, "refusals", m.a.metric("mesh_connections_refused_total")+m.b.metric("mesh_connections_refused_total"), 0)
}
