package dataplane_test

import (
	"net/http"
	"testing"
	"time"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/proxy/dataplane"
)

// A caller that is denied from the start always hears so: the review of each second resets its connection only when that stays unused.
func TestAReviewLeavesARefusalAlone(t *testing.T) {
	m := newMesh(t, options{protocol: catalog.ProtocolHTTP, apps: []string{"127.0.0.1:1"}, intention: deny()})
	refused := func() {
		t.Helper()
		if got := get(t, client(t), http.MethodPost, "http://"+m.upstream+"/", ""); got.status != http.StatusForbidden {
			t.Fatalf("got %d %v", got.status, got.header)
		}
	}
	refused()
	dataplane.Sweep(t.Context(), m.b.plane, time.Now())
	same(t, "cut by a review", m.b.metric("mesh_connections_cut_total"), 0.0)
	refused()
	eventually(t, "the connection ends after its answer", func() bool { return m.b.metric("mesh_connections_open") == 0 })

	// The real reviews may retire this connection before its answer. Then it isn't kept.
	eventually(t, "an unused connection is cut", func() bool {
		refused()
		dataplane.Sweep(t.Context(), m.b.plane, time.Now().Add(11*time.Second))
		return m.b.metric("mesh_connections_cut_total") > 0
	})
}
