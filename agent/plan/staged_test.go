package plan_test

import (
	"testing"

	"github.com/meshd/meshd/agent/plan"
	"github.com/meshd/meshd/agent/view"
	"github.com/meshd/meshd/catalog"
)

func TestStagedPortsNeedConsent(t *testing.T) {
	t.Parallel()

	for _, adoptable := range []bool{false, true} {
		db := catalog.Definition{Name: "db", Port: 5432, Adoptable: adoptable}

		config, _ := plan.Build(plan.Inputs{
			TrustDomain: "mesh.test", Definitions: []catalog.Definition{db},
			View: view.NewSnapshot(catalog.Position{}, map[view.Topic]map[string][]byte{
				view.Traffic(db.Ref()): {"adoption": []byte(`{"name":"db","stage":"seen","gateways":["edge"]}`)},
			}),
		})

		if len(config.Inbounds) != 1 {
			t.Fatalf("adoptable = %t: got %d inbounds, want 1", adoptable, len(config.Inbounds))
		}

		in := config.Inbounds[0]
		if in.Staged != adoptable || (len(in.AddressRelays) == 1) != adoptable {
			t.Errorf("adoptable = %t: staged is %t, with the relays %v", adoptable, in.Staged, in.AddressRelays)
		}
	}
}
