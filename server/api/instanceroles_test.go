package api_test

import (
	"errors"
	"net/http"
	"strings"
	"testing"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/server/explain"
	"github.com/meshd/meshd/server/state"
)

func TestExplainAndAlertOnExclusiveRole(t *testing.T) {
	t.Parallel()
	w, primary := newWorld(t).found(t), catalog.Definition{Name: "api", Port: 5432}.WithRole("primary")
	w.do(t, "PUT", "/v1/services/default/api", `{"name":"api","ports":[{"name":"default"}]}`, http.StatusOK, nil)
	w.do(t, "PUT", "/v1/services/default/web", `{"name":"web"}`, http.StatusOK, nil)
	w.do(t, "PUT", "/v1/intentions/default/api/default/web", `{"source":"web","destination":"api","action":"allow"}`, http.StatusOK, nil)
	w.do(t, "PUT", apiPolicy, `{"name":"api","default_subset":"primary","roles":[{"name":"primary","exclusive":true}]}`, http.StatusOK, nil)
	for _, step := range []struct {
		node   string
		lost   bool
		fact   string
		alerts int
	}{
		{"vm-a", false, "role primary: vm-a/api", 0},
		{"vm-b", false, "the role is exclusive, but 2 instances claim it: vm-a/api, vm-b/api", 1},
		{"vm-a", true, "role primary: vm-b/api", 0},
		{"vm-b", true, "only instances on unreachable nodes claim the role", 0},
	} {
		i := primary.Instance(step.node, "10.0.0.1:7443")
		w.update(t, func(tx *state.Tx) error {
			return errors.Join(state.Instances.Put(tx, i.Key(), i), state.Leases.Put(tx, step.node, catalog.Lease{Lost: step.lost}),
				state.InstanceStatuses.Put(tx, i.Key(), catalog.InstanceStatus{Health: catalog.HealthPassing}))
		})
		if body := w.as(t, w.token, "POST", "/v1/explain", `{"source":"web","destination":"api"}`, http.StatusOK, nil); !strings.Contains(body, step.fact) {
			t.Errorf("the explanation lacks %q: %s", step.fact, body)
		}
		if alerts := explain.RoleAlerts(w.state.Snapshot()); len(alerts) != step.alerts {
			t.Errorf("with %q: alerts %+v", step.fact, alerts)
		}
	}
}

func TestDrainWarnsOfLastHolder(t *testing.T) {
	t.Parallel()

	w := newWorld(t).found(t)
	w.do(t, "PUT", "/v1/services/default/api", `{"name":"api","ports":[{"name":"default"}]}`, http.StatusOK, nil)
	w.do(t, "PUT", apiPolicy, `{"name":"api","roles":[{"name":"primary","exclusive":true},{"name":"replica"}]}`, http.StatusOK, nil)

	for node, role := range map[string]string{"vm-a": "primary", "vm-b": "replica", "vm-c": "replica"} {
		i := catalog.Definition{Name: "api", Port: 5432}.WithRole(role).Instance(node, "10.0.0.1:7443")
		w.update(t, func(tx *state.Tx) error {
			return errors.Join(state.Nodes.Put(tx, node, catalog.Node{Name: node, Services: []string{"api"}}),
				state.Instances.Put(tx, i.Key(), i), state.Leases.Put(tx, node, catalog.Lease{}),
				state.InstanceStatuses.Put(tx, i.Key(), catalog.InstanceStatus{Health: catalog.HealthPassing}))
		})
	}

	for _, step := range []struct{ target, role string }{
		{"instances/default/api/vm-a/api", "primary"},
		{"nodes/vm-a", "primary"},
		{"nodes/vm-b", ""},
		{"nodes/vm-c", "replica"},
	} {
		body := w.as(t, w.token, "PUT", "/v1/"+step.target+"/drain", "", http.StatusOK, nil)
		if strings.Contains(body, "with the role "+step.role) != (step.role != "") {
			t.Errorf("drain %s: want a warning for the role %q only: %s", step.target, step.role, body)
		}
	}
}
