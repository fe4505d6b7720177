package dataplane_test

import (
	"bytes"
	"crypto/tls"
	"errors"
	"io"
	"math/rand/v2"
	"net"
	"slices"
	"sync"
	"syscall"
	"testing"
	"time"

	"golang.org/x/sys/unix"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/proxy/dataplane"
	"github.com/meshd/meshd/proxy/internal/delta"
	"github.com/meshd/meshd/proxy/sock"
	"github.com/meshd/meshd/tests/testutil/check"
)

// The ways in which a session with a movingApp ends. The client sends one as its first byte.
const (
	clientEndsFirst byte = iota
	serverEndsFirst
	clientResets
	serverResets
	endings
)

type halfCloser interface {
	net.Conn
	CloseWrite() error
}

// movingApp is the application of TestMovesRaceWithTraffic.
type movingApp struct {
	t       *testing.T
	payload []byte
	uploads sync.WaitGroup // whose outcome only the application can check
}

func (a *movingApp) serve(c *net.TCPConn) {
	_, _ = io.WriteString(c, "+")

	var ending [1]byte
	if _, err := io.ReadFull(c, ending[:]); err != nil {
		return
	}

	switch ending[0] {
	case clientEndsFirst:
		_, _ = io.Copy(c, c)
		a.send(c)
	case serverEndsFirst:
		defer a.uploads.Done()

		_ = c.CloseWrite()
		if got, err := io.ReadAll(c); err != nil || !bytes.Equal(got, a.payload) {
			a.t.Errorf("the upload after a half-close has %d bytes, and ended with %v", len(got), err)
		}
	case clientResets:
		defer a.uploads.Done()

		_, _ = io.WriteString(c, "+")
		a.wantReset(c)
	case serverResets:
		a.send(c)
		_ = c.SetLinger(0)
	}
}

// send writes the payload in pieces, so that moves find the pumps both busy and waiting.
func (a *movingApp) send(c net.Conn) {
	for rest := a.payload; len(rest) > 0; {
		n := min(len(rest), 1+rand.N(1<<rand.N(18)))
		_, _ = c.Write(rest[:n]) // the reader notices a loss
		rest = rest[n:]
	}
}

func (a *movingApp) wantReset(c net.Conn) {
	if got, err := io.ReadAll(c); !errors.Is(err, syscall.ECONNRESET) || !bytes.HasPrefix(a.payload, got) {
		a.t.Errorf("a reset session delivered %d bytes, and ended with %v", len(got), err)
	}
}

func (a *movingApp) call(c halfCloser, ending byte) {
	defer func() { _ = c.Close() }()

	if _, err := io.ReadFull(c, make([]byte, 1)); err != nil {
		a.t.Errorf("read the greeting: %v", err)
		return
	}

	if ending == serverEndsFirst || ending == clientResets {
		a.uploads.Add(1)
	}

	_, _ = c.Write([]byte{ending})

	switch ending {
	case clientEndsFirst:
		var sending sync.WaitGroup
		defer sending.Wait()

		sending.Go(func() {
			a.send(c)
			_ = c.CloseWrite()
		})

		if got, err := io.ReadAll(c); err != nil || !bytes.Equal(got, slices.Concat(a.payload, a.payload)) {
			a.t.Errorf("the response has %d bytes, and ended with %v", len(got), err)
		}
	case serverEndsFirst:
		if got, err := io.ReadAll(c); err != nil || len(got) > 0 {
			a.t.Errorf("got %d bytes and %v, want a half-close", len(got), err)
		}

		a.send(c)
	case clientResets:
		_, _ = c.Read(make([]byte, 1))
		a.send(c)
		sock.Reset(c)
	case serverResets:
		a.wantReset(c)
	}
}

// keepMoving moves all sessions again and again, until stop is called.
func (m *mesh) keepMoving() (stop func()) {
	var moving sync.WaitGroup

	stopped := make(chan struct{})
	moving.Go(func() {
		for {
			select {
			case <-stopped:
				return
			case <-time.After(rand.N(200 * time.Microsecond)):
				dataplane.MoveSessions(m.a.plane)
				dataplane.MoveSessions(m.b.plane)
			}
		}
	})

	return func() {
		close(stopped)
		moving.Wait()
	}
}

func TestMovesRaceWithTraffic(t *testing.T) {
	const clients, rounds = 4, 24

	for _, kind := range []string{"dedicated", "kept", "multiplexed", "detected"} {
		t.Run(kind, func(t *testing.T) {
			app := &movingApp{t: t, payload: make([]byte, 200<<10)}
			check.Must(rand.NewChaCha8([32]byte{}).Read(app.payload))

			setup := options{protocol: catalog.ProtocolTCP, apps: []string{serveTCP(t, app.serve)}, intention: allow(), limits: slowMachine}
			if kind == "detected" {
				setup.protocol = catalog.ProtocolAuto
			}

			m := newMesh(t, setup)
			connect := func() halfCloser { return dial(t, m.upstream) }

			switch kind {
			case "multiplexed":
				m.multiplexSessions()
			case "dedicated": // crypto/tls stands in for Envoy
				connect = func() halfCloser { return tls.Client(dial(t, m.port), m.callerConfig("mesh-tcp")) }
			}

			defer m.keepMoving()()

			var calls sync.WaitGroup
			for range clients {
				calls.Go(func() {
					for round := range byte(rounds) {
						app.call(connect(), round%endings)
					}
				})
			}

			calls.Wait()
			app.uploads.Wait()
			m.wantCleanedUp(t)

			for range clients {
				c := connect()
				check.Must(c.Read(make([]byte, 1)))
				check.Must(c.Write([]byte{clientEndsFirst}))
				check.Must(c.Write(app.payload[:1000]))
				calls.Go(func() { app.wantReset(c) })
			}

			check.Eventually(t, "the sessions have moved", func() bool { return dataplane.MovedSessions(m.b.plane) == clients })
			m.intend(deny())
			same(t, "sessions denied", m.b.apply().Closed, clients)
			calls.Wait()
			m.wantCleanedUp(t)
		})
	}
}

