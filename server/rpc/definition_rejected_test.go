package rpc_test

import (
	"testing"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/server/state"
)

func TestRejectedInstanceDoesNotStayPassing(t *testing.T) {
	t.Parallel()

	bubble(t, func(t *testing.T, c *cluster) { //nolint:thelper // the body of the test
		host := direct{c, c.join("vm-a", "api")}
		api := catalog.Definition{Name: "api", ID: "api", Port: 8080}
		key := api.Instance("vm-a", "").Key()

		register(t, host, definition(t, "vm-a", api, catalog.HealthPassing))

		// The definition of a service that belongs to an egress rule can't change.
		rule := catalog.Egress{Name: "api.example.com", Service: "api"}
		c.update(func(tx *state.Tx) error { return state.Egresses.Put(tx, rule.Name, rule) })

		api.Protocol = catalog.ProtocolGRPC
		refusals := register(t, host, definition(t, "vm-a", api, catalog.HealthCritical)).GetRefusals()
		status, _ := state.InstanceStatuses.Get(c.state.Snapshot(), key)
		if len(refusals) != 1 || status.Value.Health != catalog.HealthCritical {
			t.Errorf("got refusals %v and health %q, want a rejected, critical instance", refusals, status.Value.Health)
		}

		renamed := catalog.Definition{Name: "api", ID: "api", Ports: []catalog.DefinitionPort{{Name: "new", Port: 8080}}}
		register(t, host, definition(t, "vm-a", renamed, catalog.HealthPassing))
		if _, ok := state.Instances.Get(c.state.Snapshot(), key); ok {
			t.Error("the instance is still registered, although its host serves none of its ports")
		}
	})
}
