package outage

import (
	"encoding/json"
	"net/netip"
	"slices"
	"testing"

	"github.com/meshd/meshd/agent/view"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/catalog/peers"
	"github.com/meshd/meshd/tests/testutil/check"
)

func TestOverlay(t *testing.T) {
	t.Parallel()

	instance := func(node string) []byte {
		return []byte(`{"service":"db","id":"db","node":"` + node + `","mesh_address":"10.0.0.2:7443","ports":[{"name":"sql","port":5432}]}`)
	}

	const prefix = "other/default/db/"

	topic := view.Gateway(catalog.Name{Namespace: "default", Name: "edge"})
	reported := view.NewSnapshot(catalog.Position{}, view.Edits{
		topic: {
			prefix + "service":             []byte(`{"name":"db"}`),
			prefix + "roles":               []byte(`[{"name":"primary"}]`),
			prefix + "returning/off/db":    instance("off"),
			prefix + "instance/drained/db": instance("drained"),
			prefix + "status/drained/db":   []byte(`{"health":"critical","drain":true}`),
		},
		view.Listed(): {"node/off": []byte(`["10.0.0.2"]`)},
		view.Peers():  {"east": []byte(`{"near":{"service":"default/gw"},"far":{"service":"default/gw"},"drained":["a","b"],"returning":{"a":"10.0.0.3:7444"}}`)},
	})

	candidates := findCandidates(reported)
	if len(candidates) != 1 || candidates[0].instance.Node != "off" {
		t.Fatalf("candidates: %+v, want only the instance that shut down", candidates)
	}

	seen := overlay(true, []target{candidates[0].target()})(reported)

	if _, ok := reported.Get(topic, prefix+"instance/off/db"); ok {
		t.Error("the overlay changed the servers' snapshot")
	}

	if _, ok := seen.Listing(nil).ByAddress[netip.MustParseAddrPort("10.0.0.2:5432")]; !ok {
		t.Error("calls to the instance's address aren't captured")
	}

	var lease catalog.Lease

	raw, _ := seen.Get(topic, prefix+"lease/off")
	check.NoError(t, json.Unmarshal(raw, &lease))

	if !lease.Lost {
		t.Error("the instance's old role counts as current")
	}

	var route peers.Route

	raw, _ = seen.Get(view.Peers(), "east")
	check.NoError(t, json.Unmarshal(raw, &route))

	if !slices.Equal(route.Near.Addresses, []string{"10.0.0.3:7444"}) || !slices.Equal(route.Drained, []string{"b"}) {
		t.Errorf("route: %+v, want gateway a in use and b drained", route)
	}
}

func TestReturningInstanceHasStaleTags(t *testing.T) {
	t.Parallel()

	db := catalog.Name{Namespace: "default", Name: "db"}
	topic := view.Upstream(db, db)
	reported := view.NewSnapshot(catalog.Position{}, view.Edits{topic: {
		"full-policy": []byte(`{"name":"db","subset_rules":[{"name":"primary","tags":["primary"]}]}`),
		"returning/off/db": []byte(`{"service":"db","id":"db","node":"off","mesh_address":"10.0.0.2:7443",
			"tags":["primary"],"ports":[{"name":"sql","port":5432}]}`),
	}})

	restored := overlay(true, []target{findCandidates(reported)[0].target()})(reported)
	raw, _ := restored.Get(topic, "lease/off")

	var lease catalog.Lease
	if err := json.Unmarshal(raw, &lease); err != nil || !lease.Lost {
		t.Errorf("the lease is %q, want a lost one", raw)
	}
}
