package dataplane_test

import (
	"testing"
	"time"

	"github.com/meshd/meshd/ca"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/intentions"
	"github.com/meshd/meshd/proxy/dataplane"
	"github.com/meshd/meshd/tests/testutil/check"
)

func (h *host) awaitDormant(at time.Time) {
	h.t.Helper()
	check.Eventually(h.t, "the session is dormant", func() bool {
		dataplane.Sweep(h.t.Context(), h.plane, at)
		return dataplane.Dormant(h.plane, at) == 1
	})
}

func (h *host) awaitMoved() {
	h.t.Helper()
	check.Eventually(h.t, "the session has moved", func() bool { return dataplane.MovedSessions(h.plane) == 1 })
}

func TestDormantSessionIsClosedOnTime(t *testing.T) {
	t.Parallel()

	const lifetime = 20 * time.Minute

	for _, rule := range []string{"deny", "intention expiry", "temporary access", "certificate expiry", "idle timeout", "maximum age", "drain"} {
		t.Run(rule, func(t *testing.T) {
			t.Parallel()

			start := time.Now()
			setup := options{protocol: catalog.ProtocolTCP, apps: []string{serveTCP(t, echo)}, intention: allow(), limits: slowMachine}

			switch rule {
			case "intention expiry":
				setup.intention.Expires = new(start.Add(lifetime))
			case "temporary access":
				setup.intention.Action = intentions.Deny
				setup.intention.Temporary = []intentions.Temporary{{Action: intentions.Allow, Expires: start.Add(lifetime)}}
			case "idle timeout":
				setup.limits.StreamIdle = lifetime
			}

			m := newMesh(t, setup)
			enforcer := m.b

			switch rule {
			case "certificate expiry":
				m.a.keys = []*ca.Leaf{m.ca.leaf(t, service("web"), lifetime)}
			case "maximum age":
				m.route(`"settings": {"max_connection_age": "16m"}`) // with jitter, still within the lifetime
				enforcer = m.a
			}

			m.a.apply()

			c := dial(t, m.upstream)
			exchange(t, c, "once")
			enforcer.awaitDormant(start.Add(lifetime / 2))
			enforcer.awaitMoved()
			dataplane.Sweep(t.Context(), enforcer.plane, start.Add(lifetime-2*time.Second))

			switch rule {
			case "deny":
				m.intend(deny())
				m.b.apply()
			case "drain":
				m.b.plane.StopAccepting()
				same(t, "connections left", m.b.plane.Left(), 1)
				m.b.plane.CloseBy(t.Context(), time.Now().Add(time.Second))
			default:
				enforcer.later(lifetime + time.Second)
			}

			wantReset(t, c)
		})
	}
}

func TestRemovedServicesReleaseTheirMetrics(t *testing.T) {
	t.Parallel()

	m := newMesh(t, options{protocol: catalog.ProtocolTCP, apps: []string{serveTCP(t, echo)}, intention: allow(), limits: slowMachine})
	c := dial(t, m.upstream)
	exchange(t, c, "once")
	check.NoError(t, c.Close())

	sessionsLater := func(h *host) float64 {
		h.later(2 * time.Minute)
		h.later(10 * time.Minute)

		return h.metric("mesh_tcp_connections_total")
	}

	for _, h := range []*host{m.a, m.b} {
		check.Eventually(t, "the session has ended", func() bool { return h.metric("mesh_tcp_connections_open") == 0 })
		same(t, "sessions of a current service", sessionsLater(h), 1)

		h.plan.Listeners, h.plan.Clusters, h.plan.Inbounds, h.keys = nil, nil, nil, nil
		h.apply()
		same(t, "sessions of a removed service", sessionsLater(h), 0)
	}
}