// wantCleanedUp checks counters that would be negative after a repeated cleanup, and positive after a missed one.
func (m *mesh) wantCleanedUp(t *testing.T) {
	t.Helper()

	for _, h := range []*host{m.a, m.b} {
		check.Eventually(t, "every session has been cleaned up once", func() bool {
			onlyLinksLeft := h.plane.Left() == dataplane.MultiplexedLinks(h.plane)
			return onlyLinksLeft && dataplane.Connections(h.plane) == 0 && h.metric("mesh_tcp_connections_open") == 0
		})
	}
}

func TestKeptLinkIsReusedAfterAMove(t *testing.T) {
	m := newLinkMesh(t, slowMachine, serveTCP(t, echo))

	for range 2 {
		c := dial(t, m.upstream)
		exchange(t, c, "before")

		for _, h := range []*host{m.a, m.b} {
			h.later(time.Minute)
			h.awaitMoved()
		}

		same(t, "echo", check.Must(sendAll(c, "after")), "after")
		m.wantIdle(t, 1)
	}

	same(t, "links", m.links.Load(), 1)
}

// keepAliveIdle returns when the kernel probes the application's side of the host's only session.
func (h *host) keepAliveIdle() (idle time.Duration) {
	sock.Control(dataplane.ApplicationSocket(h.plane), func(fd uintptr) {
		idle = time.Duration(check.Must(unix.GetsockoptInt(int(fd), unix.IPPROTO_TCP, unix.TCP_KEEPIDLE))) * time.Second
	})

	return idle
}

// wantWoken checks that an event wakes the only session and its link, without the help of a sweep.
func (m *mesh) wantWoken(t *testing.T, event func()) {
	t.Helper()

	defer dataplane.PauseSweeps(m.a.plane)()
	defer dataplane.PauseSweeps(m.b.plane)()

	at := time.Now()
	event()
	check.Eventually(t, "nothing is dormant", func() bool {
		return dataplane.Dormant(m.a.plane, at)+dataplane.DormantLinks(m.a.plane, at)+dataplane.Dormant(m.b.plane, at) == 0
	})
}

// These cases wait for real sweeps, because a sweep at a later time would find every connection due.
func TestDormantSessionWakesUp(t *testing.T) {
	t.Parallel()

	// Anything that is still dormant this far ahead is on the slow schedule.
	soon := func() time.Time { return time.Now().Add(25 * time.Second) }

	for name, wake := range map[string]func(*testing.T, *mesh, *net.TCPConn){
		"a half-close": func(t *testing.T, m *mesh, c *net.TCPConn) {
			t.Helper()
			m.wantWoken(t, func() { check.NoError(t, c.CloseWrite()) })

			for _, h := range []*host{m.a, m.b} {
				check.Eventually(t, "probes are frequent again", func() bool { return h.keepAliveIdle() == 10*time.Second })
			}
		},
		"data": func(t *testing.T, m *mesh, c *net.TCPConn) {
			t.Helper()
			m.wantWoken(t, func() { exchange(t, c, "again") })
		},
		"a write to a vanished destination": func(t *testing.T, m *mesh, c *net.TCPConn) {
			t.Helper()
			m.b.dropLinkPackets()
			check.Must(io.WriteString(c, "x"))
			m.a.awaitSilentLink()
		},
		"a write to a vanished caller": func(t *testing.T, m *mesh, c *net.TCPConn) {
			t.Helper()
			m.a.dropLinkPackets()
			check.Must(io.WriteString(c, "the echo is never acknowledged"))
			m.b.awaitSilentLink()
		},
		"a stale node, without a review": func(t *testing.T, m *mesh, _ *net.TCPConn) {
			t.Helper()

			plan := m.a.plan
			plan.Clusters = slices.Clone(plan.Clusters)
			plan.Clusters[0].Endpoints = slices.Clone(plan.Clusters[0].Endpoints)
			plan.Clusters[0].Endpoints[0].Tier = 1

			updater := dataplane.Updater{Plane: m.a.plane, BeforeSlowWork: func() { t.Error("the plan was recompiled") }}
			change := delta.Change{Scope: delta.EndpointsOnly, Clusters: plan.Clusters}
			check.Must(updater.Apply(t.Context(), plan, change, m.a.keys, m.a.sockets))

			m.a.later(0)
			same(t, "links that are polled slowly", dataplane.DormantLinks(m.a.plane, soon()), 0)
		},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()

			app := serveTCP(t, func(c *net.TCPConn) {
				_, _ = io.Copy(c, c)
				<-t.Context().Done()
			})
			m := newMesh(t, options{protocol: catalog.ProtocolTCP, apps: []string{app}, intention: allow(), limits: slowMachine})
			c := dial(t, m.upstream)
			exchange(t, c, "once")

			time.Sleep(10 * time.Second) // no session is dormant sooner
			check.NoError(t, c.SetDeadline(time.Time{}))

			for _, h := range []*host{m.a, m.b} {
				check.Eventually(t, "the session is dormant", func() bool { return dataplane.Dormant(h.plane, soon()) == 1 })
				same(t, "probes are rare", h.keepAliveIdle() >= time.Minute, true)
			}

			check.Eventually(t, "the link is dormant", func() bool { return dataplane.DormantLinks(m.a.plane, soon()) == 1 })
			wake(t, m, c)
		})
	}
}
