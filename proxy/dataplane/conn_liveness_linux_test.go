package dataplane_test

import (
	"io"
	"net"
	"net/http"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"

	"golang.org/x/sys/unix"

	"github.com/meshd/meshd/ca"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/proxy/dataplane"
	"github.com/meshd/meshd/tests/testutil/check"
)

// dropLinkPackets makes the host's current links ignore every packet until restore is called. New links work.
func (h *host) dropLinkPackets() (restore func()) {
	sockets := dataplane.LinkSockets(h.plane)

	// The links can still send, and a retransmission would show the other side that they are alive.
	for _, socket := range sockets {
		check.Eventually(h.t, "the link's data is acknowledged", func() bool {
			queued := 0
			_ = check.Must(socket.SyscallConn()).Control(func(fd uintptr) { queued, _ = unix.IoctlGetInt(int(fd), unix.SIOCOUTQ) })

			return queued == 0
		})
	}

	setMinTTL(h.t, sockets, 255)

	return func() { setMinTTL(h.t, sockets, 0) }
}

// setMinTTL makes the sockets drop packets with a lower TTL.
func setMinTTL(tb testing.TB, sockets []syscall.Conn, ttl int) {
	tb.Helper()

	for _, socket := range sockets {
		_ = check.Must(socket.SyscallConn()).Control(func(fd uintptr) { // it fails for a closed link
			check.NoError(tb, unix.SetsockoptInt(int(fd), unix.IPPROTO_IP, unix.IP_MINTTL, ttl))
		})
	}
}

func (h *host) awaitSilentLink() {
	h.t.Helper()
	check.Eventually(h.t, "a link is silent", func() bool { return dataplane.HasSilentLink(h.plane) })
}

func TestSessionInAnOutage(t *testing.T) {
	t.Parallel()

	for name, test := range map[string]struct {
		change func(m *mesh)
		lost   float64
	}{
		"healthy node": {func(*mesh) {}, 0},
		"draining instance": {func(m *mesh) {
			m.a.plan.Clusters[0].Endpoints = nil
			m.a.plan.Clusters[0].StandbyNodes = []string{"vm-b"}
		}, 0},
		"removed upstream": {(*mesh).removeUpstreams, 0},
		"node recreated at another address": {func(m *mesh) {
			m.a.plan.Clusters[0].Endpoints[0].Address = "127.0.0.2:1"
		}, 1},
		"stale node, in an old process": {func(m *mesh) {
			m.a.plane.StopAccepting()
			m.a.plan.Clusters[0].Endpoints[0].Tier = 1
		}, 1},
		"stale node":   {func(m *mesh) { m.a.plan.Clusters[0].Endpoints[0].Tier = 1 }, 1},
		"removed node": {func(m *mesh) { m.a.plan.Clusters[0].Endpoints = nil }, 1},
		"configured":   {func(m *mesh) { m.a.plan.Limits.UnreachableTimeout = catalog.Duration(5 * time.Minute) }, 1},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()

			m := newMesh(t, options{protocol: catalog.ProtocolTCP, apps: []string{serveTCP(t, echo)}, intention: allow(), limits: slowMachine})
			dataplane.FailHostProbes(m.a.plane)
			m.a.apply() // publishes that change to the goroutines that serve connections
			c := dial(t, m.upstream)
			exchange(t, c, "before")

			test.change(m)
			m.a.apply()
			m.a.later(10 * time.Minute)
			exchange(t, c, "the change alone ends nothing")

			restore := m.b.dropLinkPackets()
			check.Must(io.WriteString(c, "x"))
			m.a.awaitSilentLink()

			sweeps := 0 // the result of a host probe takes effect in a later sweep
			check.Eventually(t, "the expected sessions are lost", func() bool {
				m.a.later(10 * time.Minute)
				sweeps++

				return sweeps > 3 && m.a.metric("mesh_connections_cut_total", "reason", "lost") == test.lost
			})

			restore()
			_, err := c.Read(make([]byte, 1))
			same(t, "the session has survived", err == nil, test.lost == 0)
		})
	}
}

