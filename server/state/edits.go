package state

import (
	"bytes"
	"cmp"
	"encoding/json"
	"fmt"
	"iter"
	"math"
	"strconv"
	"strings"
	"time"

	"github.com/meshd/meshd/server/store"
)

const (
	// KeptEdits is the minimum number of changes that each History retains. Beyond that, each change evicts a few of the oldest records of the
	// namespace that has the most. The parts of a large transaction are evicted in order.
	KeptEdits = 2_000
	// maxEditsPart bounds the bytes of one record.
	maxEditsPart = 64 << 10
	// maxEvictions is the maximum number of old records that a transaction evicts. The deletions must fit alongside its own writes.
	maxEvictions = 2
)

// Author identifies who made a change.
type Author struct {
	// ID identifies the author unambiguously, such as "token:9f3a66f01b77c2d4".
	ID string `json:"id"`
	// Name is the display name, or "" if there is none.
	Name string `json:"name,omitempty"`
}

// String returns the author's display name, or else the ID.
func (a Author) String() string { return cmp.Or(a.Name, a.ID) }

// EditsKey numbers a History's transactions in commit order, and the parts of a large transaction.
type EditsKey struct {
	Number uint64
	Part   int
}

// Edits lists the changes made by one transaction. It is written as part of that transaction.
type Edits struct {
	// Revision is the transaction's original revision, set when the record is copied to another generation; see RevisionOf.
	Revision uint64    `json:"revision,omitempty"`
	At       time.Time `json:"at"`
	By       Author    `json:"by"`
	// Note describes the author's command, if it isn't obvious.
	Note string `json:"note,omitempty"`
	// Changes is stored under the name of the first kind that had a history.
	Changes []Edit `json:"intentions"`
	// Total counts all edits since the first, these included.
	Total uint64 `json:"total"`
}

// Edit is one change to one resource. Before is absent for a new resource, and After for a deleted one. A value that is not
// valid JSON is stored as a string.
type Edit struct {
	Key    string          `json:"key"` // see FormatIntentionKey and ParseTrafficKey
	Before json.RawMessage `json:"before,omitempty"`
	After  json.RawMessage `json:"after,omitempty"`
}

// RevisionOf returns the revision at which a record's transaction was committed, even if the generation has changed since. Users refer to the
// change by this number.
func RevisionOf(rec Record[Edits]) uint64 { return cmp.Or(rec.Value.Revision, rec.Revision) }

// A History is a table of changes: IntentionEdits or TrafficEdits. They are separate so that frequent weight changes don't
// evict the history of intentions.
type History = Table[EditsKey, Edits]

// isHistory reports whether a key of the store belongs to a History.
func isHistory(key string) bool {
	return strings.HasPrefix(key, IntentionEdits.Kind().prefix()) || strings.HasPrefix(key, TrafficEdits.Kind().prefix())
}

// NewestEdits yields the records of changes, the newest first.
func (s *Snapshot) NewestEdits(h History) iter.Seq2[EditsKey, Record[Edits]] {
	return func(yield func(EditsKey, Record[Edits]) bool) {
		it := s.tree.Root().ReverseIterator()
		it.SeekPrefix([]byte(h.Kind().prefix()))
		for _, value, ok := it.Previous(); ok; _, value, ok = it.Previous() {
			if e, is := value.(*entry[EditsKey, Edits]); is && !yield(e.key, e.Record) {
				return
			}
		}
	}
}

// Sign sets the author and time that the histories record for the transaction. An unsigned transaction is attributed to the server.
func (tx *Tx) Sign(by Author, at time.Time, note string) {
	tx.by, tx.at, tx.note = by, at.UTC(), note
}

// recordEdits adds the transaction's changes to the histories. The forget parameter limits how many old records each History evicts.
func (tx *Tx) recordEdits(forget int) error {
	return cmp.Or(
		tx.record(IntentionEdits, forget, func(key string) (string, bool) { return strings.CutPrefix(key, Intentions.Kind().prefix()) }),
		tx.record(TrafficEdits, forget, func(key string) (string, bool) {
			return key, strings.HasPrefix(key, Routes.Kind().prefix()) ||
				strings.HasPrefix(key, ServicePolicies.Kind().prefix()) ||
				strings.HasPrefix(key, Shifts.Kind().prefix())
		}),
	)
}

