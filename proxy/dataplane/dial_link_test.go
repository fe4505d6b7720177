package dataplane_test

import (
	"bytes"
	"crypto/rand"
	"fmt"
	"io"
	"net"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/meshd/meshd/ca"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/proxy/dataplane"
	"github.com/meshd/meshd/tests/testutil/check"
	"github.com/meshd/meshd/tests/testutil/ports"
)

// linkMesh is a mesh for TCP whose links pass through a relay, which counts them and can break them.
type linkMesh struct {
	*mesh
	links    atomic.Int32 // how many were opened
	silenced atomic.Int32 // up to this many, links swallow what the caller sends
	severed  atomic.Int32 // up to this many, links close when the caller sends anything
}

func newLinkMesh(t *testing.T, limits dataplane.Limits, apps ...string) *linkMesh {
	t.Helper()
	m := &linkMesh{mesh: newMesh(t, options{protocol: catalog.ProtocolTCP, apps: apps, intention: allow(), limits: limits})}
	relay := serveTCP(t, m.relay)
	for i := range apps {
		m.a.plan.Clusters[0].Endpoints[i].Address = relay
	}
	m.a.apply()
	return m
}

func (m *linkMesh) relay(near *net.TCPConn) {
	n := m.links.Add(1)
	far, err := net.Dial("tcp", m.port)
	if err != nil {
		return
	}
	defer func() { _ = far.Close() }()
	go func() {
		_, _ = io.Copy(near, far)
		_ = near.Close()
	}()

	for buf := make([]byte, 32<<10); ; {
		size, err := near.Read(buf)
		if err != nil || n <= m.severed.Load() {
			return
		}
		if n > m.silenced.Load() {
			_, _ = far.Write(buf[:size])
		}
	}
}

// session runs a whole session to an echo server.
func (m *linkMesh) session(t *testing.T, text string) {
	t.Helper()
	if got, err := sendAll(dial(t, m.upstream), text); got != text || err != nil {
		t.Fatalf("got %q, %v, want %q", got, err, text)
	}
}

func (m *linkMesh) wantIdle(t *testing.T, n int) {
	t.Helper()
	check.Eventually(t, fmt.Sprint("both sides have ", n, " idle links"), func() bool {
		return dataplane.IdleLinks(m.a.plane) == n && dataplane.IdleLinks(m.b.plane) == n
	})
}

// warm leaves one idle link.
func (m *linkMesh) warm(t *testing.T) {
	t.Helper()
	m.session(t, "warm")
	m.wantIdle(t, 1)
}

// slowMachine keeps a busy machine from making a live link look dead.
var slowMachine = dataplane.Limits{ConnectTimeout: time.Minute, HandshakeTimeout: time.Minute}

func TestEachSessionOnAKeptLinkIsDecidedAndRecorded(t *testing.T) {
	m := newLinkMesh(t, slowMachine, serveTCP(t, echo))
	m.b.plan.AccessLog = filepath.Join(t.TempDir(), "access.log")
	m.b.apply()
	for range 5 {
		m.warm(t)
	}
	same(t, "links", m.links.Load(), 1)
	same(t, "decisions", m.b.metric("mesh_intention_decisions_total", "decision", "allow"), 5)
	for _, h := range []*host{m.a, m.b} {
		same(t, "sessions", h.metric("mesh_tcp_connections_total"), 5)
		check.Eventually(t, "the idle link isn't an open connection", func() bool { return h.metric("mesh_connections_open") == 0 && h.plane.Left() == 0 })
	}
	check.Eventually(t, "each session is logged", func() bool {
		log, _ := os.ReadFile(m.b.plan.AccessLog)
		return bytes.Count(log, []byte("\n")) == 5
	})
	m.intend(deny())
	m.b.apply()
	wantRefused(t, m.upstream)
	same(t, "links after the deny", m.links.Load(), 1)
	same(t, "denials", m.b.metric("mesh_connections_refused_total", "reason", "denied"), 1)
}

func TestKeptLinkHasOneIdentity(t *testing.T) {
	m := newLinkMesh(t, slowMachine, serveTCP(t, echo))
	other := m.a.plan.Listeners[0]
	other.Name, other.Address, other.Source = "other", m.a.socket("other"), service("other")
	m.a.plan.Listeners, m.a.keys = append(m.a.plan.Listeners, other), append(m.a.keys, m.ca.leaf(t, service("other"), time.Hour))
	m.a.apply()
	m.warm(t)
	wantRefused(t, other.Address)
	m.warm(t)
	same(t, "links", m.links.Load(), 2)
}

