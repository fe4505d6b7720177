package api_test

import (
	"encoding/json"
	"errors"
	"fmt"
	"net/http"
	"strings"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/intentions/jwt"
	"github.com/meshd/meshd/intentions/jwt/jwttest"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/state"
)

// host makes a node that is connected, with an instance of api that passes its checks.
func (w *world) host(t *testing.T, node string, problems ...catalog.Problem) {
	t.Helper()
	api := catalog.Name{Namespace: catalog.DefaultNamespace, Name: "api"}
	key := catalog.InstanceKey{Service: api, Node: node, ID: "api"}
	w.update(t, func(tx *state.Tx) error {
		for _, err := range []error{
			state.Nodes.Put(tx, node, catalog.Node{Name: node, Services: []string{"*"}}),
			state.Leases.Put(tx, node, catalog.Lease{Server: "s1", Session: "a", Since: time.Now()}),
			state.NodeStatuses.Put(tx, node, catalog.NodeStatus{Address: "10.0.0.1:7443", Joined: time.Now(), Problems: problems}),
			state.Services.Put(tx, api, catalog.Service{Name: "api", Ports: []catalog.ServicePort{{Name: "main", Protocol: catalog.ProtocolTCP}}}),
			state.Instances.Put(tx, key, catalog.Instance{Service: "api", ID: "api", Node: node, MeshAddress: "10.0.0.1:7443"}),
			state.InstanceStatuses.Put(tx, key, catalog.InstanceStatus{Health: catalog.HealthPassing}),
		} {
			if err != nil {
				return err
			}
		}
		return nil
	})
}

// status returns that of a resource.
func status[S any](t *testing.T, w *world, path string) S {
	t.Helper()
	var item client.Item
	w.do(t, http.MethodGet, path, "", http.StatusOK, &item)
	return statusOf[S](t, item)
}

func statusOf[S any](t *testing.T, item client.Item) (st S) {
	t.Helper()
	if err := json.Unmarshal(item.Status, &st); err != nil {
		t.Fatal(err)
	}
	return st
}

// TestBrokenHostsAreSeen: what a host says is broken is part of what the API tells of its
// node, its services and its instances, whatever their checks say.
func TestBrokenHostsAreSeen(t *testing.T) {
	t.Parallel()
	w := newWorld(t)
	down := catalog.Problem{Code: catalog.ProblemProxyDown, Severity: catalog.SeverityDown, Text: "no mesh-proxy"}
	far := catalog.Problem{Code: catalog.ProblemUnreachable, Severity: catalog.SeverityError, Service: "default/api", Node: "vm-b", Text: "no way to vm-b"}
	w.host(t, "vm-a", down)
	w.host(t, "vm-b")
	w.host(t, "vm-c", far)

	if st := status[client.NodeStatus](t, w, "/v1/nodes/vm-a"); !cmp.Equal(st.Problems, []catalog.Problem{down}) {
		t.Errorf("node: %+v", st)
	}
	want := client.ServiceStatus{Instances: 3, Healthy: 2, Down: 1, Problems: []client.HostProblem{{On: "vm-a", Problem: down}, {On: "vm-c", Problem: far}}}
	if diff := cmp.Diff(want, status[client.ServiceStatus](t, w, "/v1/services/default/api")); diff != "" {
		t.Errorf("service (-want +got):\n%s", diff)
	}
	if st := status[client.InstanceStatus](t, w, "/v1/instances/default/api/vm-a/api"); st.Down != "no mesh-proxy" {
		t.Errorf("instance on vm-a: %+v", st)
	}
	if st := status[client.InstanceStatus](t, w, "/v1/instances/default/api/vm-b/api"); st.Down != "" {
		t.Errorf("instance on vm-b: %+v", st)
	}

	// A host that is out of touch says nothing any more.
	w.update(t, func(tx *state.Tx) error {
		return state.Leases.Put(tx, "vm-a", catalog.Lease{Server: "s1", Session: "a", Lost: true})
	})
	if st := status[client.ServiceStatus](t, w, "/v1/services/default/api"); st.Stale != 1 || st.Down != 0 || len(st.Problems) != 1 {
		t.Errorf("with vm-a out of touch: %+v", st)
	}
}

