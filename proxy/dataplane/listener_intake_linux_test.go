package dataplane_test

import (
	"io"
	"math"
	"net"
	"slices"
	"strconv"
	"sync"
	"syscall"
	"testing"
	"time"

	"github.com/meshd/meshd/proxy/dataplane"
	"github.com/meshd/meshd/proxy/sock"
	"github.com/meshd/meshd/tests/testutil/check"
)

// collector is an application that counts one-way messages.
type collector struct {
	mu       sync.Mutex
	received map[string]int
}

func (c *collector) serve(conn *net.TCPConn) {
	text, _ := io.ReadAll(conn)

	c.mu.Lock()
	defer c.mu.Unlock()

	if c.received == nil {
		c.received = map[string]int{}
	}

	if len(text) > 0 {
		c.received[string(text)]++
	}
}

func (c *collector) await(t *testing.T, messages int) {
	t.Helper()

	check.Eventually(t, "all messages arrive", func() bool {
		c.mu.Lock()
		defer c.mu.Unlock()

		return len(c.received) >= messages
	})

	c.mu.Lock()
	defer c.mu.Unlock()

	same(t, "different messages", len(c.received), messages)

	for text, copies := range c.received {
		same(t, "copies of "+text, copies, 1)
	}
}

func sendAndClose(t *testing.T, address string, messages int) {
	t.Helper()

	for number := range messages {
		closeWith(t, dial(t, address), strconv.Itoa(number))
	}
}

// closeWith sends a message along with the FIN, even if a busy machine delays the close.
func closeWith(t *testing.T, conn net.Conn, message string) {
	t.Helper()

	sock.Control(conn, func(fd uintptr) { check.NoError(t, syscall.Sendto(int(fd), []byte(message), syscall.MSG_MORE, nil)) })
	check.NoError(t, conn.Close())
}

// newPausedMesh returns a mesh whose links are acknowledged but get no response, until silenced is reset.
func newPausedMesh(t *testing.T, apps ...string) *linkMesh {
	t.Helper()

	m := newLinkMesh(t, dataplane.Limits{HandshakeTimeout: time.Second}, apps...)
	m.silenced.Store(math.MaxInt32)

	return m
}

// awaitStall waits for two more rounds of attempts, by when an unreachable instance would have failed most sessions.
func (m *linkMesh) awaitStall(t *testing.T) {
	t.Helper()

	check.Eventually(t, "the handshakes time out", func() bool { return dataplane.AnySilent(m.a.plane) })
	m.awaitAttempts(t)
}

func (m *linkMesh) awaitAttempts(t *testing.T) {
	t.Helper()

	for range 2 {
		before := m.links.Load()
		check.Eventually(t, "the sessions try again", func() bool { return m.links.Load() > before })
	}
}

func TestOneWayMessagesOutlastAPausedProxy(t *testing.T) {
	t.Parallel()

	for name, test := range map[string]struct {
		instances int
		traffic   string
	}{
		"one instance":            {instances: 1},
		"two instances":           {instances: 2},
		"a short connect timeout": {instances: 1, traffic: `"timeouts": {"connect": "1s"}`},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()

			var app collector
			var apps []string

			for range test.instances {
				apps = append(apps, serveTCP(t, app.serve))
			}

			m := newPausedMesh(t, apps...)
			m.route(test.traffic)

			sendAndClose(t, m.upstream, 20)
			m.awaitStall(t)
			same(t, "waiting sessions", m.a.plane.Left(), 20)

			m.silenced.Store(0)
			app.await(t, 20)
		})
	}
}

func TestFullQueuePushesBack(t *testing.T) {
	t.Parallel()

	// Without pushback, these would exceed the caller's share of the descriptors.
	const descriptors, messages = 500, 250

	var app collector

	m := newPausedMesh(t, serveTCP(t, app.serve))
	dataplane.SetDescriptors(m.a.plane, descriptors)

	sendAndClose(t, m.upstream, messages)
	m.awaitStall(t)

	if accepted := m.a.plane.Left(); accepted >= messages {
		t.Errorf("the proxy accepted all %d connections", accepted)
	}

	m.silenced.Store(0)
	app.await(t, messages)
	same(t, "refusals", m.a.metric("mesh_connections_refused_total"), 0)
}

func TestPlanChangesWhileSessionsWaitForAPausedProxy(t *testing.T) {
	t.Parallel()

	t.Run("replacement", func(t *testing.T) {
		t.Parallel()

		var app collector

		m := newPausedMesh(t, serveTCP(t, app.serve))
		sendAndClose(t, m.upstream, 20)
		m.awaitStall(t)

		m.addReplacement(false)
		app.await(t, 20)
	})

	t.Run("upstream removed", func(t *testing.T) {
		t.Parallel()

		var app collector

		m := newPausedMesh(t, serveTCP(t, app.serve))
		sendAndClose(t, m.upstream, 20)
		m.awaitStall(t)

		m.a.plan.Listeners = nil
		m.a.apply()
		m.awaitAttempts(t)

		m.silenced.Store(0)
		app.await(t, 20)
	})

	t.Run("deny", func(t *testing.T) {
		t.Parallel()

		m := newPausedMesh(t, nobody(t))
		sendAndClose(t, m.upstream, 20)
		m.awaitStall(t)

		m.a.plan.Clusters = slices.Clone(m.a.plan.Clusters)
		m.a.plan.Clusters[0].Denied, m.a.plan.Clusters[0].Endpoints = "no intention", nil
		m.a.apply()
		check.Eventually(t, "the sessions end", func() bool { return m.a.plane.Left() == 0 })
	})
}
