package resource

import (
	"fmt"
	"slices"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/shell"
	"github.com/meshd/meshd/server/acl"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/internal/apierr"
	"github.com/meshd/meshd/server/state"
)

// maxEgresses limits the number of egress rules, which every host receives.
const maxEgresses = 1000

func egresses() Collection {
	t := byName(client.KindEgress, state.Egresses, func(e catalog.Egress) string { return e.Name })
	t.key = func(parts []string) (string, error) { return parts[0], catalog.CheckEgressName(parts[0]) }
	t.scope = func(string) acl.Request { return acl.Request{} } // one rule can take hosts from another
	t.beforeWrite = func(tx *state.Tx, who acl.Identity, k string, e catalog.Egress) (warnings []string, err error) {
		old, had := state.Egresses.Get(tx, k)
		if !had && state.Egresses.Pending(tx) >= maxEgresses {
			return nil, &client.Error{Code: client.CodeConflict, Message: fmt.Sprintf("a mesh can have at most %d egress rules", maxEgresses), Next: "combine several rules with a wildcard"}
		}
		if had && old.Value.Ref() != e.Ref() {
			if err := releaseEgressService(tx, old.Value); err != nil {
				return nil, err
			}
		}
		for _, name := range readableNames(who, client.KindNode, slices.Clone(e.Gateways)) {
			if node, ok := state.Nodes.Get(tx.Peek(), name); ok && !node.Value.MayRun(e.Ref()) {
				warnings = append(warnings, fmt.Sprintf("node %s cannot act as an egress gateway until it is allowed to run the service: %s",
					name, shell.Command("meshctl node allow %s %s", name, e.Ref().Short())))
			}
		}
		if !had || old.Value.Ref() != e.Ref() {
			if err := tx.AddEgress(e.Ref()); err != nil {
				return nil, err
			}
		}
		return warnings, claimEgressService(tx, who, e)
	}
	t.beforeRemove = func(tx *state.Tx, k string) error {
		if old, had := state.Egresses.Get(tx, k); had {
			return releaseEgressService(tx, old.Value)
		}
		return nil
	}
	t.lost = lostGateways
	return t
}

// lostGateways warns if other rules relied on the deleted rule for their gateways.
func lostGateways(tx *state.Tx, name string) []string {
	old, _ := state.Egresses.Get(tx, name)
	service := old.Value.Ref()
	if len(old.Value.Gateways) == 0 || !tx.HasEgress(service, name) {
		return nil
	}
	for other := range state.Egresses.All(tx) {
		if rec, _ := state.Egresses.Get(tx.Peek(), other); other != name && rec.Value.Ref() == service && len(rec.Value.Gateways) > 0 {
			return nil
		}
	}
	return []string{"no other egress rule for " + service.Short() + " specifies gateways: calls that match the remaining rules now leave directly from the caller's host"}
}

// claimEgressService creates a rule's service. It must not be an application's service, or every allowed caller would also gain external
// access.
func claimEgressService(tx *state.Tx, who acl.Identity, e catalog.Egress) error {
	ref := e.Ref()
	if err := exists(tx, who, "service", ref.Namespace); err != nil {
		return err
	}
	if _, exported := state.Exports.Get(tx, ref); exported {
		return apierr.BadField("service", "%s is exported, so peer meshes could reach these hosts: choose another name, or delete the service export", ref.Short())
	}
	rec, ok := state.Services.Get(tx, ref)
	switch {
	case !ok:
		return state.Services.Put(tx, ref, catalog.Service{Namespace: ref.Namespace, Name: ref.Name, Owner: state.EgressOwner, Ports: []catalog.ServicePort{{Name: catalog.DefaultPort}}})
	case (rec.Value.Owner != state.EgressOwner || hasApplication(tx, ref)) && !tx.HasEgress(ref, ""):
		return apierr.BadField("service", "%s is already the name of another service: choose a new name for these hosts", ref.Short())
	default:
		return nil
	}
}

// hasApplication reports whether an application runs as the service. It checks the instances, because anyone can set the owner field.
func hasApplication(tx *state.Tx, service catalog.Name) bool {
	for _, rec := range tx.Snapshot().InstancesOf(service) {
		if rec.Value.External != catalog.EgressHost {
			return true
		}
	}
	return false
}

// releaseEgressService removes the service along with its last rule. If gateways still have instances of it, it remains, like any service
// whose instances are gone.
func releaseEgressService(tx *state.Tx, e catalog.Egress) error {
	if last, err := tx.RemoveEgress(e); err != nil || !last {
		return err
	}
	for range tx.Snapshot().InstancesOf(e.Ref()) {
		return nil
	}
	if rec, _ := state.Services.Get(tx, e.Ref()); rec.Value.Owner == state.EgressOwner {
		state.Services.Delete(tx, e.Ref())
	}
	return nil
}
