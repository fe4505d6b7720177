package floating_test

import (
	"errors"
	"io/fs"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/meshd/meshd/proxy/internal/floating"
	"github.com/meshd/meshd/tests/testutil/check"
)

// memoryStore is a floating.Store that outlives a Tracker.
type memoryStore struct {
	records atomic.Pointer[[]floating.Record]
	full    atomic.Bool
}

func (s *memoryStore) Load() ([]floating.Record, error) {
	if records := s.records.Load(); records != nil {
		return *records, nil
	}

	return nil, fs.ErrNotExist
}

func (s *memoryStore) Save(records []floating.Record) error {
	if s.full.Load() {
		return errors.New("no space left on device")
	}

	s.records.Store(&records)

	return nil
}

// restart replaces the caller's process.
func (r *rig) restart() {
	r.tracker.Close()
	r.tracker = r.config.NewTracker()
	r.plan("a", "b", "c")
}

func TestClaimsOutlastTheProcess(t *testing.T) {
	simulate(t, func(r *rig) {
		r.b.set(true)
		r.call("b", 0).Release()
		r.b.set(false)

		for range 2 {
			r.restart()
			r.wantVacant(10 * time.Second)
		}

		r.declare(true)
		r.declare(false)
		r.restart()
		r.call("a", 0)
	})
}

func TestClaimDuringAReload(t *testing.T) {
	simulate(t, func(r *rig) {
		previous := r.tracker
		r.tracker = r.config.NewTracker()
		r.plan("a", "b", "c")

		r.b.set(true)
		check.Must(previous.Acquire(r.t.Context(), key, vip)).Release()
		previous.Close()

		r.b.set(false)
		r.wantVacant(10 * time.Second)
	})
}

func TestRecordIsClearedWhileTheProxyIsDown(t *testing.T) {
	simulate(t, func(r *rig) {
		r.declare(true)
		r.b.set(true)
		r.call("b", 0).Release()
		r.b.set(false)

		r.declared = false
		r.restart()
		r.call("a", 0)
	})
}

func TestFailedSaveIsRepeated(t *testing.T) {
	simulate(t, func(r *rig) {
		store := &memoryStore{}
		store.full.Store(true)
		r.config.Store = store
		r.restart()

		r.b.set(true)
		r.call("b", 0).Release()
		synctest.Wait()

		store.full.Store(false)
		r.b.set(false)
		r.restart()
		r.wantVacant(10 * time.Second)
	})
}
