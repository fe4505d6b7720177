package api_test

import (
	"context"
	"net/http"
	"strings"
	"testing"
	"time"

	"github.com/meshd/meshd/ca/spiffe"
	"github.com/meshd/meshd/proxy/flow"
	"github.com/meshd/meshd/server/client"
)

func TestDrainStatus(t *testing.T) {
	t.Parallel()
	w := newWorld(t)
	w.instances(t, "vm-a/one", "vm-a/two")
	const node, instance = "/v1/nodes/vm-a/drain", "/v1/instances/default/api/vm-a/two/drain"
	status := func(path string, hosts int, silent ...string) (out client.DrainStatus) {
		t.Helper()
		w.hosts(func(_ context.Context, q flow.Query, emit func(flow.Answer) error) error {
			if q.Want != flow.Sessions || q.Node != "vm-a" {
				t.Errorf("unexpected query %+v", q)
			}
			one := flow.Record{
				Node: "vm-a", Source: spiffe.Service("mesh.test", "default", "web"), Destination: spiffe.Service("mesh.test", "default", "api"),
				Endpoint: "one", Calls: 3,
			}
			two := one
			two.Endpoint, two.Calls = "two", 4
			return emit(flow.Answer{Records: []flow.Record{one, two}, Hosts: hosts, Silent: silent})
		})
		w.do(t, http.MethodGet, path, "", http.StatusOK, &out)
		return out
	}
	if got := status(node, 1, "server s2: could not be queried"); got.Drained || got.OpenSessions != 7 || len(got.Sessions) != 2 || got.Incomplete != "" {
		t.Errorf("node: %+v", got)
	}
	w.do(t, http.MethodPut, instance, `{"reason":"OPS-77"}`, http.StatusOK, nil)
	w.do(t, http.MethodPut, instance, `{"reason":"OPS-77","close_sessions_within":"1m"}`, http.StatusOK, nil)
	if got := status(instance, 1); !got.Drained || got.Reason != "OPS-77" || got.CloseSessionsWithin.Std() != time.Minute || got.OpenSessions != 4 {
		t.Errorf("instance: %+v", got)
	}
	for want, got := range map[string]client.DrainStatus{
		"not connected": status(node, 0), "no answer": status(node, 1, "vm-a: no answer"), "too old": status(node, 1, "vm-a: its agent or proxy is too old"),
	} {
		if !strings.Contains(got.Incomplete, want) {
			t.Errorf("incomplete is %q, want %q", got.Incomplete, want)
		}
	}
	w.do(t, http.MethodGet, "/v1/nodes/vm-c/drain", "", http.StatusNotFound, nil)
	for _, within := range []string{"10ms", "25h", "-1s"} {
		w.do(t, http.MethodPut, node, `{"close_sessions_within":"`+within+`"}`, http.StatusBadRequest, nil)
	}
}
