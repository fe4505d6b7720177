package api_test

import (
	"errors"
	"fmt"
	"net/http"
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"

	"github.com/meshd/meshd/ca"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/catalog/peers"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/state"
)

// instances registers passing instances of api as "node/id".
func (w *world) instances(t *testing.T, names ...string) {
	t.Helper()
	service := catalog.Name{Namespace: "default", Name: "api"}
	w.update(t, func(tx *state.Tx) error {
		if err := state.Services.Put(tx, service, catalog.Service{Name: "api", Ports: []catalog.ServicePort{{Name: "http", Protocol: catalog.ProtocolHTTP}}}); err != nil {
			return err
		}
		for _, n := range names {
			node, id, _ := strings.Cut(n, "/")
			key := catalog.InstanceKey{Service: service, Node: node, ID: id}
			if err := state.Nodes.Put(tx, node, catalog.Node{Name: node, Services: []string{"api"}}); err != nil {
				return err
			}
			if err := state.Leases.Put(tx, node, catalog.Lease{Server: "s1"}); err != nil {
				return err
			}
			if err := state.Instances.Put(tx, key, catalog.Instance{Service: "api", ID: id, Node: node, Ports: []catalog.InstancePort{{Name: "http", Port: 80}}}); err != nil {
				return err
			}
			if err := state.InstanceStatuses.Put(tx, key, catalog.InstanceStatus{Health: catalog.HealthPassing}); err != nil {
				return err
			}
		}
		return nil
	})
}

func TestDrain(t *testing.T) {
	t.Parallel()
	w := newWorld(t)
	w.instances(t, "vm-a/one", "vm-a/two", "vm-b/one")
	healthy := func(want int) {
		t.Helper()
		var item client.Item
		w.do(t, http.MethodGet, "/v1/services/default/api", "", http.StatusOK, &item)
		if got := string(item.Status); !strings.Contains(got, `"healthy":`+string(rune('0'+want))) {
			t.Errorf("%s, want %d healthy", got, want)
		}
	}
	change := func(method, path, body, want string) client.Result {
		t.Helper()
		var r client.Result
		w.do(t, method, path, body, http.StatusOK, &r)
		if len(r.Changes) != 1 || r.Changes[0].Change != want {
			t.Errorf("%s %s: %+v, want %s", method, path, r.Changes, want)
		}
		return r
	}
	const two = "/v1/instances/default/api/vm-a/two/drain"
	change(http.MethodPut, two, `{"reason":"OPS-77"}`, client.ChangeDrained)
	healthy(2)
	change(http.MethodPut, two, `{"reason":"OPS-77"}`, client.ChangeUnchanged)
	if r := change(http.MethodPut, "/v1/nodes/vm-a/drain", "", client.ChangeDrained); len(r.Warnings) != 0 {
		t.Errorf("vm-b still serves: %q", r.Warnings)
	}
	healthy(1)
	if r := change(http.MethodPut, "/v1/nodes/vm-b/drain", `{}`, client.ChangeDrained); len(r.Warnings) != 1 {
		t.Errorf("nothing serves api any more: %q", r.Warnings)
	}
	healthy(0)
	var item client.Item
	w.do(t, http.MethodGet, "/v1/nodes/vm-a", "", http.StatusOK, &item)
	if !strings.Contains(string(item.Status), `"drain":true`) {
		t.Errorf("node: %s", item.Status)
	}
	rec, _ := state.NodeDrains.Get(w.state.Snapshot(), "vm-b")
	if rec.Value.By == "" || rec.Value.Since.IsZero() {
		t.Errorf("record: %+v", rec.Value)
	}
	change(http.MethodDelete, "/v1/nodes/vm-a/drain", "", client.ChangeUndrained)
	healthy(1) // two has a drain of its own
	change(http.MethodDelete, two, "", client.ChangeUndrained)
	change(http.MethodDelete, two, "", client.ChangeUnchanged)
	healthy(2)
	w.do(t, http.MethodPut, "/v1/nodes/vm-c/drain", "", http.StatusNotFound, nil)
	w.do(t, http.MethodPut, "/v1/instances/default/api/vm-b/two/drain", "", http.StatusNotFound, nil)
	w.do(t, http.MethodPut, "/v1/nodes/vm-a/drain", `{"reson":"x"}`, http.StatusBadRequest, nil)
	w.do(t, http.MethodPut, "/v1/nodes/vm-a/drain", `{"reason":"`+strings.Repeat("x", 300)+`"}`, http.StatusBadRequest, nil)
}

