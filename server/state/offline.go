package state

import "github.com/meshd/meshd/server/store"

// Load returns a snapshot of pairs that are not in a store, such as the contents of a backup. It has no position.
func Load(pairs []store.Pair) *Snapshot {
	loaded, _, _ := newSnapshot(store.Position{}).apply(store.Batch{Puts: pairs})
	return loaded
}

// Amend runs a transaction of any size on pairs that are not in a store, and returns the result in key order. It records no history.
func Amend(pairs []store.Pair, fn func(*Tx) error) ([]store.Pair, error) {
	tx := newTx(Load(pairs))
	if err := fn(tx); err != nil {
		return nil, err
	}

	return tx.merge(pairs, func(pair store.Pair) store.Pair { return pair }), nil
}
