//go:build integration

package planted_test

import (
	"context"
	"errors"

	"github.com/meshd/meshd/server/store"
)

// bug is a bug of a store, as its clients see it. Members with one answer by it; the
// engine below them is correct.
type bug string

const (
	// skipFsync acknowledges writes that were not synced: the disk does, see powerLoss.
	skipFsync bug = "skip-fsync"
	// answerBeforeCommit acknowledges a write that only the leader has seen.
	answerBeforeCommit bug = "answer-before-commit"
	// reuseRevision gives two writes of one key in a row the same revision.
	reuseRevision bug = "reuse-revision"
	// dropDeletion leaves the deletions out of a batch that also has puts.
	dropDeletion bug = "drop-deletion"
	// staleAsLinearizable answers a barrier from the member's own state.
	staleAsLinearizable bug = "stale-as-linearizable"
	// forgetVote does not keep a member's vote, see voteTwice.
	forgetVote bug = "forget-vote"
	// applyTwice applies some writes again after their successor.
	applyTwice bug = "apply-twice"
	// loseLastSnapshotEntry leaves the newest write out of a saved state, see restart.
	loseLastSnapshotEntry bug = "lose-last-snapshot-entry"
	// skipCatchUp answers on a follower before its own state has the answer.
	skipCatchUp bug = "skip-catch-up"
	// ignoreChecks applies a transaction whose checks do not hold.
	ignoreChecks bug = "ignore-checks"
)

// plantedBug is the bug of a cluster, with the state that its members share for it.
type plantedBug struct {
	bug    bug
	leader func() *member

	// turn serializes the commits of reuseRevision and applyTwice. Waiting for a mutex would stop the fake clock.
	turn   chan struct{}
	last   store.Check
	actual map[store.Check]uint64 // revisions by what clients were told
	again  []store.Op
}

// Commit hides that of the Engine.
func (m *member) Commit(ctx context.Context, txn store.Txn) (store.Position, error) {
	p := m.planted
	if p == nil {
		return m.Engine.Commit(ctx, txn)
	}
	switch p.bug {
	case answerBeforeCommit:
		expected, holds := m.State().Position(), m.holds(ctx, txn)
		expected.Revision++
		at, err := m.Engine.Commit(ctx, txn)
		if holds && errors.Is(err, store.ErrUnknownOutcome) {
			return expected, nil
		}
		return at, err
	case skipCatchUp:
		return p.leader().Engine.Commit(ctx, txn)
	case ignoreChecks:
		txn.Checks = nil
	case reuseRevision:
		p.turn <- struct{}{}
		defer func() { <-p.turn }()
		key, told := txn.Ops[0].Key, txn.Checks[0]
		if actual, ok := p.actual[told]; ok {
			txn.Checks[0].ModRevision = actual
		}
		at, err := m.Engine.Commit(ctx, txn)
		if err == nil {
			actual := at.Revision
			if p.last.Key == key && p.actual[p.last]+1 == actual {
				at.Revision = p.last.ModRevision
			}
			p.last = store.Check{Key: key, ModRevision: at.Revision}
			p.actual[p.last] = actual
		}
		return at, err
	case applyTwice:
		p.turn <- struct{}{}
		defer func() { <-p.turn }()
		at, err := m.Engine.Commit(ctx, txn)
		if err == nil && p.again != nil {
			_, err = m.Engine.Commit(ctx, store.Txn{Ops: p.again})
			p.again = nil
		} else if err == nil && at.Revision%16 == 0 {
			p.again = txn.Ops
		}
		return at, err
	case skipFsync, dropDeletion, staleAsLinearizable, forgetVote, loseLastSnapshotEntry: // not planted here
	}
	return m.Engine.Commit(ctx, txn)
}

// holds reports whether the checks of a transaction hold in this member's own state.
func (m *member) holds(ctx context.Context, txn store.Txn) bool {
	for _, c := range txn.Checks {
		found, err := m.List(ctx, c.Key)
		if err != nil {
			return false
		}
		have := uint64(0)
		for _, p := range found.Pairs {
			if p.Key == c.Key {
				have = p.ModRevision
			}
		}
		if have != c.ModRevision {
			return false
		}
	}
	return true
}

// Barrier hides that of the Engine.
func (m *member) Barrier(ctx context.Context) (store.Position, error) {
	if m.planted != nil && m.planted.bug == staleAsLinearizable {
		return m.State().Position(), nil
	}
	return m.Engine.Barrier(ctx)
}

// Watch hides that of the Engine.
func (m *member) Watch(ctx context.Context, prefix string, after store.Position) store.Watcher {
	w := m.Engine.Watch(ctx, prefix, after)
	if m.planted != nil && m.planted.bug == dropDeletion {
		return forgetful{w}
	}
	return w
}

// forgetful is a watcher with the bug dropDeletion.
type forgetful struct{ store.Watcher }

// Next implements store.Watcher.
func (f forgetful) Next(ctx context.Context) (store.Batch, error) {
	b, err := f.Watcher.Next(ctx)
	if len(b.Puts) > 0 {
		b.Deletes = nil
	}
	return b, err
}
