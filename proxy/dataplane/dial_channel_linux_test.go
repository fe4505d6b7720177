package dataplane_test

import (
	"crypto/tls"
	"errors"
	"io"
	"net"
	"net/http"
	"path/filepath"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"github.com/meshd/meshd/ca"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/proxy/dataplane"
	"github.com/meshd/meshd/proxy/flow"
	"github.com/meshd/meshd/tests/testutil/check"
	"github.com/meshd/meshd/tests/testutil/ports"
)

// newChannelMesh returns a mesh whose sessions all use channels.
func newChannelMesh(t *testing.T, apps ...string) *linkMesh {
	t.Helper()

	m := newLinkMesh(t, slowMachine, apps...)
	m.multiplexSessions()

	return m
}

func (m *mesh) multiplexSessions() {
	dataplane.AssumeShortPaths(m.a.plane)

	m.a.plan.Clusters[0].MultiplexSessions = true
	for i := range m.b.plan.Inbounds {
		m.b.plan.Inbounds[i].MultiplexSessions = true
	}

	m.b.apply()
	m.a.apply()
}

// fill opens n sessions to an echo server, one after another.
func (m *mesh) fill(t *testing.T, n int) []*net.TCPConn {
	t.Helper()

	pool := make([]*net.TCPConn, n)
	for i := range pool {
		pool[i] = dial(t, m.upstream)
		exchange(t, pool[i], "x")
	}

	return pool
}

func (m *mesh) wantChannels(t *testing.T, want int) {
	t.Helper()

	check.Eventually(t, "the destination has the expected channels", func() bool {
		open, _ := dataplane.Channels(m.b.plane)
		return open == want
	})
}

func wantAlive(t *testing.T, pool []*net.TCPConn) {
	t.Helper()

	for _, c := range pool {
		same(t, "echo", exchange(t, c, "alive"), "alive")
	}
}

func TestSessionsGetDedicatedLinksByDefault(t *testing.T) {
	// A caller with an outdated plan offers a multiplexed link, although the destination has no opt-in.
	for _, callerOffers := range []bool{false, true} {
		m := newLinkMesh(t, slowMachine, serveTCP(t, echo))
		dataplane.AssumeShortPaths(m.a.plane)
		m.a.plan.Clusters[0].MultiplexSessions = callerOffers
		m.a.apply()

		m.fill(t, 12)
		same(t, "links", m.links.Load(), 12)
		same(t, "multiplexed links", dataplane.MultiplexedLinks(m.b.plane), 0)
	}
}

func TestPoolSharesHandshakesButNoDecisions(t *testing.T) {
	m := newChannelMesh(t, serveTCP(t, echo))

	m.fill(t, 20)
	same(t, "links for 20 sessions", m.links.Load(), 1)

	m.wantChannels(t, 20)
	same(t, "decisions", m.b.metric("mesh_intention_decisions_total", "decision", "allow"), 20)
}

func TestNextSessionsGetDedicatedLinks(t *testing.T) {
	for name, change := range map[string]func(*linkMesh){
		"off at the caller":      func(m *linkMesh) { m.a.plan.Clusters[0].MultiplexSessions = false; m.a.apply() },
		"off at the destination": func(m *linkMesh) { m.b.plan.Inbounds[0].NoMultiplex = true; m.b.apply() },
		"no longer opted in":     func(m *linkMesh) { m.b.plan.Inbounds[0].MultiplexSessions = false; m.b.apply() },
		"a crowded destination":  func(m *linkMesh) { m.b.plan.Limits.Connections = 12; m.b.apply() },
	} {
		t.Run(name, func(t *testing.T) {
			m := newChannelMesh(t, serveTCP(t, echo))
			pool := m.fill(t, 5)

			change(m)
			m.fill(t, 6)

			m.wantChannels(t, 5)
			wantAlive(t, pool)
		})
	}
}

func TestBulkPausesMultiplexing(t *testing.T) {
	m := newChannelMesh(t, serveTCP(t, echo))
	bulk := dial(t, m.upstream)

	check.Eventually(t, "a new session gets a dedicated link", func() bool {
		for range 16 {
			exchange(t, bulk, strings.Repeat("x", 32<<10))
		}

		m.session(t, "next")

		return dataplane.IdleLinks(m.a.plane) > 0
	})
}

func TestChannelBehavesLikeAConnection(t *testing.T) {
	m := newChannelMesh(t, serveTCP(t, func(c *net.TCPConn) {
		_, _ = io.WriteString(c, "hello ")
		request, _ := io.ReadAll(c)
		_, _ = c.Write(request)

		if string(request) == "reset" {
			_ = c.SetLinger(0)
		}
	}))

	var pool []*net.TCPConn
	for range 10 {
		c := dial(t, m.upstream)
		check.Must(io.ReadFull(c, make([]byte, len("hello "))))
		pool = append(pool, c)
	}

	m.wantChannels(t, 10)

	for i, c := range pool {
		request, want := "reset", error(syscall.ECONNRESET)
		if i >= 5 { // each shares its link with one that was reset
			request, want = "end", nil
		}

		if got, err := sendAll(c, request); got != request || !errors.Is(err, want) {
			t.Errorf("got %q, %v, want %q, %v", got, err, request, want)
		}
	}

	check.Eventually(t, "the sessions have ended", func() bool { return m.a.plane.Left() == 0 })
}

