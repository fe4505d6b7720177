package shape

import (
	"fmt"
	"time"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/server/state"
)

// Create stores the missing service of an instance that is being registered. defined is what the instance's definition implies,
// and raw is its JSON. An absent service comes back as it was, and then follows its instances like any other implicit service.
func Create(tx *state.Tx, defined catalog.Service, raw []byte) error {
	name := defined.Ref()
	memory, absent := state.ImplicitServices.Get(tx, name)
	absent = absent && memory.Err == nil
	var err error
	if absent {
		err = state.Services.Put(tx, name, memory.Value.Spec)
	} else {
		memory.Value, err = state.ImplicitService{Spec: defined}, state.Services.PutRaw(tx, name, raw)
	}
	if err != nil {
		return fmt.Errorf("create the service: %w", err)
	}
	if err := tx.CheckQuotas(); err != nil {
		state.Services.Delete(tx, name)
		return err
	}
	memory.Value.Removed = time.Time{}
	return state.ImplicitServices.Put(tx, name, memory.Value)
}

// Admit returns an error if a node's instance, whose definition implies defined, can't join the stored service. Differences are
// accepted, unless some member of the mesh would fail calls or skip a check because of them.
func Admit(tx *state.Tx, node string, service, defined catalog.Service) error {
	differs := service.Agrees(defined)
	if differs == nil {
		return nil
	}
	if tx.HasEgress(service.Ref(), "") {
		return fmt.Errorf("%w: this service belongs to an egress rule, so choose another name", differs)
	}
	if err := admitRename(tx, node, service, defined); err != nil {
		return fmt.Errorf("%w: %w", differs, err)
	}
	return nil
}

// Declare records that a user has written a service, which from then on neither follows its instances nor is removed with them.
func Declare(tx *state.Tx, name catalog.Name) {
	if _, ok := state.ImplicitServices.Get(tx.Peek(), name); ok {
		state.ImplicitServices.Delete(tx, name)
	}
}

// Release undoes Declare for a stored service: it becomes implicit.
func Release(tx *state.Tx, service catalog.Service) error {
	return state.ImplicitServices.Put(tx, service.Ref(), state.ImplicitService{Spec: service})
}

// ForgetOwner makes the name of a service that no longer exists available to the jobs of any namespace.
func ForgetOwner(tx *state.Tx, name catalog.Name) {
	if _, ok := state.ServiceOwners.Get(tx.Peek(), name); ok {
		state.ServiceOwners.Delete(tx, name)
	}
}
