package dataplane_test

import (
	"io"
	"net"
	"slices"
	"testing"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/proxy/dataplane"
	"github.com/meshd/meshd/proxy/internal/delta"
	"github.com/meshd/meshd/tests/testutil/check"
)

// The index covers every endpoint of the plan, and a large mesh changes its plan every second.
func TestSweepsIndexNodesOnlyWhenNeeded(t *testing.T) {
	patch := func(t *testing.T, h *host, change delta.Change) {
		t.Helper()
		h.later(0)

		if change.Scope == delta.EndpointsOnly {
			h.plan.Clusters = slices.Clone(h.plan.Clusters)
			h.plan.Clusters[0].Callers++
		}

		updater := dataplane.Updater{Plane: h.plane, BeforeSlowWork: func() { t.Error("the plan was recompiled") }}
		check.Must(updater.Apply(t.Context(), h.plan, change, h.keys, h.sockets))
		h.later(0)
	}

	t.Run("not for links that carry requests", func(t *testing.T) {
		app := serveTCP(t, func(c *net.TCPConn) { _, _ = io.Copy(io.Discard, c) })
		m := newMesh(t, options{protocol: catalog.ProtocolHTTP, apps: []string{app}, intention: allow(), limits: slowMachine})
		check.Must(io.WriteString(dial(t, m.upstream), "GET / HTTP/1.1\r\nHost: api\r\n\r\n"))
		check.Eventually(t, "a link is open", func() bool { return len(dataplane.LinkSockets(m.a.plane)) > 0 })

		patch(t, m.a, delta.Change{Scope: delta.EndpointsOnly, Clusters: m.a.plan.Clusters})
		same(t, "indexed", dataplane.NodeIndex(m.a.plane) != nil, false)
	})

	t.Run("not again for a new revision", func(t *testing.T) {
		m := newMesh(t, options{protocol: catalog.ProtocolTCP, apps: []string{serveTCP(t, echo)}, intention: allow(), limits: slowMachine})
		exchange(t, dial(t, m.upstream), "hello")

		patch(t, m.a, delta.Change{Scope: delta.EndpointsOnly, Clusters: m.a.plan.Clusters})
		first := dataplane.NodeIndex(m.a.plane)
		same(t, "indexed", first != nil, true)

		patch(t, m.a, delta.Change{Scope: delta.RevisionOnly})
		same(t, "the index is kept", dataplane.NodeIndex(m.a.plane) == first, true)
	})
}
