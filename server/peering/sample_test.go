package peering_test

import (
	"encoding/json"
	"errors"
	"fmt"
	"slices"
	"testing"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/catalog/peers"
	"github.com/meshd/meshd/server/internal/capacity"
	"github.com/meshd/meshd/server/meshpb"
	"github.com/meshd/meshd/server/peering"
	"github.com/meshd/meshd/server/state"
	"github.com/meshd/meshd/tests/testutil/check"
)

func TestExportOfAServiceOn5000Hosts(t *testing.T) {
	t.Parallel()

	const hosts, batch = 5000, 50
	m := newMesh(t, "a", nil)
	api := catalog.Definition{Name: "api", Namespace: "default", Port: 8080}
	m.write(func(tx *state.Tx) error {
		policy := `{"name":"api","namespace":"default","subset_rules":[{"name":"canary","tags":["4999"]}]}`
		return errors.Join(
			state.Services.Put(tx, api.Ref(), api.Service()),
			state.ServicePolicies.PutRaw(tx, api.Ref(), []byte(policy)),
			state.Peers.PutRaw(tx, "other", []byte(`{"name":"other"}`)),
			state.Exports.PutRaw(tx, api.Ref(), []byte(`{"name":"api","namespace":"default","to":["other"]}`)))
	})
	for first := 0; first < hosts; first += batch {
		m.write(func(tx *state.Tx) (err error) {
			for i := first; i < first+batch; i++ {
				api.ID = fmt.Sprintf("task-%0110d", i) // as long as a scheduler's
				api.Tags = []string{fmt.Sprint(i)}
				instance := api.Instance(fmt.Sprintf("vm-%040d", i), "192.0.2.1:7443")
				err = errors.Join(err, state.Instances.Put(tx, instance.Key(), instance))
			}
			return err
		})
	}
	snapshot := m.state.Snapshot()

	reach, _ := peering.Reach(snapshot, peers.Peer{}.GatewayRef(), api.Ref())
	if len(check.Must(json.Marshal(reach))) > meshpb.MaxItem {
		t.Error("the item is too large for a mesh gateway's agent")
	}

	var exported peers.Service
	received := check.Must(peering.Clean(api.Ref(), m.Export("other", api.Ref())))
	check.NoError(t, json.Unmarshal(received, &exported))

	canaries := 0
	for _, instance := range exported.Instances {
		port := instance.Ports[0]
		canaries += len(port.Subsets)
		if slices.Contains(port.Outside, "canary") == slices.Contains(port.Subsets, "canary") {
			t.Fatalf("the instance on %s is in %q, and outside %q", instance.Node, port.Subsets, port.Outside)
		}
		if !slices.ContainsFunc(reach.Instances, func(i peers.Instance) bool { return i.ID == instance.ID }) {
			t.Fatalf("the mesh gateway doesn't know the exported instance on %s", instance.Node)
		}
	}
	if canaries != 1 || len(exported.Instances) < 400 {
		t.Errorf("exported %d instances with %d canaries", len(exported.Instances), canaries)
	}

	alerts := capacity.Alerts(peering.Usage(snapshot)...)
	if len(alerts) != 1 || alerts[0].ID != "capacity/export/default/api" {
		t.Errorf("alerts: %+v", alerts)
	}
}