// TestCloneIsSeen: the node whose identity another host has says so, as long as that tries.
func TestCloneIsSeen(t *testing.T) {
	t.Parallel()
	w := newWorld(t)
	w.host(t, "vm-a")
	w.update(t, func(tx *state.Tx) error {
		return state.Leases.Put(tx, "vm-a", catalog.Lease{Server: "s1", Session: "a", Rivals: []catalog.Rival{
			{Session: "b", Address: "10.0.0.9", Seen: time.Now()},
			{Session: "c", Address: "10.0.0.8", Seen: time.Now().Add(-time.Hour)},
		}})
	})
	st := status[client.NodeStatus](t, w, "/v1/nodes/vm-a")
	if len(st.Problems) != 1 || st.Problems[0].Code != catalog.ProblemClone || !strings.Contains(st.Problems[0].Text, "10.0.0.9") {
		t.Errorf("%+v", st.Problems)
	}
}

// TestMendedProblemsAreWatched: a watch of services is told when a host that runs none of
// them has nothing to say about them any more.
func TestMendedProblemsAreWatched(t *testing.T) {
	t.Parallel()
	w := newWorld(t)
	w.host(t, "vm-b")
	far := catalog.Problem{Code: catalog.ProblemUnreachable, Severity: catalog.SeverityError, Service: "default/api", Node: "vm-b", Text: "no way to vm-b"}
	report := func(problems ...catalog.Problem) {
		w.update(t, func(tx *state.Tx) error {
			if err := state.Leases.Put(tx, "vm-c", catalog.Lease{Server: "s1", Session: "a"}); err != nil {
				return err
			}
			return state.NodeStatuses.Put(tx, "vm-c", catalog.NodeStatus{Problems: problems})
		})
	}
	services := w.watch(t, client.KindService, client.Selection{})
	services.want("reset", `put api {"instances":1,"healthy":1,"stale":0}`, "position")
	report(far)
	services.want(`put api {"instances":1,"healthy":1,"stale":0,"problems":[`, "position")
	report()
	services.want(`put api {"instances":1,"healthy":1,"stale":0}`, "position")
}

// TestExplainTellsOfBrokenHosts: a request that policy allows does not arrive where the
// host of either side is broken, and the explanation says so.
func TestExplainTellsOfBrokenHosts(t *testing.T) {
	t.Parallel()
	w := newWorld(t)
	down := catalog.Problem{Code: catalog.ProblemProxyDown, Severity: catalog.SeverityDown, Text: "no mesh-proxy"}
	w.host(t, "vm-a", down)
	w.do(t, http.MethodPut, "/v1/intentions/default/api/default/api", `{"source":"api","destination":"api","action":"allow"}`, http.StatusOK, nil)
	var e client.Explanation
	w.do(t, http.MethodPost, "/v1/explain", `{"source":"api","destination":"api"}`, http.StatusOK, &e)
	var text strings.Builder
	for _, f := range e.Facts {
		text.WriteString(f.Mark + " " + f.Text + "\n")
	}
	for _, want := range []string{
		"fail service api cannot make calls: none of its hosts is healthy\n", "fail service api: none of 1 instances is healthy\n", "warn node vm-a: no mesh-proxy\n",
	} {
		if !strings.Contains(text.String(), want) {
			t.Errorf("no %q in\n%s", want, text.String())
		}
	}
	if e.Works || !e.Access.Allowed {
		t.Errorf("works %v, allowed %v", e.Works, e.Access.Allowed)
	}
}

// TestExplainKnowsWhatEnvoyCloses: an intention doesn't help where only Envoys have the port, and keep it closed.
func TestExplainKnowsWhatEnvoyCloses(t *testing.T) {
	t.Parallel()
	w := newWorld(t)
	w.update(t, func(tx *state.Tx) error {
		return state.Clusters.Put(tx, state.Singleton{}, state.Cluster{FeatureLevel: catalog.FeatureLevel})
	})
	api := catalog.Name{Namespace: catalog.DefaultNamespace, Name: "api"}
	host := func(node, program string) {
		w.host(t, node)
		w.update(t, func(tx *state.Tx) error {
			ports := []catalog.InstancePort{{Name: "main", Port: 8125}}
			return errors.Join(
				state.Services.Put(tx, api, catalog.Service{Name: "api", Ports: []catalog.ServicePort{{Name: "main", Protocol: catalog.ProtocolUDP}}}),
				state.Instances.Put(tx, catalog.InstanceKey{Service: api, Node: node, ID: "api"}, catalog.Instance{Service: "api", ID: "api", Node: node, Ports: ports}),
				state.NodeStatuses.Put(tx, node, catalog.NodeStatus{Joined: time.Now(), Proxy: program}),
			)
		})
	}
	want := func(mark string, works bool) {
		t.Helper()
		var e client.Explanation
		w.do(t, http.MethodPost, "/v1/explain", `{"source":"api","destination":"api"}`, http.StatusOK, &e)
		if last := e.Facts[len(e.Facts)-1]; last.Mark != mark || !strings.HasSuffix(last.Text, "closed (on vm-a)") || e.Works != works {
			t.Errorf("works %v: %v", e.Works, e.Facts)
		}
	}
	host("vm-a", catalog.ProgramEnvoy)
	w.do(t, http.MethodPut, "/v1/intentions/default/api/default/api", `{"source":"api","destination":"api","action":"allow"}`, http.StatusOK, nil)
	want(client.FactFail, false)
	host("vm-b", "")
	want(client.FactWarn, true)
}

