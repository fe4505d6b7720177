package backup

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"iter"
	"maps"
	"slices"

	"github.com/meshd/meshd/ca"
	"github.com/meshd/meshd/server/store"
)

// Contents is a decrypted and verified snapshot.
type Contents struct {
	Header Header
	Pairs  []store.Pair // in key order
}

// Read reads a whole snapshot that Save wrote for the cluster's trust domain under one of its keys. ErrFormat, ErrDamaged and ErrForeign mean
// that the snapshot is unusable.
func Read(r io.Reader, c Cluster) (Contents, error) {
	in, err := newReader(r, append([]ca.ClusterKey{c.Key}, c.OtherKeys...))
	if err != nil {
		return Contents{}, fmt.Errorf("restore: %w", err)
	}

	if in.header.TrustDomain != c.TrustDomain {
		return Contents{}, fmt.Errorf("restore: %w: its trust domain is %q, but this cluster's is %q", ErrForeign, in.header.TrustDomain, c.TrustDomain)
	}

	_, pairs, err := store.ReadDump(in)
	if err != nil {
		return Contents{}, fmt.Errorf("restore: %w", in.explain(err))
	}

	contents := Contents{Header: in.header}

	for pair, err := range pairs {
		if err != nil {
			return Contents{}, fmt.Errorf("restore: %w", in.explain(err))
		}

		contents.Pairs = append(contents.Pairs, pair)
	}

	return contents, nil
}

// Policy controls a restore. Its functions are called in the order of the fields, and may be nil.
type Policy struct {
	// Check is called with each pair of the snapshot in order, and at the end with a zero Pair. An error rejects the snapshot.
	Check func(store.Pair) error
	// Keep reports whether a key's current record is kept, regardless of the snapshot.
	Keep func(key string) bool
	// Amend edits the resulting state. Both lists are in key order.
	Amend func([]store.Pair) ([]store.Pair, error)
	// Rewrite adapts the pairs to the new generation, in order. Its edits don't count as changes.
	Rewrite func(iter.Seq2[store.Pair, error]) iter.Seq2[store.Pair, error]
	// From, unless zero, makes the restore fail with store.ErrConflict if the store has advanced past that position.
	From store.Position
	// DryRun only counts the changes.
	DryRun bool
}

// Restored is the result of a restore.
type Restored struct {
	Header        Header
	Before, After store.Position
	// Changes are the differences from the previous state, by kind of record.
	Changes []Change
}

// Change counts records of one kind.
type Change struct {
	Kind                    string
	Added, Changed, Removed int
}

// Restore atomically replaces the whole state with a snapshot. Readers see either the entire old state or the entire new one, even after a
// crash. After an error other than store.ErrUnknownOutcome, nothing has changed.
func Restore(ctx context.Context, snapshot Contents, e store.Engine, p Policy) (Restored, error) {
	if _, err := e.Barrier(ctx); err != nil { // this member may lag behind
		return Restored{}, fmt.Errorf("restore: %w", err)
	}

	before, err := e.List(ctx, "")
	if err != nil {
		return Restored{}, fmt.Errorf("restore: %w", err)
	}

	pairs, err := p.merge(snapshot.Pairs, before.Pairs)
	if err != nil {
		return Restored{}, fmt.Errorf("restore: %w", err)
	}

	done := Restored{Header: snapshot.Header, Before: before.Position, After: before.Position, Changes: countChanges(before.Pairs, pairs)}
	if p.DryRun {
		return done, nil
	}

	sequence := func(yield func(store.Pair, error) bool) {
		for _, pair := range pairs {
			if !yield(pair, nil) {
				return
			}
		}
	}
	if p.Rewrite != nil {
		sequence = p.Rewrite(sequence)
	}

	done.After, err = store.Replace(ctx, e, p.From, sequence)
	if err != nil {
		return Restored{}, fmt.Errorf("restore: %w", err)
	}

	return done, nil
}

// merge returns the state to restore, in key order.
func (p Policy) merge(saved, current []store.Pair) ([]store.Pair, error) {
	if p.Check != nil {
		for _, pair := range slices.Concat(saved, []store.Pair{{}}) {
			if err := p.Check(pair); err != nil {
				return nil, err
			}
		}
	}

	kept := func(pair store.Pair) bool { return p.Keep != nil && p.Keep(pair.Key) }
	merged := slices.DeleteFunc(slices.Clone(saved), kept)

	for _, pair := range current {
		if kept(pair) {
			merged = append(merged, pair)
		}
	}

	slices.SortFunc(merged, func(a, b store.Pair) int { return cmp.Compare(a.Key, b.Key) })

	if p.Amend == nil {
		return merged, nil
	}

	return p.Amend(merged)
}

// countChanges compares two states.
func countChanges(before, after []store.Pair) []Change {
	byKind := map[string]*Change{}
	counts := func(key string) *Change {
		kind := kindOf(key)
		if byKind[kind] == nil {
			byKind[kind] = &Change{Kind: kind}
		}

		return byKind[kind]
	}

	remaining := make(map[string][]byte, len(before))
	for _, pair := range before {
		remaining[pair.Key] = pair.Value
	}

	for _, pair := range after {
		value, existed := remaining[pair.Key]
		delete(remaining, pair.Key)

		if !existed {
			counts(pair.Key).Added++
		} else if !bytes.Equal(value, pair.Value) {
			counts(pair.Key).Changed++
		}
	}

	for key := range remaining {
		counts(key).Removed++
	}

	changes := []Change{}
	for _, kind := range slices.Sorted(maps.Keys(byKind)) {
		changes = append(changes, *byKind[kind])
	}

	return changes
}

// explain replaces the dump's generic corruption error with the more specific error from the file.
func (r *reader) explain(err error) error {
	switch {
	case !errors.Is(err, store.ErrCorrupt):
		return err
	case r.err != nil && !errors.Is(r.err, io.EOF):
		return r.err
	default:
		return fmt.Errorf("%w: %w", ErrDamaged, err)
	}
}
