package plan_test

import (
	"testing"

	"github.com/meshd/meshd/agent/plan"
	"github.com/meshd/meshd/agent/view"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/proxy"
)

// TestTraffic covers what tests/model/routes does not: limits, callers and the callee's side.
func TestTraffic(t *testing.T) {
	t.Parallel()
	web, api := catalog.Name{Namespace: "default", Name: "web"}, catalog.Name{Namespace: "default", Name: "api"}
	upstream := catalog.Upstream{Service: "api", LocalPort: 2, Limits: catalog.Limits{Requests: 99, Pending: 1}, Retry: catalog.Retry{Attempts: 1}}
	built, problems := plan.Build(plan.Inputs{
		TrustDomain: "mesh.test", Zone: "a", Definitions: []catalog.Definition{{Name: "web", Port: 1, Upstreams: []catalog.Upstream{upstream}}},
		View: view.NewSnapshot(catalog.Position{}, map[view.Topic]map[string][]byte{
			view.Intentions(web): {},
			view.Traffic(web):    {"policy": []byte(`{"name":"web","deadline":"follow"}`), "route": []byte(`{"name":"web","override_from":["api"]}`)},
			view.Upstream(web, api): {
				"service": []byte(`{"name":"api","ports":[{"name":"http"}]}`),
				"policy":  []byte(`{"name":"api","limits":{"requests":10,"pending":10}}`),
				"callers": []byte(`{"count":8,"zones":{"a":0.25,"b":0.75}}`),
			},
		}),
	})
	if len(problems) > 0 {
		t.Errorf("problems: %v", problems)
	}
	parts, err := proxy.Split(built)
	if err != nil {
		t.Fatal(err)
	}
	for _, p := range parts {
		if p.Kind == proxy.PartPolicy && string(p.JSON) != `{"service":"default/web","intentions":[]}` {
			t.Errorf("the policy's own part has the callee's settings: %s", p.JSON)
		}
	}
	config, err := proxy.Assemble(parts)
	if err != nil {
		t.Fatal(err)
	}
	if callee := config.Policies[0].Traffic[catalog.DefaultPort]; !callee.Follow || !callee.OverrideFrom.Has(api) {
		t.Errorf("callee: %+v", callee)
	}
	c := config.Clusters[0]
	if c.Limits != (catalog.Limits{Requests: 10, Pending: 1}) || c.Traffic.Retry.Attempts != 1 || c.Callers != 8 || c.ZoneCallers != 0.25 || c.Traffic.Rules != nil {
		t.Errorf("cluster: %+v", c)
	}
}
