package resource

import (
	"fmt"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/server/acl"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/explain"
	"github.com/meshd/meshd/server/shape"
	"github.com/meshd/meshd/server/state"
)

// reviewService checks a write to a service. Its instances may differ from it.
func reviewService(tx *state.Tx, who acl.Identity, k catalog.Name, s catalog.Service) ([]string, error) {
	if err := exists(tx, who, "namespace", k.Namespace); err != nil {
		return nil, err
	}
	old, ok := state.Services.Get(tx, k)
	if !ok || old.Err != nil || nodeRunning(tx, k) == "" {
		return explain.GatewayWarnings(tx.Peek(), s), nil //nolint:nilerr // a write may replace an unreadable record
	}
	return explain.ServiceWarnings(tx, s), nil
}

// nodeRunning returns a node that has an instance of the service, or "".
func nodeRunning(tx *state.Tx, service catalog.Name) string {
	for key := range tx.Snapshot().InstancesOf(service) {
		return key.Node
	}
	return ""
}

// releaseService deletes a service where that doesn't mean deleting its record, and returns false otherwise. A declared service that
// has instances becomes implicit, and an absent one is forgotten.
func releaseService(tx *state.Tx, k catalog.Name) (done bool, warnings []string, err error) {
	rec, exists := state.Services.Get(tx, k)
	implicit, node := shape.IsImplicit(tx.Peek(), k), nodeRunning(tx, k)
	switch {
	case !exists && implicit:
		shape.Declare(tx, k)
		shape.ForgetOwner(tx, k)
		return true, nil, nil
	case !exists || implicit || node == "" || rec.Err != nil || tx.HasEgress(k, ""):
		return false, nil, nil //nolint:nilerr // an unreadable record is simply deleted
	}
	warning := fmt.Sprintf("service %s is no longer declared, but still runs on node %s: it will be removed after its last instance", k.Short(), node)
	return true, []string{warning}, shape.Release(tx, rec.Value)
}

// mayRemoveService checks the deletion of a service's record, and drops what the servers remember about it.
func mayRemoveService(tx *state.Tx, k catalog.Name) error {
	if tx.HasEgress(k, "") {
		return &client.Error{Code: client.CodeConflict, Message: "egress rules still refer to service " + k.Short(), Next: "delete them first; to list them, run: meshctl get egresses"}
	}
	if node := nodeRunning(tx, k); node != "" {
		return &client.Error{Code: client.CodeConflict, Message: fmt.Sprintf("service %s still has an instance on node %s", k.Short(), node), Next: "remove the service definition from that node first"}
	}
	shape.Declare(tx, k)
	shape.ForgetOwner(tx, k)
	return nil
}
