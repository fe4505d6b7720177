package api_test

import (
	"net/http"
	"testing"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/state"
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