func TestKeptLinkCountsAgainstTheConnectionLimit(t *testing.T) {
	m := newLinkMesh(t, slowMachine, serveTCP(t, echo))
	m.b.plan.Limits.Connections = 1
	m.b.apply()
	m.warm(t)
	exchange(t, m.dialDirectly(t, "mesh-tcp"), "an idle link takes no slot")
	wantRefused(t, m.upstream)
}

func TestIdleLinksEnd(t *testing.T) {
	atDestination, atCaller := func(m *linkMesh) *host { return m.b }, func(m *linkMesh) *host { return m.a }
	revoke := func(h, of *host) {
		h.plan.Bundle = h.plan.Bundle.Revoke(ca.KeyOf(of.keys[0].Chain()[0]))
		h.apply()
	}
	replaceRoots := func(h *host) {
		h.plan.Bundle = newAuthority(t, trustDomain).bundle(t)
		h.apply()
	}
	for name, test := range map[string]struct {
		change  func(m *linkMesh)
		closer  func(m *linkMesh) *host
		refused bool // afterward
	}{
		"the caller is revoked":           {func(m *linkMesh) { revoke(m.b, m.a) }, atDestination, true},
		"the destination is revoked":      {func(m *linkMesh) { revoke(m.a, m.b) }, atDestination, true},
		"the caller's root is gone":       {func(m *linkMesh) { replaceRoots(m.b) }, atDestination, true},
		"the destination's root is gone":  {func(m *linkMesh) { replaceRoots(m.a) }, atCaller, true},
		"the destination has no leaf":     {func(m *linkMesh) { m.b.keys = nil; m.b.apply() }, atDestination, true},
		"the caller has no leaf":          {func(m *linkMesh) { m.a.keys = nil; m.a.apply() }, atCaller, true},
		"the caller's certificate ends":   {func(m *linkMesh) { m.b.later(5 * time.Minute) }, atDestination, false},
		"the pool's idle timeout is over": {func(m *linkMesh) { dataplane.ExpireLinks(m.a.plane, time.Now().Add(3*time.Minute)) }, atCaller, false},
	} {
		t.Run(name, func(t *testing.T) {
			m := newLinkMesh(t, slowMachine, serveTCP(t, echo))
			m.a.keys = []*ca.Leaf{m.ca.leaf(t, service("web"), 4*time.Minute)}
			m.a.apply()
			m.warm(t)
			test.change(m)
			// The limit is shorter than the pool's idle timeout, which would close the link in any case.
			check.Within(t, 25*time.Second, "the idle link is closed", func() string {
				return strings.Repeat("open ", dataplane.IdleLinks(test.closer(m).plane))
			})
			if test.refused {
				wantRefused(t, m.upstream)
			} else {
				m.session(t, "again")
				same(t, "links", m.links.Load(), 2)
			}
		})
	}
}

func TestOldLinkGetsNoMoreSessions(t *testing.T) {
	m := newLinkMesh(t, slowMachine, serveTCP(t, echo))
	m.warm(t)
	m.b.later(time.Minute)
	same(t, "idle links after a minute", dataplane.IdleLinks(m.b.plane), 1)
	m.b.later(11 * time.Minute)
	same(t, "idle links after the maximum age", dataplane.IdleLinks(m.b.plane), 0)
}

func TestDrainClosesKeptLinks(t *testing.T) {
	m := newLinkMesh(t, slowMachine, serveTCP(t, echo))
	busy := dial(t, m.upstream)
	exchange(t, busy, "busy")
	m.warm(t)
	m.b.plane.StopAccepting()
	same(t, "idle links", dataplane.IdleLinks(m.b.plane), 0)
	same(t, "connections to wait for", m.b.plane.Left(), 1)
	if got, err := sendAll(busy, "last"); got != "last" || err != nil {
		t.Errorf("the open session got %q, %v", got, err)
	}
	same(t, "cut", m.b.plane.Drain(soon(t, check.Timeout), soon(t, 0)).Cut, 0)
	check.Eventually(t, "its link is not kept", func() bool { return dataplane.IdleLinks(m.b.plane) == 0 })
}

func TestDeadLinkIsReplaced(t *testing.T) {
	t.Parallel()
	for name, kill := range map[string]func(*linkMesh){
		"closed": func(m *linkMesh) { m.severed.Store(1) },
		"silent": func(m *linkMesh) { m.silenced.Store(1) },
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			m := newLinkMesh(t, dataplane.Limits{}, serveTCP(t, echo))
			m.warm(t)
			kill(m)
			m.session(t, "none of this is lost")
			same(t, "links", m.links.Load(), 2)
			same(t, "refused", m.a.metric("mesh_connections_refused_total"), 0)
		})
	}
}

