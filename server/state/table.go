package state

import (
	"encoding/json"
	"errors"
	"fmt"
	"iter"
	"net/url"
	"strings"

	"github.com/meshd/meshd/catalog"
)

// Kind is the name of a table, and the first segment of its keys in the store.
type Kind string

// prefix returns the prefix of the table's keys in the store.
func (k Kind) prefix() string { return string(k) + "/" }

// Record is one stored value.
type Record[V any] struct {
	// Value is the decoded form of Raw, and the zero V when Err is set. References to deleted
	// resources are disabled in it; see Tombstone.
	Value V
	// Raw is what was written, byte for byte. It is shared: never modify it.
	Raw []byte
	// Revision is the revision of the commit that wrote the record, in the snapshot's generation. It is 0 for a write pending in this
	// transaction.
	Revision uint64
	// Err says why Raw could not be decoded. Such a record still exists: its key can't be
	// created again, and decisions that depend on it must deny.
	Err error
}

// Reader is the source that tables read from: a *Snapshot, or a *Tx, whose own writes are visible to Get.
type Reader interface {
	snapshot() *Snapshot
	// lookup returns what is stored under a full key, as *entry of its table, or
	// nil.
	lookup(key string) any
}

// Table provides typed access to one kind of record. The tables in this package are effectively constants. Their methods are
// safe for concurrent use if the Reader is: a Snapshot is, but a Tx belongs to one goroutine.
//
// Table has one implementation. It is an interface because the compiler generates every method of a generic struct again in each package
// that mentions it, once for each table, which roughly doubles the time to compile the server.
type Table[K comparable, V any] interface {
	// Kind returns the name of the table.
	Kind() Kind

	// Get returns the record under key. Within a transaction it makes the
	// transaction depend on that record: if it is changed, created or deleted before
	// the commit, the transaction is run again.
	Get(r Reader, key K) (Record[V], bool)

	// All yields all records in key order. Within a transaction, it doesn't see pending writes and adds no dependencies.
	All(r Reader) iter.Seq2[K, Record[V]]

	// Keys returns the keys of all records, in their order.
	Keys(r Reader) []K

	// Select yields the records in a range, like All. It reads no others.
	Select(r Reader, within Range[K]) iter.Seq2[K, Record[V]]

	// Covered yields the records of the services that a pattern covers, like All. The pattern's namespace or name may be "*". The table's
	// keys must start with a namespace and a name.
	Covered(r Reader, pattern catalog.Name) iter.Seq2[K, Record[V]]

	// Near returns the keys that a missing one may have been meant to be, in order: its neighbors, and all that are one typo away. Its cost
	// doesn't depend on the size of the table.
	Near(r Reader, key K) []K

	// Len returns how many records the table has, without reading them.
	Len(r Reader) int

	// Pending returns the number of records in the table, including the transaction's pending writes.
	Pending(tx *Tx) int

	// Put writes value, encoded as JSON. It is for system-generated records; use PutRaw for user-written specs.
	Put(tx *Tx, key K, value V) error

	// PutRaw writes raw unchanged. It returns an error if the table couldn't decode it, and an error that wraps ErrFeatureLevel if some members of
	// the cluster might not support it. The caller must validate the value.
	PutRaw(tx *Tx, key K, raw []byte) error

	// Delete removes the record under key, if there is one.
	Delete(tx *Tx, key K)

	// Expect makes the transaction conditional on the record under key having the given revision, where 0 means that it doesn't exist. On a
	// mismatch, it immediately returns an error that wraps ErrRevision, which is not retried.
	Expect(tx *Tx, key K, revision uint64) error

	// Key returns the key of the changed record. ok is false if the change belongs to another table or its key is unreadable.
	Key(c Change) (key K, ok bool)

	// Path returns the store key for the record under key.
	Path(key K) string

	// Read decodes a value as the table does for the record under key.
	Read(key K, raw []byte) (V, error)

	// Effective returns the JSON and the revision to send to agents for the record under key, or nil if
	// there is none. The JSON is what was written, unless the record has broken references.
	Effective(s *Snapshot, key K) (raw []byte, revision uint64)
}

