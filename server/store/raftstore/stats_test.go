package raftstore_test

import (
	"errors"
	"fmt"
	"path/filepath"
	"sync/atomic"
	"testing"
	"time"

	"github.com/meshd/meshd/server/store/raftstore"
	"github.com/meshd/meshd/tests/check"
)

// The figures of a member follow what it does.
func TestStats(t *testing.T) {
	var syncs atomic.Int64
	cfg := small(filepath.Join(t.TempDir(), "state"))
	cfg.ObserveSync = func(took time.Duration) {
		if took > 0 {
			syncs.Add(1)
		}
	}
	m := serving(t, run(t, cfg))
	earlier := syncs.Load()
	before := m.Stats()
	if before.SnapshotsSaved != 0 || before.SnapshotsInstalled != 0 || before.RoomBytes == 0 || before.DiskFull || before.DiskHung {
		t.Errorf("at the start: %+v", before)
	}
	for i := range 200 {
		if _, err := m.Commit(t.Context(), put(fmt.Sprint(i))); err != nil {
			t.Fatal(err)
		}
	}
	check.Eventually(t, "a snapshot is saved", func() bool { return m.Stats().SnapshotsSaved > 0 && m.Stats().SnapshotBytes > 0 })
	now := m.Stats()
	if syncs.Load() < earlier+200 || now.Applied < before.Applied+200 {
		t.Errorf("after 200 commits, with %d syncs: %+v", syncs.Load()-earlier, now)
	}
	over := raftstore.Stall(m.Engine)
	check.Eventually(t, "the disk hangs", func() bool { return m.Stats().DiskHung })
	over()
	if err := errors.Join(m.Close(), <-m.done); err != nil {
		t.Fatal(err)
	}
	m.done <- nil
	if m.Stats().SnapshotsInstalled != 0 {
		t.Error("the state on the own disk counts as installed")
	}
}
