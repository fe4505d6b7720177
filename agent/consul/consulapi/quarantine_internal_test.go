package consulapi

import (
	"context"
	"fmt"
	"net"
	"net/http"
	"net/http/httptest"
	"sync"
	"testing"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/tests/testutil/check"
	"github.com/meshd/meshd/tests/testutil/ports"
)

func TestUnreachableQuarantinedNodesAreCritical(t *testing.T) {
	t.Parallel()
	listener := check.Must(new(net.ListenConfig).Listen(t.Context(), "tcp", "127.0.0.1:0"))
	defer func() { _ = listener.Close() }()
	up, down := listener.Addr().String(), ports.Address(t)
	m := newMirror(new(clock))
	for node, at := range map[string]string{"up": up, "down": down, "connected": down} {
		m.putInstance(node, &instance{
			Instance: catalog.Instance{Service: "api", Node: node, MeshAddress: at}, status: client.InstanceStatus{Quarantined: node != "connected"},
		}, m.index)
	}
	api, before := serviceTopic(catalog.Name{Namespace: "default", Name: "api"}), m.index
	changed, _ := m.waiters.subscribe(api)
	ctx, stop := context.WithCancel(t.Context())
	var running sync.WaitGroup
	running.Go(func() { m.probeQuarantined(ctx) })
	defer running.Wait()
	defer stop()
	<-changed

	// If the process stalls, the probe of "up" times out too, and the next round corrects that.
	c := &call{Request: httptest.NewRequestWithContext(t.Context(), http.MethodGet, "/", nil), who: &caller{}}
	check.Within(t, check.Timeout, "only the unreachable node is stale", func() string {
		m.mu.RLock()
		defer m.mu.RUnlock()

		l := m.list(c, api, "")
		if !l.nodes["down"].stale || l.nodes["up"].stale || l.nodes["connected"].stale || m.indexOf(api) == before {
			return fmt.Sprintf("index %d, nodes %+v", m.indexOf(api), l.nodes)
		}

		return ""
	})
}
