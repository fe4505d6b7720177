package plan_test

import (
	"testing"

	"github.com/meshd/meshd/agent/plan"
	"github.com/meshd/meshd/agent/view"
	"github.com/meshd/meshd/catalog"
)

func TestSelectionIsMarkedAsUnrouted(t *testing.T) {
	web := catalog.Definition{Name: "web", Upstreams: []catalog.Upstream{
		{Service: "api", LocalPort: 9191},
		{Service: "api", LocalPort: 9192, Subset: "v1"},
	}}
	seen := view.NewSnapshot(catalog.Position{Generation: "g", Revision: 1}, map[view.Topic]map[string][]byte{
		view.Upstream(web.Ref(), web.Upstreams[0].Ref()): {
			"service": []byte(`{"name":"api","ports":[{"name":"web","protocol":"http"}]}`),
			"policy":  []byte(`{"name":"api","subsets":{"v1":{"version":"v1"}}}`),
			"route":   []byte(`{"name":"api","rules":[{"name":"all","rate_limit":{"total":"1/m"}}]}`),
		},
	})

	config, problems := plan.Build(plan.Inputs{
		TrustDomain: "mesh.example.com", Bundle: bundle(t), MeshListen: ":7443", Definitions: []catalog.Definition{web}, View: seen,
	})
	if len(config.Clusters) != 2 {
		t.Fatalf("got %d clusters, want 2; problems: %v", len(config.Clusters), problems)
	}

	for _, c := range config.Clusters {
		selected := c.Traffic.Settings.DefaultSubset == "v1"
		if c.Traffic.Unrouted != selected {
			t.Errorf("%s: Unrouted is %t, want %t", c.Name, c.Traffic.Unrouted, selected)
		}
	}
}
