package state

import (
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/meshd/meshd/server/store"
)

// Tx is a transaction on one snapshot. It is valid only during one call of the function passed to State.Update, and only in one
// goroutine.
//
// Records read with Table.Get are checked for conflicts on commit. Records read with Table.All or through Snapshot are not, so
// an invariant that spans records needs one record that all their writers Get or write.
type Tx struct {
	base   *Snapshot
	checks map[string]uint64
	writes map[string]write
	order  []string // keys, in the order of their first write
	tables map[Kind]tableWrites

	by   Author // see Sign
	at   time.Time
	note string

	postponed *error // not nil during Batch
}

// tableWrites indexes the writes to one table, so that each of thousands of writes needn't scan all the others.
type tableWrites struct {
	keys  []string
	added int // records added minus records deleted
}

type write struct {
	raw    []byte
	entry  any
	delete bool
}

func newTx(base *Snapshot) *Tx {
	return &Tx{base: base, checks: make(map[string]uint64), writes: make(map[string]write), tables: make(map[Kind]tableWrites)}
}

// Snapshot returns the state that the transaction reads. Reading from it directly adds no dependencies.
func (tx *Tx) Snapshot() *Snapshot { return tx.base }

// Peek returns a Reader that sees the transaction's writes, without making it depend on
// what is read.
func (tx *Tx) Peek() Reader { return peek{tx} }

type peek struct{ *Tx }

func (p peek) lookup(key string) any {
	if w, ok := p.writes[key]; ok {
		return w.entry
	}
	return p.base.lookup(key)
}

// Size returns how many keys the transaction reads or writes so far; at most
// store.MaxKeys can be committed.
func (tx *Tx) Size() int { return len(tx.checks) } // every write is checked too

// Changes reports whether the transaction changes anything so far.
func (tx *Tx) Changes() bool {
	return slices.ContainsFunc(tx.order, func(key string) bool { return !tx.isNoOp(key, tx.writes[key]) })
}

// run calls fn to build the transaction, and returns the result to commit.
func (tx *Tx) run(fn func(*Tx) error) (store.Txn, error) {
	if err := fn(tx); err != nil {
		return store.Txn{}, err
	}
	if err := tx.recordEdits(maxEvictions); err != nil {
		return store.Txn{}, err
	}
	return tx.txn(), nil
}

func (tx *Tx) snapshot() *Snapshot { return tx.base }

func (tx *Tx) lookup(key string) any {
	if w, ok := tx.writes[key]; ok {
		return w.entry // nil after a delete
	}
	tx.depend(key)
	return tx.base.lookup(key)
}

// depend makes the commit check that key is as it was in the snapshot.
func (tx *Tx) depend(key string) {
	if _, done := tx.checks[key]; done {
		return
	}
	_, tx.checks[key], _ = tx.base.stored(key)
}

func (tx *Tx) put(key string, raw []byte, entry any) {
	tx.write(key, write{raw: slices.Clone(raw), entry: entry})
}

func (tx *Tx) delete(key string) { tx.write(key, write{delete: true}) }

func (tx *Tx) write(key string, w write) {
	tx.depend(key)
	kind, _, _ := strings.Cut(key, "/")
	table := tx.tables[Kind(kind)]
	before, again := tx.writes[key]
	existed := !before.delete
	if !again {
		_, _, existed = tx.base.stored(key)
		tx.order, table.keys = append(tx.order, key), append(table.keys, key)
	}
	switch {
	case existed && w.delete:
		table.added--
	case !existed && !w.delete:
		table.added++
	}
	tx.writes[key], tx.tables[Kind(kind)] = w, table
}

// txn converts the transaction to a store.Txn, with checks and operations in a deterministic order.
func (tx *Tx) txn() store.Txn {
	t := store.Txn{Generation: tx.base.position.Generation}
	for _, key := range slices.Sorted(maps.Keys(tx.checks)) {
		t.Checks = append(t.Checks, store.Check{Key: key, ModRevision: tx.checks[key]})
	}
	for _, key := range tx.order {
		w := tx.writes[key]
		if tx.isNoOp(key, w) {
			continue // the check stays
		}
		t.Ops = append(t.Ops, store.Op{Key: key, Value: w.raw, Delete: w.delete})
	}
	return t
}

// isNoOp reports whether a write changes nothing.
func (tx *Tx) isNoOp(key string, w write) bool {
	raw, _, exists := tx.base.stored(key)
	return exists != w.delete && (w.delete || string(raw) == string(w.raw))
}

// committedAt returns the revision at which s got the values that the transaction tried to write, or 0 if s doesn't prove that it was
// committed. A missing key alone proves nothing, because another writer may have deleted it. Neither does a value that was already there.
func (tx *Tx) committedAt(s *Snapshot) uint64 {
	var committed uint64
	for key, w := range tx.writes {
		raw, revision, exists := s.stored(key)
		if exists == w.delete || !w.delete && string(raw) != string(w.raw) {
			return 0
		}

		if !tx.isNoOp(key, w) {
			committed = max(committed, revision)
		}
	}
	return committed
}

func (tx *Tx) describe() string {
	if len(tx.order) == 0 {
		return "nothing"
	}
	if len(tx.order) == 1 {
		return tx.order[0]
	}
	return fmt.Sprintf("%s and %d more", tx.order[0], len(tx.order)-1)
}
