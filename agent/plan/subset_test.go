package plan_test

import (
	"slices"
	"testing"

	"github.com/meshd/meshd/agent/plan"
	"github.com/meshd/meshd/agent/view"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/proxy"
)

func TestStaleInstanceLeavesSubsetsThatReadTags(t *testing.T) {
	t.Parallel()

	for member, want := range map[string]string{"a primary": "any,meta,tag", "a primary stale": "meta"} {
		items := databaseItems(t, member)
		delete(items, "roles")
		items["full-policy"] = []byte(`{"name":"db","subset_rules":[{"name":"tag","not_tags":["replica"]},
			{"name":"any","any_of":[{"not_tags":["replica"]}]},{"name":"meta","meta_keys":["role"]}]}`)

		config, _ := databasePlan(t, items, catalog.Upstream{})
		cluster := config.Clusters[0]

		if len(cluster.Endpoints) != 1 || cluster.Endpoints[0].Subsets != want {
			t.Errorf("%s: got %+v, want the subsets %s", member, cluster.Endpoints, want)
		}

		if cluster.NonMembers != nil {
			t.Errorf("%s: sessions are closed for %v", member, cluster.NonMembers)
		}
	}
}

func TestSessionsCloseWhenARemoteInstanceLeavesASubset(t *testing.T) {
	t.Parallel()

	const spec = `{"name":"db","ports":[{"name":"default","protocol":"tcp"}]}`

	web := catalog.Definition{Name: "web", Upstreams: []catalog.Upstream{{Service: "east:db", LocalPort: 9191}}}
	config, _ := plan.Build(plan.Inputs{
		TrustDomain: "mesh.example.com", Bundle: bundle(t), Definitions: []catalog.Definition{web},
		View: view.NewSnapshot(catalog.Position{}, map[view.Topic]map[string][]byte{
			view.Peers(): {"east": []byte(`{"trust_domain":"east.test"}`)},
			view.UpstreamOf(web.Ref(), web.Upstreams[0]): {"import": []byte(`{"spec":` + spec + `,"instances":[
				{"node":"a","id":"db","address":"10.1.0.1:7443","ports":[{"name":"default","outside":["primary"]}]},
				{"node":"b","id":"db","address":"10.1.0.2:7443","ports":[{"name":"default","subsets":["primary"]}]}]}`)},
		}),
	})

	if got := config.Clusters[0].NonMembers; len(got) != 1 || !slices.Equal(got["primary"], []string{"east:a/db"}) {
		t.Errorf("sessions are closed for %v, want only the primary's on east:a", got)
	}
}

func TestDeniedDestinationHasNoFailoverRule(t *testing.T) {
	t.Parallel()

	for _, denied := range []bool{false, true} {
		items := databaseItems(t, "a replica")
		delete(items, "roles")
		items["route"] = []byte(`{"name":"db","rules":[{"to":[{"service":"main"}]}]}`)
		items["full-policy"] = []byte(`{"name":"db","failover_rules":[{"from":{"service":"main"},"to":[{}]}]}`)
		items["other/default/main/service"] = []byte(`{"name":"main","ports":[{"name":"default","protocol":"tcp"}]}`)

		if denied {
			items["other/default/main/denied"] = []byte(`{}`)
		}

		config, _ := databasePlan(t, items, catalog.Upstream{})
		failsOver := func(c proxy.Cluster) bool { return len(c.Traffic.Settings.FailoverRules) > 0 }

		if got := slices.ContainsFunc(config.Clusters, failsOver); got == denied {
			t.Errorf("denied: %t, fails over: %t", denied, got)
		}
	}
}

func TestUnreadableRoutingFailsCalls(t *testing.T) {
	t.Parallel()

	for _, item := range []string{"route", "policy"} {
		items := databaseItems(t, "a primary")
		items[item] = []byte(`{"name":"db","from_a_later_release":true}`)

		config, _ := databasePlan(t, items, catalog.Upstream{})
		if cluster := config.Clusters[0]; cluster.Denied == "" || len(cluster.Endpoints) > 0 {
			t.Errorf("unreadable %s: calls go to %+v", item, cluster.Endpoints)
		}
	}
}