// TestExplainKnowsThatEnvoyTakesNoToken: the intention allows a call with a good token, but only mesh-proxy can check one.
func TestExplainKnowsThatEnvoyTakesNoToken(t *testing.T) {
	t.Parallel()
	w := newWorld(t)
	w.update(t, func(tx *state.Tx) error {
		return state.Clusters.Put(tx, state.Singleton{}, state.Cluster{FeatureLevel: catalog.FeatureLevel})
	})
	const signer = jwttest.Signer("sso")
	keys, err := json.Marshal(map[string][]jwt.Key{"keys": {signer.Key()}})
	if err != nil {
		t.Fatal(err)
	}
	w.do(t, http.MethodPut, "/v1/jwt_providers/sso", fmt.Sprintf(`{"name":"sso","issuer":%q,"jwks":%q}`, jwttest.Issuer, keys), http.StatusOK, nil)
	w.host(t, "vm-a")
	w.update(t, func(tx *state.Tx) error {
		api, ports := catalog.Name{Namespace: catalog.DefaultNamespace, Name: "api"}, []catalog.InstancePort{{Name: "main", Port: 8080}}
		return errors.Join(
			state.Services.Put(tx, api, catalog.Service{Name: "api", Ports: []catalog.ServicePort{{Name: "main", Protocol: catalog.ProtocolHTTP}}}),
			state.Instances.Put(tx, catalog.InstanceKey{Service: api, Node: "vm-a", ID: "api"}, catalog.Instance{Service: "api", ID: "api", Node: "vm-a", Ports: ports}),
		)
	})
	question := fmt.Sprintf(`{"source":"api","destination":"api","method":"GET","path":"/","headers":{"authorization":["Bearer %s"]}}`,
		signer.Token(time.Now().Add(time.Hour), `"aud":"api"`))
	const token, allow = `"jwt":{"provider":"sso","audiences":["api"]}`, `{"action":"allow","path_prefix":"/"}`
	for terms, onEnvoy := range map[string]bool{
		`"action":"allow",` + token:                                                                             false,
		`"rules":[{"action":"allow",` + token + `}]`:                                                            false,
		`"rules":[{"action":"allow",` + token + `},{"action":"allow","methods":["GET"]}]`:                       true,
		`"rules":[{"action":"allow","methods":["OPTIONS"]},{"action":"allow",` + token + `}]`:                   false,
		`"rules":[{"action":"deny","headers":[{"name":"x-request-id","exact":"1"}]},` + allow + `]`:             false,
		`"rules":[{"action":"deny","path":"/x","headers":[{"name":"x-request-id","exact":"1"}]},` + allow + `]`: true,
	} {
		w.do(t, http.MethodPut, "/v1/intentions/default/api/default/api", `{"source":"api","destination":"api",`+terms+`}`, http.StatusOK, nil)
		for program, works := range map[string]bool{"": true, catalog.ProgramEnvoy: onEnvoy} {
			w.update(t, func(tx *state.Tx) error {
				return state.NodeStatuses.Put(tx, "vm-a", catalog.NodeStatus{Joined: time.Now(), Proxy: program})
			})
			var e client.Explanation
			w.do(t, http.MethodPost, "/v1/explain", question, http.StatusOK, &e)
			if !e.Access.Allowed || e.Works != works || (e.Verdict == "ALLOWED") != works {
				t.Errorf("%s, proxy %q: %s: %v", terms, program, e.Verdict, e.Facts)
			}
		}
	}
}
