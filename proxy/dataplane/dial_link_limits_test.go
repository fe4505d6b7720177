package dataplane_test

import (
	"fmt"
	"net"
	"testing"
	"time"

	"github.com/meshd/meshd/proxy/dataplane"
	"github.com/meshd/meshd/tests/testutil/check"
)

// through makes new links pass through relay. Call it before the first session.
func (m *linkMesh) through(t *testing.T, relay func(near *net.TCPConn)) {
	t.Helper()
	m.a.plan.Clusters[0].Endpoints[0].Address = serveTCP(t, relay)
	m.a.apply()
}

func TestCallerReplacesOldLinks(t *testing.T) {
	m := newLinkMesh(t, slowMachine, serveTCP(t, echo))
	m.warm(t)
	dataplane.AgeLinks(m.a.plane, 3*time.Minute)
	m.warm(t)
	same(t, "links after 3 minutes", m.links.Load(), 1)

	dataplane.AgeLinks(m.a.plane, 3*time.Minute)
	c := dial(t, m.upstream)
	exchange(t, c, "the idle link is too old")
	same(t, "links after 6 minutes", m.links.Load(), 2)

	dataplane.AgeLinks(m.a.plane, 6*time.Minute)
	if got, err := sendAll(c, "an open session isn't affected"); got != "an open session isn't affected" || err != nil {
		t.Errorf("got %q, %v", got, err)
	}
	check.Eventually(t, "the session has ended", func() bool { return m.a.plane.Left() == 0 })
	same(t, "idle links after a session on an old link", dataplane.IdleLinks(m.a.plane), 0)
}

// burst opens sessions to an echo server until size are open at once, and then ends them.
func (m *linkMesh) burst(t *testing.T, address string, size int) {
	t.Helper()

	conns := make([]net.Conn, size)
	for i := range conns {
		conns[i] = dial(t, address)
		exchange(t, conns[i], "x")
	}

	for _, c := range conns {
		check.Must(sendAll(c, ""))
	}

	check.Eventually(t, "the sessions have ended", func() bool { return m.a.plane.Left()+m.b.plane.Left() == 0 })
}

func TestRecurringBurstFindsItsLinks(t *testing.T) {
	const size = 80

	m := newLinkMesh(t, slowMachine, serveTCP(t, echo))
	m.burst(t, m.upstream, size)

	dataplane.ExpireLinks(m.a.plane, time.Now().Add(time.Minute))
	m.wantIdle(t, size)
	m.burst(t, m.upstream, size)
	same(t, "links", m.links.Load(), size)
}

// Fifty services call one instance, and one of the proxies has no room for all their links.
func TestFullProxyEvictsItsOldestIdleLinks(t *testing.T) {
	const callers, linksEach, budget = 50, 2, 80

	for _, side := range []string{"caller", "destination"} {
		t.Run(side, func(t *testing.T) {
			m := newLinkMesh(t, slowMachine, serveTCP(t, echo))
			addresses := m.addCallers(t, callers)

			full := map[string]*host{"caller": m.a, "destination": m.b}[side]
			dataplane.SetDescriptors(full.plane, 4*budget)

			for _, address := range addresses {
				m.burst(t, address, linksEach)
			}

			check.Eventually(t, "the idle links fit", func() bool { return dataplane.IdleLinks(full.plane) == budget })

			for _, address := range addresses[callers/2:] {
				m.burst(t, address, linksEach)
			}

			same(t, "links after the recent callers return", m.links.Load(), callers*linksEach)

			m.burst(t, addresses[0], linksEach)
			same(t, "links after the first caller returns", m.links.Load(), (callers+1)*linksEach)
		})
	}
}

// addCallers adds services that may call the destination, and returns the addresses of their listeners.
func (m *linkMesh) addCallers(t *testing.T, count int) (addresses []string) {
	t.Helper()

	for i := range count {
		listener := m.a.plan.Listeners[0]
		listener.Name = fmt.Sprint("caller-", i)
		listener.Address, listener.Source = m.a.socket(listener.Name), service(listener.Name)
		m.a.plan.Listeners = append(m.a.plan.Listeners, listener)
		m.a.keys = append(m.a.keys, m.ca.leaf(t, listener.Source, time.Hour))
		addresses = append(addresses, listener.Address)
	}

	everyone := allow()
	everyone.Source = "*"
	m.intend(everyone)
	m.a.apply()
	m.b.apply()

	return addresses
}
