package api

import (
	"slices"
	"strings"

	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/state"
)

// managedKinds are the kinds whose provisioning tool is recorded: the ones that the web UI can edit.
var managedKinds = []client.Kind{client.KindIntention, client.KindRoute, client.KindRollout}

// toolOf returns the provisioning tool that sent a request, or "". Any client can claim to be one, so use the result only for warnings.
func toolOf(c *call) string {
	if product, _, _ := strings.Cut(c.UserAgent(), "/"); product == "terraform-provider-mesh" {
		return "terraform"
	}
	return ""
}

// managedBy returns the value of client.Change.ManagedBy for a resource.
func (t *transaction) managedBy(ref client.Ref) string {
	if !t.result.DryRun {
		return ""
	}
	if rec, ok := state.SetMembers.Get(t.tx.Snapshot(), memberOf(ref)); ok {
		return "set:" + rec.Value.Set
	}
	rec, _ := state.Managers.Get(t.tx.Snapshot(), memberOf(ref))
	return rec.Value.Tool
}

// recordManager records the caller as a resource's manager if it is a provisioning tool. A manual edit keeps the record, because the
// tool still manages the resource.
func (t *transaction) recordManager(ref client.Ref) error {
	tool := toolOf(t.call)
	if tool == "" || !slices.Contains(managedKinds, ref.Kind) {
		return nil
	}
	if rec, _ := state.Managers.Get(t.tx.Snapshot(), memberOf(ref)); rec.Value.Tool == tool {
		return nil
	}
	return state.Managers.Put(t.tx, memberOf(ref), state.Manager{Tool: tool})
}

// forgetManager deletes the record of a resource's manager, if there is one.
func (t *transaction) forgetManager(ref client.Ref) {
	if _, ok := state.Managers.Get(t.tx.Snapshot(), memberOf(ref)); ok {
		state.Managers.Delete(t.tx, memberOf(ref))
	}
}
