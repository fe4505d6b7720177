package rpc

import (
	"fmt"
	"slices"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/server/shape"
	"github.com/meshd/meshd/server/state"
)

// admitDefinitions returns, for each registration, why its definition can't join the service. It creates the service from the first
// definition if needed. Namespaces are never created implicitly, so a mistyped one is an error.
func admitDefinitions(tx *state.Tx, chunk []registration) []error {
	name := chunk[0].key.Service
	if err := namespaceExists(tx, chunk[0].key); err != nil {
		return slices.Repeat([]error{err}, len(chunk))
	}
	_, exists := state.Services.Get(tx, name)
	if first := slices.IndexFunc(chunk, func(r registration) bool { return !r.guest() }); !exists && first >= 0 {
		if err := shape.Create(tx, chunk[first].service, chunk[first].raw.GetService()); err != nil {
			return slices.Repeat([]error{err}, len(chunk))
		}
	}
	central, _ := state.Services.Get(tx, name)
	if central.Err != nil {
		return slices.Repeat([]error{fmt.Errorf("this server cannot read service %s: %w", name.Short(), central.Err)}, len(chunk))
	}
	out := make([]error, len(chunk))
	for i, r := range chunk {
		if r.guest() {
			continue
		}
		if err := shape.Admit(tx, r.key.Node, central.Value, r.service); err != nil {
			out[i] = fmt.Errorf("service %s: %w", name.Short(), err)
		}
	}
	return out
}

// updateRejected keeps the health of a stored instance current while its new definition is rejected. If the host serves none of the
// stored ports anymore, the instance is removed.
func updateRejected(tx *state.Tx, r registration) error {
	stored, ok := state.Instances.Get(tx, r.key)
	if !ok {
		return nil
	}

	served := func(old catalog.InstancePort) bool {
		return slices.ContainsFunc(r.instance.Ports, func(p catalog.InstancePort) bool { return p.Name == old.Name })
	}
	if len(stored.Value.Ports) == 0 || slices.ContainsFunc(stored.Value.Ports, served) {
		return state.InstanceStatuses.PutRaw(tx, r.key, r.raw.GetStatus())
	}

	state.Instances.Delete(tx, r.key)
	state.InstanceStatuses.Delete(tx, r.key)
	return nil
}

// checkPorts returns an error if an instance's ports contradict the definition that was sent with it.
func checkPorts(r registration) error {
	for _, p := range r.instance.Ports {
		defined, _ := r.service.Port(p.Name)
		isAliased := func(o catalog.InstancePort) bool { return o.Default && !o.Alias && o.Protocol == p.Protocol }

		switch {
		case !p.Alias && p.Protocol != defined.Protocol:
			return fmt.Errorf("port %s is %q, which differs from the definition that was sent with it", p.Name, p.Protocol)
		case p.Alias && !slices.ContainsFunc(r.instance.Ports, isAliased):
			return fmt.Errorf("port %s is an alias, but differs from the default port", p.Name)
		}
	}

	return nil
}
