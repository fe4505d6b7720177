package raftstore

import (
	"sync/atomic"

	"github.com/hashicorp/raft"
)

// compactedLog is the log as Raft sees it. It knows which entries have been applied, and so which ones a snapshot may replace.
type compactedLog struct {
	*raft.LogCache

	raft atomic.Pointer[raft.Raft] // nil while Raft starts
}

// applied returns the index of the last entry that Raft has applied, from the log or from a snapshot.
func (l *compactedLog) applied() uint64 {
	if r := l.raft.Load(); r != nil {
		return r.AppliedIndex()
	}
	return 0
}

// compacted returns the index of the last entry that exists only in a snapshot.
func (l *compactedLog) compacted() uint64 {
	applied := l.applied()
	if first, err := l.FirstIndex(); err == nil && first > 0 {
		return min(applied, first-1)
	}
	return applied
}

// DeleteRange implements raft.LogStore. After it installs a snapshot, Raft (v1.8.0) deletes the whole log but still expects to find the
// entries that follow the snapshot, and rejects every request that would replace them. They are kept until the leader overwrites them.
func (l *compactedLog) DeleteRange(first, last uint64) error {
	if applied := l.applied(); first <= applied && first == l.compacted()+1 {
		last = min(last, applied)
	}
	return l.LogCache.DeleteRange(first, last)
}

// skipCompacted removes the part of a request that this member has only in a snapshot. Those entries are committed, so they match every later
// leader's. Raft would look for them in the log, and reject requests until the leader resorts to a snapshot.
func (l *compactedLog) skipCompacted(rpc raft.RPC) raft.RPC {
	a, ok := rpc.Command.(*raft.AppendEntriesRequest)
	if !ok {
		return rpc
	}
	if compacted := l.compacted(); a.PrevLogEntry <= compacted {
		rest := *a // the sender may still be reading the original
		rest.Entries = a.Entries[min(compacted-a.PrevLogEntry, uint64(len(a.Entries))):]
		rest.PrevLogEntry, rest.PrevLogTerm = 0, 0 // Raft compares no previous entry
		rpc.Command = &rest
	}
	return rpc
}
