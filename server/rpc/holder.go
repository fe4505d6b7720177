package rpc

import "github.com/meshd/meshd/server/state"

// recordHolder stores the claimant's addresses, so that messages about a clone can name both machines.
func recordHolder(tx *state.Tx, who claimant) error {
	node := who.caller.node
	holder := state.Holder{Source: who.address, Advertised: who.hello.GetAddress()}

	identity, _ := state.NodeIdentities.Get(tx, node)
	if identity.Value.Holder == holder {
		return nil
	}

	identity.Value.Holder = holder

	return state.NodeIdentities.Put(tx, node, identity.Value)
}
