package plan_test

import (
	"slices"
	"testing"

	"github.com/meshd/meshd/catalog"
)

func TestStandbyNodesAreUnusableButNotStale(t *testing.T) {
	t.Parallel()

	items := databaseItems(t, "a primary", "b replica critical", "c replica critical stale", "d replica stale")
	config, _ := databasePlan(t, items, catalog.Upstream{})

	got := config.Clusters[0].StandbyNodes
	if !slices.Equal(got, []string{"b"}) {
		t.Errorf("standby nodes are %v, want only b", got)
	}
}
