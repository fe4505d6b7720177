// Package routes_test holds the decision of proxies and that of explain to a reference.
package routes_test

import (
	"cmp"
	"encoding/json"
	"errors"
	"log/slog"
	"os"
	"slices"
	"strconv"
	"strings"
	"sync"
	"testing"

	"github.com/meshd/meshd/agent/plan"
	"github.com/meshd/meshd/agent/view"
	"github.com/meshd/meshd/ca/spiffe"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/catalog/traffic"
	"github.com/meshd/meshd/intentions"
	"github.com/meshd/meshd/proxy"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/explain"
	"github.com/meshd/meshd/server/state"
	"github.com/meshd/meshd/server/store"
	"github.com/meshd/meshd/tests/model/routes/reference"
	"github.com/meshd/meshd/tests/testutil/check"
)

const trustDomain = "mesh.test"

func name(service string) catalog.Name { return check.Must(catalog.ParseName(service)) }

// TestAgree decides random requests in ROUTES random meshes three times: by the router of
// the plan that an agent makes, by explain, and by the reference. TestRoutesAgree of
// tests/e2e does the same with real programs, less often.
func TestAgree(t *testing.T) {
	const each = 4
	defaultMeshes := "1000"
	if testing.Short() {
		defaultMeshes = "250"
	}

	meshes := check.Must(strconv.ParseUint(cmp.Or(os.Getenv("ROUTES"), defaultMeshes), 10, 64))
	st := state.New(store.NewMemory(), slog.New(slog.DiscardHandler))
	var running sync.WaitGroup
	running.Go(func() { _ = st.Run(t.Context()) })
	t.Cleanup(running.Wait)
	<-st.Ready()
	seen := map[traffic.Reason]int{}
	for seed := range meshes {
		dice := reference.NewDice(seed)
		mesh, items := dice.Mesh(), map[string][]byte{}
		check.Must(st.Update(t.Context(), func(tx *state.Tx) error { return write(tx, mesh, items) }))
		callers := callersOf(t, items)
		for range each {
			r := dice.Request()
			want := mesh.Decide(r)
			rule, ways := explained(st.Snapshot(), r)
			agrees := rule == want.Rule && slices.Equal(ways, want.AnyHost)
			// If a name without instances can't serve sessions, a question without a request is about HTTP.
			sessionFails := r.Method == "" && want.Rule < 0 && want.AnyHost[0].Instances == ""
			aboutHTTP := sessionFails && rule >= 0 && explain.ServiceStatus(st.Snapshot(), name("api")).Routed
			if !agrees && !aboutHTTP {
				t.Fatalf("seed %d, %+v\nexplain: rule %d, %+v\nwant %+v\n%s", seed, r, rule, ways, want, check.Must(json.Marshal(mesh)))
			}
			rule, way, why := callers[r.Port].decide(r, dice.Uint64())
			among := slices.ContainsFunc(want.Ways, func(w reference.Way) bool { w.Percent = 0; return w == way })
			if rule != want.Rule || (why == traffic.ByRedirect) != (want.Ways == nil) || want.Ways != nil && !among {
				t.Fatalf("seed %d, %+v\nproxy: rule %d, %+v by %s\nwant %+v\n%s", seed, r, rule, way, why, want, check.Must(json.Marshal(mesh)))
			}
			seen[why]++
		}
	}
	if len(seen) != 6 {
		t.Errorf("not every reason came up: %v", seen)
	}
	t.Logf("%d requests in %d meshes agree: %v", meshes*each, meshes, seen)
}

// TestEveryConditionIsGenerated fails for a route condition that TestAgree would never exercise.
func TestEveryConditionIsGenerated(t *testing.T) {
	t.Parallel()
	missing := traffic.MatchDescriptions()
	var visit func(key string, value any)
	visit = func(key string, value any) {
		switch v := value.(type) {
		case []any:
			for _, element := range v {
				visit(key, element)
			}
		case map[string]any:
			for field, child := range v {
				if key == "match" {
					delete(missing, field)
				}
				visit(field, child)
			}
		}
	}
	for seed := range uint64(200) {
		var mesh any
		check.NoError(t, json.Unmarshal(check.Must(json.Marshal(reference.NewDice(seed).Mesh())), &mesh))
		visit("", mesh)
	}
	for key := range missing {
		t.Errorf("%s: generate it in reference/random.go, and evaluate it in reference/reference.go", key)
	}
}

