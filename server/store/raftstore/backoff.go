package raftstore

import (
	"slices"
	"time"

	"github.com/hashicorp/raft"
)

// responsePoll is how often awaitResponse checks whether it can return. A check sends nothing.
const responsePoll = 50 * time.Millisecond

// awaitResponse delays the error of a replication request until the member responds to a heartbeat.
//
// Raft (v1.8.0) doubles its pause after each failed request, up to 10 seconds, and nothing interrupts that pause. This
// makes an outage of any length count as one failure. Only the member's replication goroutine waits here, and
// heartbeats have their own. The wait also ends with the leader's term, and when the member is removed.
//
// Nothing waits in a term that has had a leadership transfer. Raft rejects writes until the replication goroutine has
// made room for the transfer's request, even after the transfer has timed out.
func (t *transport) awaitResponse(id raft.ServerID, term uint64) {
	failed := time.Now()

	for t.replicatesTo(id, term) && t.transferTerm.Load() != term && !t.lastResponse(id).at.After(failed) {
		select {
		case <-time.After(responsePoll):
		case <-t.done:
			return
		}
	}
}

// replicatesTo reports whether this member is the leader of a term, and id is still in the cluster.
func (t *transport) replicatesTo(id raft.ServerID, term uint64) bool {
	r := t.raft.Load()
	if r == nil || r.State() != raft.Leader || r.CurrentTerm() != term {
		return false
	}

	return slices.ContainsFunc(servers(r), func(s raft.Server) bool { return s.ID == id })
}

// isHeartbeat reports whether a request says nothing about the log.
func isHeartbeat(request *raft.AppendEntriesRequest) bool {
	return request.PrevLogEntry == 0 && request.LeaderCommitIndex == 0 && len(request.Entries) == 0
}
