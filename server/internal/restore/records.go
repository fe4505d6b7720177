package restore

import (
	"errors"
	"slices"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/server/state"
)

// removeHost deletes the snapshot's host of a name, but not its node.
func (r *review) removeHost(name string) {
	state.NodeIdentities.Delete(r.tx, name)
	state.ForgottenNodes.Delete(r.tx, name)
	state.PrunedNodes.Delete(r.tx, name)
	state.NodeStatuses.Delete(r.tx, name)
	state.NodeAnswers.Delete(r.tx, name)
	state.Leases.Delete(r.tx, name)

	for key := range r.Saved.InstancesOn(name) {
		state.Instances.Delete(r.tx, key)
		state.InstanceStatuses.Delete(r.tx, key)
	}
}

// keep copies the records of a later host to the restored state.
func (r *review) keep(name string, host member, admission decision) error {
	if host.forgotten {
		tombstone, _ := state.ForgottenNodes.Get(r.Live, name)
		return r.keepForgotten(name, tombstone.Value, admission)
	}

	// The servers may delete or reset only a record that no user wrote.
	saved, _ := state.HostOf(r.Saved, name)
	host.Origin.Created = !r.Saved.Has(state.Nodes.Path(name)) || host.Origin.Created && saved.Origin.Created

	return errors.Join(
		r.putNode(name, admission.services),
		state.NodeIdentities.Put(r.tx, name, host.NodeIdentity),
		copyRecord(r, state.NodeStatuses, name),
		copyRecord(r, state.NodeAnswers, name),
		copyRecord(r, state.Leases, name),
		r.keepProofs(name),
		r.keepInstances(name, admission.services),
	)
}

// keepForgotten stores the tombstone of a later host, which rejoins when it connects.
func (r *review) keepForgotten(name string, tombstone state.ForgottenNode, admission decision) error {
	tombstone.Node = catalog.Node{Name: name, Services: admission.services}
	tombstone.Identity.Origin.Created = true

	if r.Saved.Has(state.Nodes.Path(name)) {
		tombstone.Node = catalog.Node{}
		tombstone.Identity.Origin.Created = false

		if err := r.putNode(name, admission.services); err != nil {
			return err
		}
	}

	return errors.Join(state.ForgottenNodes.Put(r.tx, name, tombstone), r.keepProofs(name))
}

// putNode creates a node, or narrows the snapshot's. Labels and addresses from after the snapshot are not kept.
func (r *review) putNode(name string, services []string) error {
	node, exists := state.Nodes.Get(r.Saved, name)
	if exists && slices.Equal(node.Value.Services, services) {
		return nil
	}

	node.Value.Name = name
	node.Value.Services = services

	return state.Nodes.Put(r.tx, name, node.Value)
}

// keepProofs keeps a host's attestations marked as used, so that they can't be replayed.
func (r *review) keepProofs(name string) error {
	for hash, record := range r.Live.JoinTokensOf(name) {
		if !record.Value.IsProof() {
			continue
		}

		if err := state.JoinTokens.Put(r.tx, hash, record.Value); err != nil {
			return err
		}
	}

	return nil
}

// keepInstances keeps traffic flowing to a host until it has registered again.
func (r *review) keepInstances(name string, services []string) error {
	node := catalog.Node{Services: services}

	for key := range r.Live.InstancesOn(name) {
		if !node.MayRun(key.Service) || !r.Saved.Has(state.Services.Path(key.Service)) {
			continue
		}

		if err := errors.Join(copyRecord(r, state.Instances, key), copyRecord(r, state.InstanceStatuses, key)); err != nil {
			return err
		}
	}

	return nil
}

// copyRecord copies a live record to the restored state, if it exists and is readable.
func copyRecord[K comparable, V any](r *review, table state.Table[K, V], key K) error {
	if record, ok := table.Get(r.Live, key); ok && record.Err == nil {
		return table.PutRaw(r.tx, key, record.Raw)
	}

	return nil
}
