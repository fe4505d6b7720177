package keyring

import (
	"bytes"
	"encoding/base64"
	"iter"
	"regexp"
	"slices"
	"strings"

	"github.com/meshd/meshd/ca"
	"github.com/meshd/meshd/server/state"
	"github.com/meshd/meshd/server/store"
)

// A Use is one place where secrets are wrapped under the cluster key. Ring.Wrap rejects a purpose that has no Use.
type Use struct {
	// prefixes match the purposes of its secrets.
	prefixes []string
	kind     state.Kind
	// purposes returns the possible purposes of the secrets in one record.
	purposes func(path string, raw []byte) []string
	records  func(*state.Snapshot) iter.Seq[record]
}

// record is a stored record of a Use.
type record struct {
	path string
	raw  []byte
	// update replaces the record, as it is in a transaction, with the result of change.
	update func(tx *state.Tx, change func(raw []byte) []byte) error
}

func (u Use) covers(purpose string) bool {
	return slices.ContainsFunc(u.prefixes, func(prefix string) bool { return strings.HasPrefix(purpose, prefix) })
}

// InTable returns the Use for a table whose secrets are wrapped for one of a fixed list of purposes.
func InTable[K comparable, V any](t state.Table[K, V], purposes ...string) Use {
	u := InRecords(t, "", func(string, []byte) []string { return purposes })
	u.prefixes = purposes
	return u
}

// ByPath returns the Use for a table whose secrets are wrapped for their record's path.
func ByPath[K comparable, V any](t state.Table[K, V]) Use {
	return InRecords(t, string(t.Kind())+"/", func(path string, _ []byte) []string { return []string{path} })
}

// InRecords returns the Use for a table whose purposes depend on the record. All of them start with prefix.
func InRecords[K comparable, V any](t state.Table[K, V], prefix string, purposes func(path string, raw []byte) []string) Use {
	return Use{prefixes: []string{prefix}, kind: t.Kind(), purposes: purposes, records: func(s *state.Snapshot) iter.Seq[record] {
		return func(yield func(record) bool) {
			for k, rec := range t.All(s) {
				update := func(tx *state.Tx, change func([]byte) []byte) error {
					if now, ok := t.Get(tx, k); ok && now.Err == nil {
						return t.PutRaw(tx, k, change(now.Raw))
					}
					return nil
				}
				if rec.Err == nil && !yield(record{path: t.Path(k), raw: rec.Raw, update: update}) {
					return
				}
			}
		}
	}}
}

// Outside returns the Use for a secret stored outside the state, which its owner must rewrap after a rotation.
func Outside(purpose string) Use {
	return Use{prefixes: []string{purpose}, records: func(*state.Snapshot) iter.Seq[record] { return func(func(record) bool) {} }}
}

// wrappedJSON matches JSON strings that can be wrapped secrets: base64 whose first byte is the version, 1. Working on the bytes finds
// secrets at any depth, and keeps the fields that only a newer version knows.
var wrappedJSON = regexp.MustCompile(`"A[Q-Za-f][A-Za-z0-9+/]{46,}={0,2}"`)

// decodeWrapped returns the bytes of a match of wrappedJSON, and the ID of the key that they name.
func decodeWrapped(match []byte) (wrapped []byte, keyID string) {
	wrapped, err := base64.StdEncoding.AppendDecode(nil, match[1:len(match)-1])
	if err != nil {
		return nil, ""
	}
	return wrapped, ca.WrappedUnder(wrapped)
}

// rewrap returns a record with its secrets wrapped under another key. A secret that no key of the ring opens stays as it is: it is
// damaged already, and must not block the retirement of a leaked key.
func (r *Ring) rewrap(u Use, path string, raw []byte, to key) []byte {
	return wrappedJSON.ReplaceAllFunc(raw, func(match []byte) []byte {
		wrapped, id := decodeWrapped(match)
		if id == "" || id == to.id {
			return match
		}
		for _, purpose := range u.purposes(path, raw) {
			secret, err := r.Unwrap(purpose, wrapped)
			if err != nil {
				continue
			}
			if again, err := to.Wrap(purpose, secret); err == nil {
				return slices.Concat([]byte(`"`), base64.StdEncoding.AppendEncode(nil, again), []byte(`"`))
			}
		}
		return match
	})
}

// rewrapPair is rewrap for any record of the store.
func (r *Ring) rewrapPair(pair store.Pair, to key) store.Pair {
	kind, _, _ := strings.Cut(pair.Key, "/")
	for _, u := range r.config.Uses {
		if u.kind == state.Kind(kind) {
			pair.Value = r.rewrap(u, pair.Key, pair.Value, to)
		}
	}
	return pair
}

// outdated yields the records that have a secret to move to another key.
func (r *Ring) outdated(s *state.Snapshot, to key) iter.Seq2[Use, record] {
	return func(yield func(Use, record) bool) {
		for _, u := range r.config.Uses {
			for rec := range u.records(s) {
				if !bytes.Equal(r.rewrap(u, rec.path, rec.raw, to), rec.raw) && !yield(u, rec) {
					return
				}
			}
		}
	}
}

// countSecrets returns how many stored secrets name each key.
func (r *Ring) countSecrets(s *state.Snapshot) map[string]int {
	counts := map[string]int{}
	for _, u := range r.config.Uses {
		for rec := range u.records(s) {
			for _, match := range wrappedJSON.FindAll(rec.raw, -1) {
				_, id := decodeWrapped(match)
				counts[id]++
			}
		}
	}
	return counts
}
