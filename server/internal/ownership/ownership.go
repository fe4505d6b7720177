// Package ownership decides which namespace's Nomad jobs can run a service, and excludes the other jobs' instances from the mesh.
// server/shape/DESIGN.md explains the rules.
package ownership

import (
	"cmp"
	"context"
	"encoding/json"
	"fmt"
	"net/netip"
	"strings"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/platform/consul"
	"github.com/meshd/meshd/internal/platform/nomad"
	"github.com/meshd/meshd/server/state"
)

// Claim reports whether an instance that is being registered can join its service, and records the service's owner if that changes.
// The service must be created in the same transaction if it doesn't exist.
func Claim(tx *state.Tx, instance catalog.Instance) (admitted bool, err error) {
	service, claimant := instance.Ref(), namespaceOf(instance)
	if claimant == "" {
		return true, nil
	}

	record, recorded := state.ServiceOwners.Get(tx, service)
	if !recorded && instance.Tenancy.Namespace == "" {
		return true, nil // most services never have a job, and need no record
	}

	owner := record.Value.Namespace
	switch {
	case claimant == service.Namespace, record.Err != nil:
		owner = service.Namespace
	case !recorded:
		owner = cmp.Or(unrecordedOwner(tx.Snapshot(), service), claimant)
	case owner != claimant && remapped(tx.Snapshot(), instance, owner):
		owner = claimant
	}

	if owner != record.Value.Namespace && owner != catalog.UnknownNamespace {
		err = state.ServiceOwners.Put(tx, service, state.ServiceOwner{Namespace: owner})
	}

	return owner == claimant, err
}

// MayWrite reports whether an allocation's token can change a service, which it can unless the service belongs to another team.
func MayWrite(s *state.Snapshot, service catalog.Name, nomadNamespace, allocation string) bool {
	unmapped := consul.Label(nomadNamespace)
	if unmapped == service.Namespace {
		return true
	}

	record, recorded := state.ServiceOwners.Get(s, service)

	owner := cmp.Or(record.Value.Namespace, service.Namespace)
	if owner == unmapped || !recorded && unrecordedOwner(s, service) == "" {
		return true
	}

	// Only agents know nomad.namespaces, so the job's instances have to show that it maps to the owner.
	for _, rec := range s.InstancesOf(service) {
		sameTeam := rec.Value.Tenancy.NomadNamespace == nomadNamespace
		if rec.Value.Tenancy.NomadNamespace == "" { // the agent reports no tenancy
			sameTeam = strings.HasPrefix(consulID(rec.Value), nomad.ServicePrefix+allocation+"-")
		}

		if sameTeam && namespaceOf(rec.Value) == owner {
			return true
		}
	}

	return false
}

func consulID(instance catalog.Instance) string {
	return cmp.Or(consul.ListedOf(instance.Listing).ID, instance.Meta[consul.MetaID])
}

// namespaceOf returns the namespace on whose behalf an instance runs. It returns "" for a job whose agent doesn't report one, because
// that agent doesn't watch Nomad, or imported the instance from Consul. Such an instance is neither an owner nor excluded.
func namespaceOf(instance catalog.Instance) string {
	if instance.Tenancy.Namespace != "" {
		return instance.Tenancy.Namespace
	}

	// Only Connect services are bound to a network of their own, and those are always in their job's namespace.
	_, notAddress := netip.ParseAddr(cmp.Or(instance.Binding, catalog.DefaultAddress))
	plain := notAddress == nil && strings.HasPrefix(consulID(instance), nomad.ServicePrefix)
	imported := instance.External != "" && instance.Meta[consul.MetaSource] == "nomad"

	if plain || imported {
		return ""
	}

	return instance.Ref().Namespace
}

// unrecordedOwner returns the service's own namespace if something in that namespace defines the service, and otherwise "".
func unrecordedOwner(s *state.Snapshot, service catalog.Name) string {
	if runsInOwnNamespace(s, service) {
		return service.Namespace
	}

	memory, implicit := state.ImplicitServices.Get(s, service)
	if _, exists := state.Services.Get(s, service); !exists && !implicit {
		return "" // an operator has deleted it, or it is new
	}

	for key := range state.OfflineOf(s, service) {
		last, _ := state.LastRegistered(s, key)
		if namespaceOf(last.Value) == service.Namespace {
			return service.Namespace
		}
	}

	for range s.InstancesOf(service) {
		return ""
	}

	// A host that shuts down leaves no offline instance for a service that only makes calls.
	if implicit && len(memory.Value.Spec.Ports) == 0 {
		return service.Namespace
	}

	return ""
}