// record adds the changes to h, for the keys that editKey accepts.
func (tx *Tx) record(h History, forget int, editKey func(string) (string, bool)) error {
	var edits []Edit
	for _, key := range tx.order {
		text, is := editKey(key)
		if w := tx.writes[key]; is && !tx.isNoOp(key, w) {
			edit := Edit{Key: text}
			if before, _, exists := tx.base.stored(key); exists {
				edit.Before = asJSON(before)
			}
			if !w.delete {
				edit.After = asJSON(w.raw)
			}
			edits = append(edits, edit)
		}
	}
	if len(edits) == 0 {
		return nil
	}
	number, total := uint64(1), uint64(0)
	for key, rec := range tx.base.NewestEdits(h) {
		if number = max(number, key.Number+1); rec.Err == nil {
			total = rec.Value.Total
			break
		}
	}
	if tx.by == (Author{}) {
		tx.Sign(Author{ID: "server"}, time.Now(), "")
	}
	added := edits
	for part := 0; len(edits) > 0; part++ {
		n := inPart(edits)
		total += uint64(n) //nolint:gosec // a length
		e := Edits{At: tx.at, By: tx.by, Note: tx.note, Changes: edits[:n], Total: total}
		if err := h.Put(tx, EditsKey{Number: number, Part: part}, e); err != nil {
			return err
		}
		edits = edits[n:]
	}
	if total > KeptEdits {
		tx.evictEdits(h, added, forget)
	}
	return nil
}

// inPart returns how many of the edits fit in one record, which is at least one.
func inPart(edits []Edit) int {
	size := 0
	for n, e := range edits {
		size += len(e.Key) + len(e.Before) + len(e.After)
		if n > 0 && size > maxEditsPart {
			return n
		}
	}
	return len(edits)
}

func asJSON(raw []byte) json.RawMessage {
	if json.Valid(raw) {
		return bytes.Clone(raw)
	}
	text, _ := json.Marshal(string(raw)) // marshaling a string can't fail
	return text
}

// Carry prepares pairs for copying to another generation. Every key gets a new revision there, so history records store the original revision,
// which users know.
func Carry(pairs iter.Seq2[store.Pair, error]) iter.Seq2[store.Pair, error] {
	return func(yield func(store.Pair, error) bool) {
		for pair, err := range pairs {
			if !yield(carry(pair), err) {
				return
			}
		}
	}
}

// carry writes the revision into a record of edits that has none. A record that can't be
// read stays as it is.
func carry(pair store.Pair) store.Pair {
	var fields map[string]json.RawMessage // preserves fields from newer versions
	if !isHistory(pair.Key) || json.Unmarshal(pair.Value, &fields) != nil || fields == nil || fields["revision"] != nil {
		return pair
	}
	fields["revision"] = json.RawMessage(strconv.FormatUint(pair.ModRevision, 10))
	if raw, err := json.Marshal(fields); err == nil {
		pair.Value = raw
	}
	return pair
}

func encodeEdits(k EditsKey) []string {
	return []string{fmt.Sprintf("%016x", k.Number), fmt.Sprintf("%06x", k.Part)}
}

func decodeEdits(s []string) (EditsKey, error) {
	if err := wantLen(s, 2); err != nil {
		return EditsKey{}, err
	}
	number, err := strconv.ParseUint(s[0], 16, 64)
	if err != nil {
		return EditsKey{}, fmt.Errorf("%w: %w", errKey, err)
	}
	part, err := strconv.ParseUint(s[1], 16, 31)
	if err != nil {
		return EditsKey{}, fmt.Errorf("%w: %w", errKey, err)
	}
	return EditsKey{Number: number, Part: int(part)}, nil
}

// unlimited lifts the eviction limit of recordEdits, for a rewrite, which has no size limit.
const unlimited = math.MaxInt