// newTable returns the Table with the given definition.
func newTable[K comparable, V any](definition table[K, V]) Table[K, V] { return &definition }

// tableImpl gives this package access to the unexported parts of a table.
func tableImpl[K comparable, V any](t Table[K, V]) *table[K, V] {
	return t.(*table[K, V]) //nolint:errcheck // the only implementation
}

// table implements Table.
type table[K comparable, V any] struct {
	kind   Kind
	encode func(K) []string
	decode func([]string) (K, error)
	read   func(K, []byte) (V, error)
	// level is the feature level that a cluster must have before a record of
	// this value may be written; nil means catalog.MinFeatureLevel.
	level func(V) int
	// also returns additional index keys that point to the record. It may be nil.
	also func(K, V) []string
	// hasQuota gives the table the default quota, unless tableQuotas lists its own.
	hasQuota bool
}

// entry is a record and its decoded key, as stored in a snapshot's tree.
type entry[K comparable, V any] struct {
	key K
	Record[V]
}

func (t *table[K, V]) Kind() Kind { return t.kind }

func (t *table[K, V]) Get(r Reader, key K) (Record[V], bool) {
	e, ok := r.lookup(t.Path(key)).(*entry[K, V])
	if !ok {
		return Record[V]{}, false
	}
	return t.resolve(r.snapshot(), e), true
}

func (t *table[K, V]) All(r Reader) iter.Seq2[K, Record[V]] { return t.under(r, t.kind.prefix()) }

func (t *table[K, V]) Keys(r Reader) []K {
	var keys []K
	for key := range t.All(r) {
		keys = append(keys, key)
	}
	return keys
}

func (t *table[K, V]) Len(r Reader) int {
	_, index := tableOf(t.kind)
	return r.snapshot().counts[index]
}

func (t *table[K, V]) Pending(tx *Tx) int { return t.Len(tx) + tx.tables[t.kind].added }

func (t *table[K, V]) Put(tx *Tx, key K, value V) error {
	raw, err := json.Marshal(value)
	if err != nil {
		return fmt.Errorf("encode %s %s: %w", t.kind, t.name(key), err)
	}
	return t.PutRaw(tx, key, raw)
}

func (t *table[K, V]) PutRaw(tx *Tx, key K, raw []byte) error {
	value, err := t.read(key, raw)
	if err != nil {
		return fmt.Errorf("write %s %s: %w", t.kind, t.name(key), err)
	}
	if err := t.allowLevel(tx, key, value); err != nil {
		return err
	}
	tx.put(t.Path(key), raw, &entry[K, V]{key: key, Record: Record[V]{Value: value, Raw: raw}})
	return nil
}

func (t *table[K, V]) Delete(tx *Tx, key K) { tx.delete(t.Path(key)) }

func (t *table[K, V]) Expect(tx *Tx, key K, revision uint64) error {
	have := uint64(0)
	if rec, ok := t.Get(tx, key); ok {
		have = rec.Revision
	}
	if have != revision {
		return fmt.Errorf("%w: %s %s is at revision %d, expected %d", ErrRevision, t.kind, t.name(key), have, revision)
	}
	return nil
}

func (t *table[K, V]) Key(c Change) (key K, ok bool) {
	if c.Kind != t.kind {
		return key, false
	}
	key, ok = c.key.(K)
	return key, ok
}

func (t *table[K, V]) Path(key K) string { return joinPath(string(t.kind), t.encode(key)...) }

func (t *table[K, V]) Read(key K, raw []byte) (V, error) { return t.read(key, raw) }

func (t *table[K, V]) name(key K) string { return strings.Join(t.encode(key), "/") }