func (m *mesh) removeUpstreams() {
	m.a.plan.Listeners = nil
	m.a.plan.Clusters = nil
}

func TestDeadHostIsRememberedWithoutItsUpstream(t *testing.T) {
	t.Parallel()

	apps := []string{serveTCP(t, echo)}
	m := newMesh(t, options{protocol: catalog.ProtocolTCP, apps: apps, intention: allow(), limits: slowMachine})
	dataplane.FailHostProbes(m.a.plane)
	m.a.apply()
	c := dial(t, m.upstream)
	exchange(t, c, "before")

	m.a.plan.Clusters[0].Endpoints = nil
	m.a.apply()
	m.b.dropLinkPackets()
	check.Must(io.WriteString(c, "x"))
	m.a.awaitSilentLink()
	m.a.later(time.Second)

	m.removeUpstreams()
	m.a.apply()
	check.Eventually(t, "the session is lost", func() bool {
		m.a.later(10 * time.Minute)

		return m.a.metric("mesh_connections_cut_total", "reason", "lost") == 1
	})
}

func TestDestinationGivesUpOnlyOnAStaleCaller(t *testing.T) {
	t.Parallel()

	m := newMesh(t, options{protocol: catalog.ProtocolTCP, apps: []string{serveTCP(t, echo)}, intention: allow(), limits: slowMachine})
	c := dial(t, m.upstream)
	exchange(t, c, "before")

	m.a.dropLinkPackets()
	check.Must(io.WriteString(c, "the echo is never acknowledged"))
	m.b.awaitSilentLink()
	m.b.later(10 * time.Minute)
	same(t, "sessions cut", m.b.metric("mesh_connections_cut_total"), 0)

	m.b.plan.StaleCallers = []ca.Hash{ca.KeyOf(m.a.keys[0].Chain()[0])}
	m.b.apply()
	m.b.later(10 * time.Minute)
	same(t, "sessions lost", m.b.metric("mesh_connections_cut_total", "reason", "lost"), 1)
}

func (m *mesh) postOK(t *testing.T, client *http.Client, path string) {
	t.Helper()

	res, err := client.Post("http://"+m.upstream+path, "text/plain", strings.NewReader("x"))
	if err != nil {
		t.Errorf("POST %s: %v", path, err)
		return
	}

	_ = res.Body.Close()
	same(t, "status of "+path, res.StatusCode, http.StatusOK)
}

// checkSilentLinksAreAvoided silences the existing links. The request that discovers this waits, and the next one uses a new link.
func (m *mesh) checkSilentLinksAreAvoided(t *testing.T, client *http.Client, beforeRequest func()) {
	t.Helper()

	var waiting sync.WaitGroup
	defer waiting.Wait()

	restore := m.b.dropLinkPackets()
	defer restore()

	beforeRequest()
	waiting.Go(func() { m.postOK(t, client, "/waits") })
	m.a.awaitSilentLink()

	beforeRequest()
	m.postOK(t, client, "/avoids")
}

