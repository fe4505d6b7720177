package plan_test

import (
	"slices"
	"testing"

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