func TestReceiptOnAKeptLinkAllowsFailover(t *testing.T) {
	m := newLinkMesh(t, slowMachine, serveTCP(t, echo), serveTCP(t, echo))
	check.Eventually(t, "each instance has an idle link", func() bool {
		m.session(t, "warm")
		return m.a.plane.Left() == 0 && dataplane.IdleLinks(m.a.plane) >= 2
	})
	m.b.plan.Inbounds[0].Local = ports.Address(t)
	m.b.apply()
	for range 20 {
		m.session(t, "served by the other instance")
	}
}

func TestApplicationResetKeepsTheLink(t *testing.T) {
	m := newLinkMesh(t, slowMachine, serveTCP(t, func(c *net.TCPConn) {
		if got, _ := io.ReadAll(c); string(got) == "reset" {
			_ = c.SetLinger(0)
		} else {
			_, _ = c.Write(got)
		}
	}))
	m.warm(t)
	if _, err := sendAll(dial(t, m.upstream), "reset"); err == nil {
		t.Error("the reset looks like a normal end")
	}
	m.wantIdle(t, 1)
	m.session(t, "next")
	same(t, "links", m.links.Load(), 1)
}

func TestClientResetKeepsTheLink(t *testing.T) {
	ended := make(chan error, 1)
	m := newLinkMesh(t, slowMachine, serveTCP(t, func(c *net.TCPConn) {
		_, err := io.Copy(c, c)
		ended <- err
	}))

	for range 3 {
		c := dial(t, m.upstream)
		exchange(t, c, "partial")
		check.NoError(t, c.SetLinger(0))
		check.NoError(t, c.Close())

		if <-ended == nil {
			t.Error("the reset looks like a normal end")
		}

		m.wantIdle(t, 1)
	}

	same(t, "links", m.links.Load(), 1)
}

// The application stays silent after the write that reveals the reset, so only the frame can end its session.
func TestResetAfterHalfCloseKeepsTheLink(t *testing.T) {
	halfClosed := make(chan net.Conn, 1)
	m := newLinkMesh(t, slowMachine, serveTCP(t, func(c *net.TCPConn) {
		_, _ = io.Copy(io.Discard, c)
		halfClosed <- c
		<-t.Context().Done()
	}))

	c := dial(t, m.upstream)
	check.NoError(t, c.CloseWrite())
	app := <-halfClosed
	check.NoError(t, c.SetLinger(0))
	check.NoError(t, c.Close())
	check.Must(io.WriteString(app, "too late"))
	m.wantIdle(t, 1)
}

func TestRefusalKeepsTheLink(t *testing.T) {
	for _, instances := range []int{1, 2} { // only with an alternative does a new link ask for a receipt
		m := newLinkMesh(t, slowMachine, []string{ports.Address(t), ports.Address(t)}[:instances]...)
		for range 2 {
			wantRefused(t, m.upstream)
			m.wantIdle(t, instances)
		}

		same(t, "links", int(m.links.Load()), instances)
	}
}

func TestDenialClosesTheLink(t *testing.T) {
	m := newLinkMesh(t, slowMachine, serveTCP(t, echo))
	exchange(t, dial(t, m.upstream), "this session is cut")
	m.warm(t)
	m.intend(deny())
	m.b.apply()
	wantRefused(t, m.upstream)
	check.Eventually(t, "the sessions have ended", func() bool { return m.a.plane.Left()+m.b.plane.Left() == 0 })
	m.wantIdle(t, 0)
}

// TestNoByteReachesAnotherSession mixes complete sessions with ones that are abandoned while data is in flight.
func TestNoByteReachesAnotherSession(t *testing.T) {
	m := newMesh(t, options{protocol: catalog.ProtocolTCP, apps: []string{serveTCP(t, echo)}, intention: allow(), limits: slowMachine})
	var clients sync.WaitGroup
	for range 4 {
		clients.Go(func() {
			for i := range 30 {
				c, err := net.DialTCP("tcp", nil, check.Must(net.ResolveTCPAddr("tcp", m.upstream)))
				if err != nil {
					t.Error(err)
					return
				}
				_ = c.SetDeadline(time.Now().Add(check.Timeout))
				text := strings.Repeat(rand.Text(), 1+i*40)
				if i%5 < 2 {
					_, _ = io.WriteString(c, text)
					_ = c.SetLinger(-(i % 5)) // a reset, or a close that leaves the response unread
				} else if got, err := sendAll(c, text); got != text || err != nil {
					t.Errorf("got %d bytes starting with %.26q, %v, want %d starting with %.26q", len(got), got, err, len(text), text)
				}
				_ = c.Close()
			}
		})
	}
	clients.Wait()
}