func (t *table[K, V]) under(r Reader, prefix string) iter.Seq2[K, Record[V]] {
	return func(yield func(K, Record[V]) bool) {
		it := r.snapshot().tree.Root().Iterator()
		it.SeekPrefix([]byte(prefix))
		for _, value, ok := it.Next(); ok; _, value, ok = it.Next() {
			if e, is := value.(*entry[K, V]); is && !yield(e.key, t.resolve(r.snapshot(), e)) {
				return
			}
		}
	}
}

func (t *table[K, V]) allowLevel(tx *Tx, key K, value V) error {
	if t.level == nil {
		return nil
	}

	return tx.needLevel(t.level(value), string(t.kind)+" "+t.name(key))
}

func (t *table[K, V]) minLevel() int {
	if t.level == nil {
		return catalog.MinFeatureLevel
	}
	var empty V
	return t.level(empty)
}

func (t *table[K, V]) needsQuota() bool { return t.hasQuota }

// anyTable is a Table without its type parameters.
type anyTable interface {
	Kind() Kind
	load(path string, raw []byte, revision uint64) (value any, key any, also []string, err error)
	indexes(value any) []string
	minLevel() int
	needsQuota() bool
}

// anyTables converts Tables of different types to their common interface.
func anyTables(typed ...interface{ Kind() Kind }) []anyTable {
	all := make([]anyTable, len(typed))
	for i, t := range typed {
		all[i] = t.(anyTable) //nolint:errcheck // the only implementation is an anyTable
	}

	return all
}

// load decodes one stored pair. For an undecodable value, the error is both stored in the record and returned. An undecodable key yields no
// value.
func (t *table[K, V]) load(path string, raw []byte, revision uint64) (any, any, []string, error) {
	segments, err := splitPath(strings.TrimPrefix(path, t.kind.prefix()))
	if err != nil {
		return nil, nil, nil, err
	}
	key, err := t.decode(segments)
	if err != nil {
		return nil, nil, nil, err
	}
	e := &entry[K, V]{key: key, Record: Record[V]{Raw: raw, Revision: revision}}
	if e.Value, e.Err = t.read(key, raw); e.Err != nil {
		var zero V
		e.Value = zero
		return e, key, nil, e.Err
	}
	return e, key, t.indexes(e), nil
}

func (t *table[K, V]) indexes(value any) []string {
	e, ok := value.(*entry[K, V])
	if !ok || e.Err != nil {
		return nil
	}

	var keys []string
	if t.also != nil {
		keys = t.also(e.key, e.Value)
	}
	for _, target := range e.targets() {
		keys = append(keys, referrersPrefix(target)+t.Path(e.key))
	}

	return keys
}

// joinPath builds a store key. Segments are percent-encoded, so that each key has one spelling and "/" is always a separator. An empty segment
// becomes "_", which nothing else encodes to.
func joinPath(first string, rest ...string) string {
	path := append(make([]byte, 0, 128), first...) // on the stack
	for _, s := range rest {
		path = append(path, '/')
		path = append(path, encodeSegment(s)...)
	}
	return string(path)
}

func encodeSegment(s string) string {
	if s == "" {
		return "_"
	}
	for i := range len(s) {
		if c := s[i]; (c < 'a' || c > 'z') && (c < '0' || c > '9') && c != '-' {
			return strings.ReplaceAll(url.PathEscape(s), "_", "%5F")
		}
	}
	return s // nearly all segments are DNS labels
}

var errKey = errors.New("malformed key")

func splitPath(path string) ([]string, error) {
	segments := strings.Split(path, "/")
	for i, s := range segments {
		plain, err := url.PathUnescape(s)
		if s == "_" {
			plain, err = "", nil
		}
		if err != nil || encodeSegment(plain) != s {
			return nil, fmt.Errorf("%w: segment %q", errKey, s)
		}
		segments[i] = plain
	}
	return segments, nil
}