// runsInOwnNamespace reports whether one of a service's instances runs on behalf of the service's own namespace.
func runsInOwnNamespace(s *state.Snapshot, service catalog.Name) bool {
	for key, rec := range s.InstancesOf(service) {
		if rec.Err != nil || namespaceOf(rec.Value) == service.Namespace && !isCommand(s, key, rec.Value) {
			return true
		}
	}

	return false
}

// isCommand reports whether a stored instance is a one-off command, which only borrows the service's identity.
func isCommand(s *state.Snapshot, key catalog.InstanceKey, instance catalog.Instance) bool {
	status, _ := state.InstanceStatuses.Get(s, key)
	service, _ := state.Services.Get(s, key.Service)

	return len(instance.Ports) == 0 && status.Value.Drain && len(service.Value.Ports) > 0
}

// remapped reports whether an instance differs from the owner only because nomad.namespaces is changing, one host at a time: it is
// already in the mesh, and only its own Nomad namespace runs the service for that owner.
func remapped(s *state.Snapshot, instance catalog.Instance, owner string) bool {
	job := instance.Tenancy.NomadNamespace

	stored, _ := state.Instances.Get(s, instance.Key())
	if stored.Value.Tenancy.Excluded || stored.Value.Tenancy.NomadNamespace != job || job == catalog.UnknownNamespace {
		return false
	}

	found := false

	for key, rec := range s.InstancesOf(instance.Ref()) {
		if namespaceOf(rec.Value) != owner || isCommand(s, key, rec.Value) {
			continue
		}

		if rec.Value.Tenancy.NomadNamespace != job {
			return false
		}

		found = true
	}

	return found
}

// Exclude returns the JSON to store for an instance that can't join its service. Without ports, no release routes calls to it.
func Exclude(raw []byte, tenancy catalog.Tenancy) ([]byte, error) {
	var fields map[string]json.RawMessage // keeps the fields of newer agents
	if err := json.Unmarshal(raw, &fields); err != nil {
		return nil, err
	}

	tenancy.Excluded = true
	fields["tenancy"], _ = json.Marshal(tenancy) // strings always encode
	delete(fields, "ports")

	return json.Marshal(fields)
}

// Enforce excludes the stored instances that a service's owner has displaced. It doesn't depend on their agents, which may be down.
func Enforce(ctx context.Context, st *state.State, service catalog.Name) error {
	snapshot := st.Snapshot()

	owner, recorded := state.ServiceOwners.Get(snapshot, service)
	if !recorded {
		return nil
	}

	// A transaction doesn't depend on the instances that it scans, so a job's claim can miss a file that was registered at the same time.
	if owner.Value.Namespace != service.Namespace && runsInOwnNamespace(snapshot, service) {
		owner.Value.Namespace = service.Namespace

		_, err := st.Update(ctx, func(tx *state.Tx) error { return state.ServiceOwners.Put(tx, service, owner.Value) })
		if err != nil {
			return fmt.Errorf("record the owner of %s: %w", service, err)
		}
	}

	for key, rec := range snapshot.InstancesOf(service) {
		if !displaced(snapshot, rec.Value, owner.Value.Namespace) {
			continue
		}

		_, err := st.Update(ctx, func(tx *state.Tx) error { return excludeDisplaced(tx, key) })
		if err != nil {
			return fmt.Errorf("exclude instance %s: %w", key, err)
		}
	}

	return nil
}

func displaced(s *state.Snapshot, instance catalog.Instance, owner string) bool {
	return instance.Tenancy.Foreign(instance.Ref()) && instance.Tenancy.Namespace != owner && !remapped(s, instance, owner)
}

func excludeDisplaced(tx *state.Tx, key catalog.InstanceKey) error {
	owner, recorded := state.ServiceOwners.Get(tx, key.Service)

	rec, _ := state.Instances.Get(tx, key)
	if !recorded || !displaced(tx.Snapshot(), rec.Value, owner.Value.Namespace) {
		return nil
	}

	raw, err := Exclude(rec.Raw, rec.Value.Tenancy)
	if err != nil {
		return err
	}

	return state.Instances.PutRaw(tx, key, raw)
}
