package store

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"iter"
	"time"
)

const dumpMagic = "meshd dump 1\n"

// Records of a dump.
const (
	dumpEnd = iota
	dumpPair
)

// discardTimeout limits the cleanup of a stage whose caller has given up.
const discardTimeout = 5 * time.Second

// Replace atomically replaces the store's content with pairs, however many there are. It stages them in a new generation, which then becomes
// the current one, so readers see either all of the old pairs or all of the new ones. Keys must be in strictly ascending order (otherwise
// ErrInvalid), and ModRevisions are ignored. from is the position that the pairs were computed from, as in Stage.Activate; the zero Position
// replaces any state.
//
// An error yielded by pairs aborts the attempt. After any error except ErrUnknownOutcome, nothing has changed. If another Replace starts in
// the meantime, this one fails with ErrStageLost.
func Replace(ctx context.Context, e Engine, from Position, pairs iter.Seq2[Pair, error]) (Position, error) {
	stage, err := e.Stage(ctx)
	if err != nil {
		return Position{}, fmt.Errorf("open a new generation: %w", err)
	}
	to, err := fill(ctx, stage, from, pairs)
	if err != nil && !errors.Is(err, ErrUnknownOutcome) {
		clean, stop := context.WithTimeout(context.WithoutCancel(ctx), discardTimeout)
		defer stop()
		if undo := stage.Discard(clean); undo != nil && !errors.Is(undo, ErrClosed) {
			err = errors.Join(err, fmt.Errorf("discard the new generation: %w", undo))
		}
	}
	return to, err
}

func fill(ctx context.Context, stage Stage, from Position, pairs iter.Seq2[Pair, error]) (Position, error) {
	var (
		ops  []Op
		size int
		last string
	)
	for p, err := range pairs {
		if err != nil {
			return Position{}, err
		}
		if p.Key <= last {
			return Position{}, fmt.Errorf("%w: key %q is out of order after key %q", ErrInvalid, p.Key, last)
		}
		last = p.Key
		add := len(p.Key) + len(p.Value)
		if len(ops) == MaxKeys || size+add > MaxBytes && len(ops) > 0 {
			if err := write(ctx, stage, ops); err != nil {
				return Position{}, err
			}
			ops, size = ops[:0], 0
		}
		ops, size = append(ops, Op{Key: p.Key, Value: p.Value}), size+add
	}
	if len(ops) > 0 {
		if err := write(ctx, stage, ops); err != nil {
			return Position{}, err
		}
	}
	to, err := stage.Activate(ctx, from)
	if err != nil {
		return Position{}, fmt.Errorf("activate generation %s: %w", stage.Generation(), err)
	}
	return to, nil
}

// write retries a Write whose outcome is unknown, which is safe because it is idempotent. Nothing is visible until the stage is activated, so
// a failure is definite.
func write(ctx context.Context, stage Stage, ops []Op) error {
	var err error
	for range 3 {
		if err = stage.Write(ctx, ops); !errors.Is(err, ErrUnknownOutcome) || ctx.Err() != nil {
			break
		}
	}
	switch {
	case err == nil:
		return nil
	case errors.Is(err, ErrUnknownOutcome):
		return fmt.Errorf("stage %d keys under generation %s: %v: %w", len(ops), stage.Generation(), err, ErrNoLeader) //nolint:errorlint // must not be ErrUnknownOutcome: nothing became visible
	default:
		return fmt.Errorf("stage %d keys under generation %s: %w", len(ops), stage.Generation(), err)
	}
}

// Difference returns the operations that turn have into want. Both must be in key order.
func Difference(have, want []Pair) (ops []Op) {
	for len(have)+len(want) > 0 {
		if len(want) == 0 || len(have) > 0 && have[0].Key < want[0].Key {
			ops, have = append(ops, Op{Key: have[0].Key, Delete: true}), have[1:]
			continue
		}
		both := len(have) > 0 && have[0].Key == want[0].Key
		if !both || !bytes.Equal(have[0].Value, want[0].Value) {
			ops = append(ops, Op{Key: want[0].Key, Value: want[0].Value})
		}
		if want = want[1:]; both {
			have = have[1:]
		}
	}
	return ops
}

// WriteDump writes a snapshot of all keys. Only ReadDump reads the format. A dump
// ends with a checksum, and it is not encrypted.
func WriteDump(w io.Writer, all Snapshot) error {
	f := newFrameWriter(w, dumpMagic)
	f.text(all.Position.Generation)
	f.number(all.Position.Revision)
	for _, p := range all.Pairs {
		f.pair(dumpPair, p)
	}
	f.number(dumpEnd)
	if err := f.finish(); err != nil {
		return fmt.Errorf("export: %w", err)
	}
	return nil
}

// ReadDump reads what WriteDump wrote: the position of the snapshot and its pairs, in
// order. The iterator works once and reads from r as it goes. If the dump is damaged,
// the last thing that it yields is ErrCorrupt: only an iteration that ends without an
// error has read an intact dump.
func ReadDump(r io.Reader) (Position, iter.Seq2[Pair, error], error) {
	f := newFrameReader(r, dumpMagic)
	at := Position{Generation: f.generation(), Revision: f.number()}
	if f.err != nil {
		return Position{}, nil, fmt.Errorf("read a dump: %w", f.err)
	}
	return at, func(yield func(Pair, error) bool) {
		last := ""
		for {
			kind := f.number()
			if kind == dumpEnd {
				break
			}
			p := Pair{Key: f.key(), Value: f.blob(MaxBytes), ModRevision: f.number()}
			if kind != dumpPair {
				f.fail(fmt.Errorf("unknown record %d", kind))
			}
			if p.Key <= last {
				f.fail(fmt.Errorf("key %q is out of order after key %q", p.Key, last))
			}
			if f.err != nil {
				break
			}
			if last = p.Key; !yield(p, nil) {
				return
			}
		}
		if err := f.finish(); err != nil {
			yield(Pair{}, fmt.Errorf("read a dump: %w", err))
		}
	}, nil
}
