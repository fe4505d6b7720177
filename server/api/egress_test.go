package api_test

import (
	"net/http"
	"strings"
	"sync"
	"testing"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/state"
	"github.com/meshd/meshd/tests/testutil/check"
)

func TestEgressRulesAndTheirService(t *testing.T) {
	t.Parallel()
	w := newWorld(t)
	w.update(t, func(tx *state.Tx) error {
		return state.Clusters.Put(tx, state.Singleton{}, state.Cluster{FeatureLevel: catalog.FeatureLevel})
	})
	rule := func(name, service, more string, want int) {
		t.Helper()
		w.do(t, http.MethodPut, "/v1/egresses/"+name, `{"name":"`+name+`","service":"`+service+`"`+more+`}`, want, nil)
	}
	const out = "/v1/services/default/out"
	for _, unset := range []string{`,"gateways":null`, `,"ports":null`, `,"tls":null`, `,"tls":{"ca_file":""}`} {
		rule("a.test", "out", unset, http.StatusBadRequest)
	}
	rule("a.test", "out", `,"gateways":["a"]`, http.StatusOK)
	rule("b.test", "out", "", http.StatusOK)
	w.do(t, http.MethodPut, "/v1/exports/default/out", `{"name":"out","to":["b"]}`, http.StatusBadRequest, nil)
	w.do(t, http.MethodPut, "/v1/exports/default/shown", `{"name":"shown","to":["b"]}`, http.StatusOK, nil)
	rule("c.test", "shown", "", http.StatusBadRequest)
	var deleted client.Result
	if w.do(t, http.MethodDelete, "/v1/egresses/a.test", "", http.StatusOK, &deleted); len(deleted.Warnings) != 1 {
		t.Errorf("b.test has lost its gateways: %q", deleted.Warnings)
	}
	w.do(t, http.MethodDelete, out, "", http.StatusConflict, nil)
	rule("b.test", "other", "", http.StatusOK)
	w.do(t, http.MethodGet, out, "", http.StatusNotFound, nil)

	w.do(t, http.MethodPut, out, `{"name":"out"}`, http.StatusOK, nil)
	rule("a.test", "out", "", http.StatusBadRequest)
	// An application of a team that is called egress.
	w.do(t, http.MethodPut, out, `{"name":"out","owner":"egress"}`, http.StatusOK, nil)
	w.update(t, func(tx *state.Tx) error {
		key := catalog.InstanceKey{Service: catalog.Name{Namespace: "default", Name: "out"}, Node: "a", ID: "out"}
		return state.Instances.Put(tx, key, catalog.Instance{})
	})
	rule("a.test", "out", "", http.StatusBadRequest)
}

// Terraform writes and deletes the rules of one service side by side.
func TestEgressRulesAtTheSameTime(t *testing.T) {
	t.Parallel()
	w := newWorld(t)
	w.update(t, func(tx *state.Tx) error {
		return state.Clusters.Put(tx, state.Singleton{}, state.Cluster{FeatureLevel: catalog.FeatureLevel})
	})
	together := func(requests ...[2]string) {
		var all sync.WaitGroup
		for _, r := range requests {
			all.Go(func() {
				body := ""
				if r[0] == http.MethodPut {
					body = `{"name":"` + r[1] + `","service":"out"}`
				}
				if status, text := call(t, r[0], w.url+"/v1/egresses/"+r[1], w.token, body); status != http.StatusOK {
					t.Errorf("%v: %d %s", r, status, text)
				}
			})
		}
		all.Wait()
	}
	const out, put, remove = "/v1/services/default/out", http.MethodPut, http.MethodDelete
	for range check.Quick(15, 100) {
		together([2]string{put, "a.test"})
		together([2]string{put, "b.test"}, [2]string{remove, "a.test"}, [2]string{put, "c.test"})
		w.do(t, http.MethodGet, out, "", http.StatusOK, nil)
		together([2]string{remove, "b.test"}, [2]string{remove, "c.test"})
		w.do(t, http.MethodGet, out, "", http.StatusNotFound, nil)
	}
}

func TestExplainOfEgressWithoutItsGateway(t *testing.T) {
	t.Parallel()
	w := newWorld(t)
	w.update(t, func(tx *state.Tx) error {
		return state.Clusters.Put(tx, state.Singleton{}, state.Cluster{FeatureLevel: catalog.FeatureLevel})
	})
	want := func(next string) {
		t.Helper()
		var e client.Explanation
		w.do(t, http.MethodPost, "/v1/explain", `{"source":"out","destination":"out"}`, http.StatusOK, &e)
		if !strings.Contains(strings.Join(e.Next, "\n"), next) {
			t.Errorf("no %q in %q", next, e.Next)
		}
	}
	w.do(t, http.MethodPut, "/v1/egresses/a.test", `{"name":"a.test","service":"out","gateways":["gw"]}`, http.StatusOK, nil)
	want("node gw does not exist")
	w.do(t, http.MethodPut, "/v1/nodes/gw", `{"name":"gw"}`, http.StatusOK, nil)
	want("meshctl node allow gw out")
}
