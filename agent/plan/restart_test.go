package plan_test

import (
	"testing"

	"github.com/meshd/meshd/agent/plan"
	"github.com/meshd/meshd/agent/view"
	"github.com/meshd/meshd/catalog"
)

func TestLastResortHasOnlyStoppedApplications(t *testing.T) {
	t.Parallel()

	const stopped = `{"name":"listening","health":"critical","code":"stopped","output":"no longer listening on 127.0.0.1:5432"}`

	status := func(checks string) string { return `{"health":"critical","checks":[` + checks + `]}` }

	for name, test := range map[string]struct {
		key, value, subset string
		offline            bool
		want               int
	}{
		"stopped":         {want: 1},
		"selected subset": {subset: "primary", want: 1},
		"other subset":    {subset: "replica"},
		"offline":         {offline: true},
		"passing check":   {key: "status/a/db", value: status(stopped + `,{"name":"disk","health":"passing"}`), want: 1},
		"failing check":   {key: "status/a/db", value: status(stopped + `,{"name":"disk","health":"critical"}`)},
		"same name":       {key: "status/a/db", value: status(`{"name":"listening","health":"critical","output":"HTTP 500"}`)},
		"drained":         {key: "status/a/db", value: `{"health":"critical","drain":true,"checks":[` + stopped + `]}`},
		"stale":           {key: "lease/a", value: `{"lost":true}`},
		"roles":           {key: "roles", value: `[{"name":"primary","exclusive":true}]`},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()

			items := databaseItems(t, "a primary")
			delete(items, "roles")
			items["status/a/db"] = []byte(status(stopped))
			items[test.key] = []byte(test.value)

			upstream := catalog.Upstream{Service: "db", LocalPort: 9191, Subset: test.subset}
			web := catalog.Definition{Name: "web", Upstreams: []catalog.Upstream{upstream}}
			topics := map[view.Topic]map[string][]byte{view.Upstream(web.Ref(), upstream.Ref()): items}
			config, _ := plan.Build(plan.Inputs{
				TrustDomain: "mesh.example.com", Bundle: bundle(t), Definitions: []catalog.Definition{web},
				View: view.NewSnapshot(catalog.Position{}, topics), Offline: test.offline,
			})

			cluster := config.Clusters[len(config.Clusters)-1]
			if len(cluster.LastResort) != test.want || len(cluster.Endpoints) > 0 {
				t.Errorf("endpoints are %v and the last resort is %v, want 0 and %d", cluster.Endpoints, cluster.LastResort, test.want)
			}
		})
	}
}