func TestLeave(t *testing.T) {
	t.Parallel()
	w := newWorld(t)
	var names []string
	for id := range strings.SplitSeq("a b c d e f g h i j k l", " ") {
		names = append(names, "vm-a/"+id)
	}
	w.instances(t, names[:6]...)
	w.instances(t, append(names[6:], "vm-b/a")...)
	w.do(t, http.MethodPost, "/v1/nodes/vm-a/leave", "", http.StatusConflict, nil)
	w.update(t, func(tx *state.Tx) error { return state.Leases.Put(tx, "vm-a", catalog.Lease{Server: "s1", Lost: true}) })
	var r client.Result
	w.do(t, http.MethodPost, "/v1/nodes/vm-a/leave", "", http.StatusOK, &r)
	s := w.state.Snapshot()
	if len(r.Changes) != 12 || state.Instances.Len(s) != 1 || state.InstanceStatuses.Len(s) != 1 || r.Position != s.Position() {
		t.Errorf("%d changes, left %d instances and %d statuses", len(r.Changes), state.Instances.Len(s), state.InstanceStatuses.Len(s))
	}
	w.do(t, http.MethodPost, "/v1/nodes/vm-a/leave", "", http.StatusOK, &r)
	if len(r.Changes) != 0 {
		t.Errorf("again: %+v", r.Changes)
	}
	w.do(t, http.MethodPost, "/v1/nodes/vm-c/leave", "", http.StatusNotFound, nil)
}

// TestWarnsOfWhatIsWithdrawn: who forgets a service in a node's record, or deletes the
// record, is told what that takes down, as drain tells it.
func TestWarnsOfWhatIsWithdrawn(t *testing.T) {
	t.Parallel()
	w := newWorld(t)
	w.instances(t, "vm-a/one", "vm-b/one")
	do := func(method, path, body string, want ...string) {
		t.Helper()
		var r client.Result
		w.do(t, method, path, body, http.StatusOK, &r)
		if diff := cmp.Diff(want, r.Warnings); diff != "" {
			t.Errorf("%s %s: %s", method, path, diff)
		}
	}
	const apply, spec = "/v1/apply", `{"kind":"node","spec":{"name":"vm-%s","services":["%s"]}}`
	gone := func(node string) string {
		return "node vm-" + node + " is no longer allowed to run api: its instances on that node are removed from the mesh"
	}
	const last = ", and the service has no healthy instance on another node"
	a, b := fmt.Sprintf(spec, "a", "web"), fmt.Sprintf(spec, "b", "web")
	do(http.MethodPost, apply, `{"dry_run":true,"resources":[`+a+`]}`, gone("a"))
	do(http.MethodPost, apply, `{"dry_run":true,"resources":[`+a+`,`+b+`]}`, gone("a"), gone("b")+last)
	do(http.MethodPost, apply, `{"dry_run":true,"resources":[`+fmt.Sprintf(spec, "a", "*")+`]}`)
	const both = `"resources":[{"kind":"node","parts":["vm-a"]},{"kind":"node","parts":["vm-b"]}]`
	do(http.MethodPost, "/v1/delete", `{"dry_run":true,`+both+`}`, gone("a"), gone("b")+last)
	do(http.MethodPut, "/v1/instances/default/api/vm-a/one/drain", "")
	do(http.MethodPut, "/v1/instances/default/api/vm-b/one/drain", "", "service api has no other healthy instance")
	do(http.MethodDelete, "/v1/instances/default/api/vm-b/one/drain", "")
	do(http.MethodDelete, "/v1/nodes/vm-b/drain", "")
	do(http.MethodDelete, "/v1/nodes/vm-b", "", gone("b")+last)
}