func TestDeadMultiplexedLinkLosesNothing(t *testing.T) {
	t.Parallel()

	for name, kill := range map[string]func(*linkMesh){
		"closed": func(m *linkMesh) { m.severed.Store(m.links.Load()) },
		"silent": func(m *linkMesh) { m.silenced.Store(m.links.Load()) },
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()

			m := newLinkMesh(t, dataplane.Limits{}, serveTCP(t, echo))
			m.multiplexSessions()
			m.fill(t, 8)
			same(t, "has multiplexed links", dataplane.MultiplexedLinks(m.b.plane) > 0, true)
			kill(m)

			m.session(t, "none of this is lost")
			same(t, "refused", m.a.metric("mesh_connections_refused_total"), 0)
		})
	}
}

func TestReceiptOnAChannelAllowsFailover(t *testing.T) {
	m := newChannelMesh(t, ports.Address(t), serveTCP(t, echo))
	m.fill(t, 20)
	m.wantChannels(t, 20)
}

func TestBothProxiesReportACutChannel(t *testing.T) {
	for reason, cut := range map[dataplane.Reason]func(*linkMesh){
		dataplane.ReasonPolicyChanged: func(m *linkMesh) { m.intend(deny()) },
		dataplane.ReasonRevoked:       func(m *linkMesh) { m.b.plan.Bundle = m.b.plan.Bundle.Revoke(ca.KeyOf(m.a.keys[0].Chain()[0])) },
	} {
		t.Run(string(reason), func(t *testing.T) {
			m := newChannelMesh(t, serveTCP(t, echo))
			for _, h := range []*host{m.a, m.b} {
				h.plan.AccessLog = filepath.Join(t.TempDir(), "access.log")
				h.apply()
			}

			c := m.fill(t, 1)[0]
			m.wantChannels(t, 1)

			cut(m)
			m.b.apply()

			if _, err := io.ReadAll(c); !errors.Is(err, syscall.ECONNRESET) {
				t.Errorf("got %v, want a reset", err)
			}

			m.a.wantCut(flow.Cut{Reason: string(reason), By: flow.Destination, ReportedBy: flow.Caller})
			m.b.wantCut(flow.Cut{Reason: string(reason), By: flow.Destination, ReportedBy: flow.Destination})
			wantRefused(t, m.upstream)
		})
	}
}

func TestChannelsOutliveRenewalAndDrain(t *testing.T) {
	m := newChannelMesh(t, serveTCP(t, echo))
	m.issue(m.ca, firstLife)

	pool := m.fill(t, 6)
	m.wantChannels(t, 6)

	m.renew(m.ca)
	m.a.later(pastFirst)
	m.b.later(pastFirst)
	m.b.plane.StopAccepting()

	for _, c := range pool {
		same(t, "echo", check.Must(sendAll(c, "last")), "last")
	}

	same(t, "cut", m.b.plane.Drain(soon(t, check.Timeout), soon(t, 0)).Cut, 0)
	same(t, "links", dataplane.MultiplexedLinks(m.b.plane), 0)
}

func TestEnvoyCostsOneHandshakePerSession(t *testing.T) {
	m := newChannelMesh(t, serveTCP(t, echo))

	var handshakes atomic.Int32

	config := &tls.Config{NextProtos: []string{"mesh-tcp"}, Certificates: []tls.Certificate{*m.b.keys[0].TLS()}}
	m.through(t, func(near *net.TCPConn) {
		handshakes.Add(1)
		c := tls.Server(near, config)
		_, _ = io.Copy(c, c)
	})

	burst := make([]*net.TCPConn, 16)
	for i := range burst {
		burst[i] = dial(t, m.upstream)
	}

	wantAlive(t, burst)
	same(t, "handshakes", handshakes.Load(), 16)
}

func TestConcurrentRequestsShareHandshakes(t *testing.T) {
	const requests = 20

	arrived, proceed := make(chan struct{}, requests), make(chan struct{}, requests)
	app := serveHTTP(t, func(http.ResponseWriter, *http.Request) {
		arrived <- struct{}{}
		<-proceed
	})

	m := newMesh(t, options{protocol: catalog.ProtocolHTTP, apps: []string{app}, intention: allow(), limits: slowMachine})
	dataplane.AssumeShortPaths(m.a.plane)

	client := clientOf(t, false)

	var clients sync.WaitGroup
	defer clients.Wait()
	defer close(proceed)

	start := time.Now()

	for range requests {
		clients.Go(func() {
			res, err := client.Get("http://" + m.upstream)
			if err != nil {
				t.Error(err)
				return
			}

			same(t, "status", res.StatusCode, http.StatusOK)
			_ = res.Body.Close()
		})

		select {
		case <-arrived:
		case <-time.After(check.Timeout):
			t.Fatal("the request didn't reach the application")
		}
	}

	// The first 8 get a link each. The others share those, unless the machine is so slow that the links look stalled.
	if time.Since(start) < time.Second {
		m.wantChannels(t, requests-3)
	}

	channels, _ := dataplane.Channels(m.b.plane)
	same(t, "has channels", channels >= 5, true)
	same(t, "links", dataplane.MultiplexedLinks(m.b.plane), 5)
}
