package migrate

import (
	"context"
	"crypto/sha256"
	"encoding/binary"
	"encoding/hex"
	"errors"
	"fmt"
	"iter"
	"slices"
	"strings"
	"time"

	"github.com/meshd/meshd/server/store"
)

// undoTimeout bounds the clean-up after a failure.
const undoTimeout = 5 * time.Second

var (
	// ErrOccupied is wrapped if the target contains data that this cluster may not replace.
	ErrOccupied = errors.New("it already contains a cluster's state")
	// ErrAborted is wrapped if a migration was interrupted by another operation, or blocked writes for too long.
	ErrAborted = errors.New("the migration was aborted")
	// ErrDifferent is wrapped if the data read back from the target differs from what was written.
	ErrDifferent = errors.New("the copy does not match the original state")
)

// Plan describes a migration. All fields are required.
type Plan struct {
	// DryRun stops the move before its first write.
	DryRun bool
	// To names the target.
	To string
	// Cluster is the identity of the cluster.
	Cluster string
	// Carry transforms the pairs for storage in another generation.
	Carry func(iter.Seq2[store.Pair, error]) iter.Seq2[store.Pair, error]
	// Confirm returns nil if every server finds a generation in the target. It is called before the
	// copy and after it.
	Confirm func(ctx context.Context, generation string) error
	// Save backs up the state outside both stores, because the flip removes it from the source.
	Save func(context.Context) error
	// Leave is the pair left in the source afterward, for binaries that don't support migrations.
	Leave store.Pair
}

// Result describes a completed migration.
type Result struct {
	From string
	// Before is the last position in the source. After is a position in the target with the same state.
	Before, After store.Position
	Keys          int
	// Hash and Copy are the SHA-256 of the keys and values at Before and After, respectively. They are equal.
	Hash, Copy string
	// Held is how long writes were blocked.
	Held time.Duration
}

// move is one attempt.
type move struct {
	Plan

	source, target store.Engine
	marker         marker // in the source, as this attempt has written it
	result         Result
}

// Move migrates the state to another store. It does nothing if the state is already there. After an error, the state is where it was, except
// after store.ErrUnknownOutcome, when it is intact in one of the two stores.
func (s *Switch) Move(ctx context.Context, plan Plan) (Result, error) {
	if !s.moving.TryLock() {
		return Result{}, fmt.Errorf("%w: another migration is in progress", ErrAborted)
	}
	defer s.moving.Unlock()
	target, err := s.Store(plan.To)
	if err != nil {
		return Result{}, err
	}
	at, err := s.Barrier(ctx)
	r := s.route.Load()
	if err != nil || r.Name == plan.To {
		return Result{From: r.Name, Before: at, After: at}, err
	}
	m := &move{
		Plan: plan, source: r.Engine, target: target.Engine, result: Result{From: r.Name},
		marker: marker{ID: store.NewGeneration(), Cluster: plan.Cluster, From: r.Name, To: plan.To, at: store.Position{Generation: r.generation}},
	}
	if plan.DryRun {
		return m.result, m.copy(ctx)
	}
	if err := m.copy(ctx); err != nil {
		return Result{}, m.undo(ctx, err, false)
	}
	held := time.Now()
	if sent, err := m.flip(ctx); err != nil {
		return Result{}, m.undo(ctx, err, sent)
	}
	if _, err := s.next(ctx, r.generation, true); err != nil {
		return Result{}, fmt.Errorf("%w: the state has moved to %s, but this server has not switched over yet: %w", store.ErrUnknownOutcome, plan.To, err)
	}
	m.result.Held = time.Since(held)
	return m.result, nil
}

// copy fills the target while writes continue.
func (m *move) copy(ctx context.Context) error {
	// Read the target before claiming the source. Any attempt that already put a copy there can then no longer flip, and a later attempt makes
	// Replace fail.
	found, pairs, err := readFresh(ctx, m.target)
	if err != nil {
		return err
	}
	if blank := found.revision == 0 && len(pairs) == 0; !blank && (found.live() || found.Cluster != m.Cluster) {
		return fmt.Errorf("%s: %w", m.To, ErrOccupied)
	}
	if err := m.Confirm(ctx, found.at.Generation); err != nil || m.DryRun {
		return err
	}
	if err := m.mark(ctx, copying); err != nil {
		return err
	}
	_, state, err := m.state(ctx)
	if err != nil {
		return err
	}
	at, err := store.Replace(ctx, m.target, found.at, sorted(append(state, m.marker.in(incoming))...))
	if err != nil {
		return fmt.Errorf("copy the state to %s: %w", m.To, err)
	}
	if err := m.Save(ctx); err != nil {
		return err
	}
	if err := m.Confirm(ctx, at.Generation); err != nil {
		return err
	}
	return m.catchUp(ctx) // minimizes the work left for the time when writes are blocked
}

