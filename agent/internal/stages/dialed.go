package stages

import (
	"slices"

	"github.com/meshd/meshd/agent/view"
	"github.com/meshd/meshd/catalog"
)

// Dialed returns the addresses of the local services whose adoptions set preserve_dialed_address.
func Dialed(seen *view.Snapshot, definitions []catalog.Definition) (all map[catalog.Name][]catalog.AdoptedAddress) {
	for i := range definitions {
		def := &definitions[i]
		if !def.Adoptable {
			continue
		}

		adoption, _ := seen.Adoption(def.Ref())
		if !adoption.PreserveDialedAddress {
			continue
		}

		if all == nil {
			all = map[catalog.Name][]catalog.AdoptedAddress{}
		}

		all[def.Ref()] = adoption.Addresses
	}

	return all
}

// dialed returns the value of next.Dialed. A service without a readable adoption keeps its addresses while callers may be redirected.
func (st *step) dialed(before, next State) map[catalog.Name][]catalog.AdoptedAddress {
	all := Dialed(st.View, st.Definitions)

	for service, addresses := range before.Dialed {
		adoption, _ := st.View.Adoption(service)
		_, routed := next.Routed[service]
		if !routed || slices.Contains(catalog.Stages(), adoption.Stage) {
			continue
		}

		if all == nil {
			all = map[catalog.Name][]catalog.AdoptedAddress{}
		}

		all[service] = addresses
	}

	return all
}
