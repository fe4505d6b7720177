package state

import "github.com/meshd/meshd/server/store"

// A Draft holds the writes of a transaction, so that their outcome can be examined without a commit. It outlives the transaction.
type Draft struct {
	// Base is the state that the transaction read.
	Base *Snapshot

	batch store.Batch
}

// Draft returns the transaction's writes so far.
func (tx *Tx) Draft() Draft {
	position := tx.base.position
	batch := store.Batch{To: store.Position(position)}

	for _, key := range tx.order {
		switch w := tx.writes[key]; {
		case tx.isNoOp(key, w):
		case w.delete:
			batch.Deletes = append(batch.Deletes, key)
		default:
			batch.Puts = append(batch.Puts, store.Pair{Key: key, Value: w.raw, ModRevision: position.Revision + 1})
		}
	}

	return Draft{Base: tx.base, batch: batch}
}

// Draft returns the writes that fn makes on top of s.
func (s *Snapshot) Draft(fn func(*Tx)) Draft {
	tx := newTx(s)
	fn(tx)

	return tx.Draft()
}

// Apply returns a private snapshot with the writes, and the records that they change. The position doesn't advance.
func (d Draft) Apply() (*Snapshot, []Change) {
	after, changes, _ := d.Base.apply(d.batch)

	return after, changes
}