func sorted(pairs ...store.Pair) iter.Seq2[store.Pair, error] {
	slices.SortFunc(pairs, func(a, b store.Pair) int { return strings.Compare(a.Key, b.Key) })
	return store.Snapshot{Pairs: pairs}.All()
}

// mark writes the source's marker. The first write replaces any other attempt's marker.
func (m *move) mark(ctx context.Context, p phase) error {
	txn := m.marker.guard(store.Op{Key: markerKey, Value: m.marker.in(p).Value})
	if m.marker.revision == 0 {
		txn.Checks = nil
	}
	at, err := m.source.Commit(ctx, txn)
	if err == nil {
		m.marker.revision = at.Revision
	}
	return err
}

// read is like readFresh, but fails unless the store still has this attempt's marker.
func (m *move) read(ctx context.Context, e store.Engine) (marker, []store.Pair, error) {
	found, pairs, err := readFresh(ctx, e)
	if err == nil && found.ID != m.marker.ID {
		err = store.ErrConflict
	}
	return found, pairs, err
}

// state returns the source's position, and its pairs in the form that the target must store.
func (m *move) state(ctx context.Context) (store.Position, []store.Pair, error) {
	found, pairs, err := m.read(ctx, m.source)
	if err != nil {
		return found.at, nil, err
	}
	carried := make([]store.Pair, 0, len(pairs)+1)
	for p, err := range m.Carry(store.Snapshot{Pairs: pairs}.All()) {
		if err != nil {
			return found.at, nil, err
		}
		carried = append(carried, p)
	}
	return found.at, carried, nil
}

// catchUp brings the copy to the source's newest position, reads it back, and compares the hashes.
func (m *move) catchUp(ctx context.Context) error {
	at, want, err := m.state(ctx)
	if err != nil {
		return err
	}
	found, have, err := m.read(ctx, m.target)
	if err != nil {
		return err
	}
	for ops := store.Difference(have, want); len(ops) > 0; {
		n := min(len(ops), store.MaxKeys-1)
		for n > 1 && found.guard(ops[:n]...).Validate() != nil {
			n /= 2
		}
		if _, err := m.target.Commit(ctx, found.guard(ops[:n]...)); err != nil {
			return fmt.Errorf("copy the latest changes to %s: %w", m.To, err)
		}
		ops = ops[n:]
	}
	if found, have, err = m.read(ctx, m.target); err != nil {
		return err
	}
	r := &m.result
	r.Before, r.After, r.Keys, r.Hash, r.Copy = at, found.at, len(want), hash(want), hash(have)
	if r.Hash != r.Copy {
		return fmt.Errorf("%w: the hash is %.16s in %s but %.16s in %s", ErrDifferent, r.Hash, r.From, r.Copy, m.To)
	}
	return nil
}

// flip replaces the source's content with a pointer to the target, if nothing was written since the comparison. This single step moves the
// state. sent reports whether the error came from that step.
func (m *move) flip(ctx context.Context) (sent bool, err error) {
	stage, err := m.source.Stage(ctx)
	if err != nil {
		return false, err
	}
	if err := stage.Write(ctx, []store.Op{{Key: markerKey, Value: m.marker.in(moved).Value}, {Key: m.Leave.Key, Value: m.Leave.Value}}); err != nil {
		return false, err
	}
	if err := m.mark(ctx, holding); err != nil {
		return false, err
	}
	for { // until in-flight writes finish, or maxHold aborts the migration
		if err := m.catchUp(ctx); err != nil {
			return false, err
		}
		if _, err := stage.Activate(ctx, m.result.Before); !errors.Is(err, store.ErrConflict) {
			return true, err
		}
	}
}

// undo unblocks writes, and returns the error for a failed attempt. The copy remains until the next attempt replaces it.
func (m *move) undo(ctx context.Context, cause error, flipSent bool) error {
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), undoTimeout)
	defer cancel()
	// Once the marker is removed, a flip that is still under way fails.
	stayed := m.marker.revision == 0 || m.marker.remove(ctx, m.source) == nil || !flipSent
	switch {
	case errors.Is(cause, store.ErrUnknownOutcome) && stayed:
		return fmt.Errorf("%w: %s", ErrAborted, cause.Error())
	case errors.Is(cause, store.ErrConflict), errors.Is(cause, store.ErrStageLost):
		return fmt.Errorf("%w by another migration, a restore or a very large change, or because it blocked writes for %s", ErrAborted, maxHold)
	default:
		return cause
	}
}

// hash hashes keys and values. It omits revisions, which differ between stores.
func hash(pairs []store.Pair) string {
	sum := sha256.New()
	var head []byte
	for _, p := range pairs {
		head = binary.AppendUvarint(append(append(head[:0], p.Key...), 0), uint64(len(p.Value))) // no key has a zero byte
		sum.Write(head)
		sum.Write(p.Value)
	}
	return hex.EncodeToString(sum.Sum(nil))
}