// write puts a mesh into the state, and into items, which stand in for the server's topic.
func write(tx *state.Tx, m reference.Mesh, items map[string][]byte) error {
	item := func(service, key string, v any) []byte {
		raw := check.Must(json.Marshal(v))
		if service == "api" {
			items[key] = raw
		} else if !m.PayDenied || key == "service" {
			items["other/default/pay/"+key] = raw
		}
		return raw
	}
	err := errors.Join(state.Clusters.Put(tx, state.Singleton{}, state.Cluster{FeatureLevel: catalog.FeatureLevel}),
		state.Leases.Put(tx, "vm-b", catalog.Lease{}), state.Routes.PutRaw(tx, name("api"), item("api", "route", m.Route)))
	for service, policy := range m.Policies {
		i := intentions.Intention{Source: "web", Destination: service, Action: intentions.Allow}
		if service == "pay" && m.PayDenied {
			i.Action, items["other/default/pay/denied"] = intentions.Deny, []byte("{}")
		}
		spec := reference.Object{"name": service, "ports": []reference.Object{{"name": "admin"}, {"name": "main", "default": true}}}
		err = errors.Join(err, state.Intentions.Put(tx, check.Must(i.Key()), i), state.Services.PutRaw(tx, name(service), item(service, "service", spec)),
			state.ServicePolicies.PutRaw(tx, name(service), item(service, "policy", policy)))
	}
	for key := range state.Instances.All(tx) {
		state.Instances.Delete(tx, key)
	}
	for _, one := range m.Instances {
		i := catalog.Instance{
			Service: one.Service, ID: one.ID, Node: "vm-b", MeshAddress: "127.0.0.1:7443", Meta: one.Meta,
			Ports: []catalog.InstancePort{{Name: "main", Port: 1}, {Name: "admin", Port: 2}},
		}
		status := catalog.InstanceStatus{Health: catalog.HealthCritical}
		if one.Healthy {
			status.Health = catalog.HealthPassing
		}
		err = errors.Join(err, state.Instances.PutRaw(tx, i.Key(), item(i.Service, "instance/vm-b/"+i.ID, i)),
			state.InstanceStatuses.PutRaw(tx, i.Key(), item(i.Service, "status/vm-b/"+i.ID, status)))
	}
	return err
}

func wayOf(w client.Way) reference.Way {
	return reference.Way{
		Service: w.Service.Name, Port: w.Port, Subset: w.Subset, Instances: strings.ReplaceAll(strings.Join(w.Instances, " "), "vm-b/", ""),
		Request: w.Timeouts.Request.String(), PerTry: w.Timeouts.PerTry.String(), Attempts: w.Retry.Attempts, Balance: string(w.Balance), Percent: w.Percent,
	}
}

func explained(s *state.Snapshot, r reference.Request) (rule int, ways []reference.Way) {
	q := explain.Question{State: s, TrustDomain: trustDomain, Path: r.Path, Query: r.Query}
	q.Source, q.Destination, q.Port = spiffe.Service(trustDomain, "default", "web"), name("api"), r.Port
	if r.Method != "" {
		r.Header.Set("Host", r.Host)
		q.HTTP = &intentions.HTTPRequest{Method: r.Method, Path: check.Must(intentions.NormalizePath(r.Path)), Headers: explain.Headers(r.Header)}
	}
	routing := q.Explain(client.Rollout{}).Routing
	for _, w := range routing.Ways {
		ways = append(ways, wayOf(w))
	}
	return routing.Rule, ways
}

// A caller is what a proxy makes of one cluster of its plan.
type caller struct {
	router    *traffic.Router
	instances map[int][]string
}

func (c caller) Usable(target int) bool { return len(c.instances[target]) > 0 }

func callersOf(t *testing.T, items map[string][]byte) map[string]caller {
	t.Helper()
	config, problems := plan.Build(plan.Inputs{
		TrustDomain: trustDomain,
		Definitions: []catalog.Definition{{Name: "web", Upstreams: []catalog.Upstream{{Service: "api", LocalPort: 1}, {Service: "api", Port: "admin", LocalPort: 2}}}},
		View: view.NewSnapshot(catalog.Position{}, map[view.Topic]map[string][]byte{
			view.Upstream(name("web"), name("api")): items, view.Node(): {"spec": []byte(`{"name":"vm-a"}`)},
		}),
	})
	if len(problems) > 0 {
		t.Fatal(problems)
	}
	clusters, callers := map[string]proxy.Cluster{}, map[string]caller{}
	for _, c := range check.Must(proxy.Assemble(check.Must(proxy.Split(config)))).Clusters {
		clusters[c.Name] = c
	}
	for _, l := range config.Listeners {
		called := clusters[l.Cluster]
		c := caller{check.Must(called.Router()), map[int][]string{}}
		for i, target := range c.router.Targets {
			cluster, ok := clusters[called.ClusterOf(target)]
			if !ok {
				t.Fatalf("the plan lacks %v", target)
			}
			for _, e := range cluster.Endpoints {
				if e.In(target.Subset) {
					c.instances[i] = append(c.instances[i], e.Instance)
				}
			}
		}
		callers[called.Port] = c
	}
	return callers
}

func (c caller) decide(r reference.Request, random uint64) (int, reference.Way, traffic.Reason) {
	req := traffic.Request{Method: r.Method, Host: r.Host, Query: r.Query, Headers: explain.Headers(r.Header), Override: r.Header.Get("Mesh-Route"), Random: random}
	req.Path, _ = intentions.NormalizePath(r.Path) // a connection has none
	choice, why := c.router.Decide(&req, c)
	w := client.Way{Target: c.router.Targets[choice.Target], Instances: c.instances[choice.Target], Timeouts: choice.Timeouts, Balance: choice.Balance}
	if w.Retry.Attempts = 1; choice.Retries.Covers(&req) {
		w.Retry.Attempts = choice.Retries.Attempts
	}
	return choice.Action.Index, wayOf(w), why
}