func TestDrainOfAMovedServiceHasNoWarning(t *testing.T) {
	t.Parallel()

	api := catalog.Name{Namespace: "default", Name: "api"}

	for localWeight, want := range []int{0, 1} {
		w := newWorld(t)
		w.instances(t, "vm-a/one")
		w.update(t, func(tx *state.Tx) error {
			return state.Clusters.Put(tx, state.Singleton{}, state.Cluster{TrustDomain: trustDomain, FeatureLevel: catalog.FeatureLevel})
		})
		w.update(t, func(tx *state.Tx) error {
			route := fmt.Appendf(nil, `{"name":"api","namespace":"default","rules":[{"to":[{"weight":%d},{"service":"b:api","weight":1}]}]}`, localWeight)
			imported := fmt.Appendf(nil, `{"spec":{"name":"api","namespace":"default","ports":[{"name":"http","protocol":"http"}]},
				"instances":[{"node":"far","id":"x","address":"192.0.2.1:7443","tier":%d,"ports":[{"name":"http"}]}]}`, catalog.TierServing)

			return errors.Join(
				state.Peers.PutRaw(tx, "b", []byte(`{"name":"b"}`)),
				state.Pairings.Put(tx, "b", state.Pairing{Theirs: ca.Hash{1}, Complete: true, Site: state.Site{TrustDomain: "b.test", Gateways: peers.Gateways{Service: api}}}),
				state.Routes.PutRaw(tx, api, route),
				state.Imports.PutRaw(tx, state.ImportKey{Peer: "b", Service: api}, imported))
		})

		var result client.Result

		w.do(t, http.MethodPut, "/v1/instances/default/api/vm-a/one/drain", "", http.StatusOK, &result)

		if len(result.Warnings) != want {
			t.Errorf("local weight %d: got the warnings %q, want %d", localWeight, result.Warnings, want)
		}
	}
}

// TestDeleteAll deletes all or none.
func TestDeleteAll(t *testing.T) {
	t.Parallel()
	w := newWorld(t)
	w.instances(t, "vm-a/one", "vm-b/one")
	const a, b, c = `{"kind":"node","parts":["vm-a"]}`, `{"kind":"node","parts":["vm-b"]}`, `{"kind":"node","parts":["vm-c"]}`
	for body, want := range map[string]int{
		`{"resources":[` + a + `,` + c + `]}`: http.StatusNotFound, `{"resources":[` + a + `,` + a + `]}`: http.StatusBadRequest,
		`{"resources":[]}`: http.StatusBadRequest, `{"resources":[{"kind":"x","parts":[]}]}`: http.StatusBadRequest,
		`{"resources":[{"kind":"set","parts":[]}]}`: http.StatusBadRequest,
	} {
		if status, _, text := w.send(t, http.MethodPost, "/v1/delete", body); status != want {
			t.Errorf("%s: %d %s", body, status, text)
		}
	}
	if n := state.Nodes.Len(w.state.Snapshot()); n != 2 {
		t.Errorf("%d nodes are left of 2", n)
	}
	var r client.Result
	w.do(t, http.MethodPost, "/v1/delete", `{"resources":[`+a+`,`+b+`]}`, http.StatusOK, &r)
	if n := state.Nodes.Len(w.state.Snapshot()); n != 0 || len(r.Changes) != 2 {
		t.Errorf("%d nodes are left, %+v", n, r)
	}
}

// TestApplyAtAnySize: what doesn't fit one transaction is written all the same.
func TestApplyAtAnySize(t *testing.T) {
	t.Parallel()
	w := newWorld(t)
	var all []string
	for i := range 200 {
		all = append(all, fmt.Sprintf(`{"kind":"node","spec":{"name":"vm-%d"}}`, i))
	}
	body := `{"resources":[` + strings.Join(all, ",") + `]}`
	var r client.Result
	w.do(t, http.MethodPost, "/v1/apply", body, http.StatusOK, &r)
	generation := r.Position.Generation
	w.do(t, http.MethodPost, "/v1/apply", strings.Replace(body, `"vm-7"`, `"vm-7","services":["web"]`, 1), http.StatusOK, &r)
	if n := state.Nodes.Len(w.state.Snapshot()); n != 200 || len(r.Changes) != 200 || r.Position.Generation != generation {
		t.Errorf("%d nodes, %d changes, generation %s after %s: what is unchanged must cost nothing", n, len(r.Changes), r.Position.Generation, generation)
	}
}

// TestProtocolIsCorrected while instances run whose definitions say the old one.
func TestProtocolIsCorrected(t *testing.T) {
	t.Parallel()
	w := newWorld(t)
	w.instances(t, "vm-a/one")
	for _, row := range []struct {
		port string
		want int
	}{
		{`"protocol":"grpc"`, http.StatusOK},
		{`"protocol":"grpc","was":"tcp"`, http.StatusOK},
		{`"protocol":"tcp","was":"http"`, http.StatusOK},
		{`"protocol":"grpc","was":"http"`, http.StatusOK},
		{`"protocol":"http","was":"grpc"`, http.StatusOK},
		{`"protocol":"http","was":"htpt"`, http.StatusBadRequest},
	} {
		if status, _, text := w.send(t, http.MethodPut, "/v1/services/default/api", `{"name":"api","ports":[{"name":"http",`+row.port+`}]}`); status != row.want {
			t.Errorf("%s: %d, want %d: %s", row.port, status, row.want, text)
		}
	}
}
