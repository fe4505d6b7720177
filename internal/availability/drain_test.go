package availability_test

import (
	"testing"

	"github.com/google/go-cmp/cmp"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/catalog/traffic"
	"github.com/meshd/meshd/internal/availability"
)

func TestDrainWarnsAboutTheLastHolderOfARole(t *testing.T) {
	t.Parallel()

	db := catalog.Name{Namespace: "default", Name: "db"}
	roles := traffic.Roles{{Name: "primary"}}

	var instances []availability.Instance
	for node, role := range map[string]string{"vm-1": "primary", "vm-2": "standby"} {
		instances = append(instances, availability.Instance{State: availability.Serving, Instance: catalog.Instance{
			Node: node, ID: "one", Meta: map[string]string{catalog.MetaRole: role},
			Ports: []catalog.InstancePort{{Name: "sql", Port: 5432}},
		}})
	}

	for node, want := range map[string][]string{
		"vm-1": {"service db has no other healthy instance with the role primary: a drain doesn't move the role, so new calls for it will fail"},
		"vm-2": nil,
	} {
		got := availability.DrainWarnings(db, roles, instances, catalog.InstanceKey{Node: node})
		if diff := cmp.Diff(want, got); diff != "" {
			t.Errorf("draining %s (-want +got):\n%s", node, diff)
		}
	}
}