func TestSilentLinksGetNoNewRequests(t *testing.T) {
	t.Parallel()

	for _, protocol := range []catalog.Protocol{catalog.ProtocolHTTP, catalog.ProtocolHTTP2} {
		t.Run(string(protocol), func(t *testing.T) {
			t.Parallel()

			const concurrent = 3

			var arrived, finished sync.WaitGroup
			arrived.Add(concurrent)

			serve := serveHTTP
			if protocol == catalog.ProtocolHTTP2 {
				serve = serveHTTP2
			}

			app := serve(t, func(_ http.ResponseWriter, r *http.Request) {
				_, _ = io.Copy(io.Discard, r.Body)
				if r.URL.Path == "/fill" {
					arrived.Done()
					arrived.Wait()
				}
			})
			m := newMesh(t, options{protocol: protocol, apps: []string{app}, intention: allow(), limits: slowMachine})
			client := clientOf(t, false)

			for range concurrent {
				finished.Go(func() { m.postOK(t, client, "/fill") })
			}

			finished.Wait()
			m.checkSilentLinksAreAvoided(t, client, func() {})
		})
	}

	t.Run("shared", func(t *testing.T) {
		t.Parallel()

		m := newSharedMesh(t)
		m.stream(t) // keeps one channel busy, so that the link opens a second
		check.Eventually(t, "the link has two channels", func() bool {
			dataplane.Share(m.a.plane)
			m.postOK(t, m.client, "/fill")
			open, _ := dataplane.Channels(m.b.plane)

			return open >= 2
		})

		m.finish()
		m.checkSilentLinksAreAvoided(t, m.client, func() { dataplane.Share(m.a.plane) })
	})
}

func TestMinimumRTOIsNegotiated(t *testing.T) {
	const optionMinRTO, optionMaxAckDelay = 45, 46

	// What a new socket accepts shows what this kernel supports.
	fd := check.Must(unix.Socket(unix.AF_INET, unix.SOCK_STREAM|unix.SOCK_CLOEXEC, 0))
	supported := unix.SetsockoptInt(fd, unix.IPPROTO_TCP, optionMaxAckDelay, 8000) == nil
	check.NoError(t, unix.Close(fd))

	app := serveTCP(t, echo)
	direct := newMesh(t, options{protocol: catalog.ProtocolTCP, apps: []string{app}, intention: allow(), limits: slowMachine})
	relayed := newLinkMesh(t, slowMachine, app).mesh

	for _, m := range []*mesh{direct, relayed} {
		exchange(t, dial(t, m.upstream), "hello")

		caller, _ := dataplane.LinkSockets(m.a.plane)[0].(net.Conn)
		destination, _ := dataplane.LinkSockets(m.b.plane)[0].(net.Conn)
		samePort := caller.LocalAddr().String() == destination.RemoteAddr().String() // through the relay, only by coincidence

		for _, h := range []*host{m.a, m.b} {
			check.NoError(t, check.Must(dataplane.LinkSockets(h.plane)[0].SyscallConn()).Control(func(fd uintptr) {
				micros, err := unix.GetsockoptInt(int(fd), unix.IPPROTO_TCP, optionMinRTO)
				same(t, "the minimum RTO is lowered", err == nil && micros < 30_000, supported && samePort)
			}))
		}
	}
}

func TestDatagramsMoveFromALostLink(t *testing.T) {
	t.Parallel()

	m, c := newUDPEcho(t)
	exchange(t, c, "before")

	m.b.dropLinkPackets()
	check.Must(io.WriteString(c, "written to the dead link"))
	m.a.awaitSilentLink()
	same(t, "the first reply", exchange(t, c, "withheld"), "withheld")
}

func TestMessageInTransitOutlastsAStaleNode(t *testing.T) {
	t.Parallel()

	var app collector

	m := newMesh(t, options{protocol: catalog.ProtocolTCP, apps: []string{serveTCP(t, app.serve)}, intention: allow(), limits: slowMachine})
	dataplane.FailHostProbes(m.a.plane)
	m.a.plan.Clusters[0].Endpoints[0].Tier = 1
	m.a.apply()

	client := dial(t, m.upstream)
	check.Eventually(t, "the session is open", func() bool { return m.a.metric("mesh_tcp_connections_total") == 1 })

	restore := m.b.dropLinkPackets()
	closeWith(t, client, "message")
	m.a.awaitSilentLink()

	for range 20 { // the result of a host probe takes effect in a later sweep
		m.a.later(time.Minute)
		time.Sleep(10 * time.Millisecond)
	}

	restore()
	app.await(t, 1)
	same(t, "cut sessions", m.a.metric("mesh_connections_cut_total"), 0)
}
