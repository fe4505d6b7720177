package raftstore

import (
	"sync/atomic"

	"github.com/hashicorp/raft"
)

// Stats is a point-in-time view of an engine's metrics.
type Stats struct {
	// Leading is true if this member is the leader. All metrics are 0 if the engine isn't running.
	Leading bool
	Term    uint64
	// Last, Committed and Applied are indexes of the log: the newest entry, the newest that a
	// quorum has stored, and the newest that is part of the state.
	Last, Committed, Applied uint64
	// SnapshotsSaved counts the snapshots that this process has saved. SnapshotsInstalled counts snapshots sent by a leader because this
	// member was too far behind. SnapshotBytes is the size of the last one saved.
	SnapshotsSaved, SnapshotsInstalled, SnapshotBytes uint64
	// RoomBytes is the state directory's free space. DiskFull is true if that is too little for client writes, and DiskHung is true if a disk
	// write is stalled.
	RoomBytes          uint64
	DiskFull, DiskHung bool
	// Removed is true once this member has seen its own removal committed.
	Removed bool
}

// snapshotStats counts saved states for Stats.
type snapshotStats struct{ saved, installed, bytes atomic.Uint64 }

// Stats returns the current metrics. It does not block.
func (e *Engine) Stats() Stats {
	r, _, _ := e.current()
	if r == nil {
		return Stats{}
	}
	return Stats{
		SnapshotsSaved: e.snapshots.saved.Load(), SnapshotsInstalled: e.snapshots.installed.Load(), SnapshotBytes: e.snapshots.bytes.Load(),
		RoomBytes: e.disk.FreeBytes(), DiskFull: e.disk.CheckRoom() != nil, DiskHung: e.writes.Stalled() != nil,
		Leading: r.State() == raft.Leader, Term: r.CurrentTerm(), Removed: e.removed.Load(),
		Last: r.LastIndex(), Committed: r.CommitIndex(), Applied: r.AppliedIndex(),
	}
}
