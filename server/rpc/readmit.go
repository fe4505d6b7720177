package rpc

import (
	"slices"
	"time"

	"github.com/meshd/meshd/server/state"
)

// If a copy boots first, the original is the one that gets rejected as a clone. It is readmitted once the copy is gone. See ADR 0107.
const (
	// readmitWindow is how recently a host must have held its node to be readmitted.
	readmitWindow = 24 * time.Hour
	// readmitDelay is how long the holder must have been gone. It covers an agent restart, an election or a quick reboot.
	readmitDelay = 30 * time.Second
)

// mayReadmit reports whether a known clone is at the location that held the node immediately before a holder that is now gone.
func mayReadmit(r state.Reader, who claimant) bool {
	node := who.caller.node
	candidate := who.asClone()

	holder := state.HolderOf(r, node)
	if holder.Previous != candidate.Location || time.Since(holder.PreviousUntil) > readmitWindow {
		return false
	}

	// DHCP can give the original's address to a clone that was rejected elsewhere.
	moved := slices.ContainsFunc(clonesOf(r, node), func(clone state.Clone) bool {
		return clone.Session == candidate.Session && clone.Location != candidate.Location
	})

	return !moved && time.Since(heldUntil(r, node)) >= readmitDelay
}

// heldUntil returns when a node's lease ended, or the current time if it is live or quarantined. It is zero if the node has left the
// mesh or was forgotten.
func heldUntil(r state.Reader, node string) time.Time {
	lease, held := state.Leases.Get(r, node)

	switch {
	case !held:
		status, _ := state.NodeStatuses.Get(r, node)
		return status.Value.ShutDown
	case lease.Value.Lost:
		return lease.Value.Since
	default:
		return time.Now().UTC()
	}
}

// recordHolder makes the claimant its node's holder. It must be called before the transaction changes the node's lease or status, and
// writes only if the node has moved.
func recordHolder(tx *state.Tx, who claimant) error {
	node := who.caller.node
	if who.readmitted && !mayReadmit(tx, who) {
		return overtaken(node) // the holder has reconnected to another server
	}

	old := state.HolderOf(tx, node)
	holder := state.Holder{Source: who.address, Advertised: who.hello.GetAddress()}

	from, to := locationOf(old.Source, old.Advertised), locationOf(holder.Source, holder.Advertised)
	if from == to {
		return nil
	}

	lease, _ := state.Leases.Get(tx, node)

	switch {
	case old.Source == "", who.always: // the last holder is unknown, or comes from a restored snapshot
	case lease.Value.Session == who.hello.GetSession(): // the same machine has a new address
	case who.rival.Session != "": // the last holder has just been proven to be a clone
	case old.Previous == to: // the original is back, and the copy must not take over at its next reboot
	default:
		holder.Previous, holder.PreviousUntil = from, heldUntil(tx, node)
	}

	identity, _ := state.NodeIdentities.Get(tx, node)
	identity.Value.Holder = holder

	if who.readmitted {
		identity.Value.Clones = slices.DeleteFunc(clonesOf(tx, node), func(clone state.Clone) bool { return clone.Location == to })
	}

	return state.NodeIdentities.Put(tx, node, identity.Value)
}
