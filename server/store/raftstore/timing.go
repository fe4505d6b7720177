package raftstore

import (
	"fmt"
	"time"

	"github.com/hashicorp/raft"
)

const (
	// DefaultTimeout is the default for Config.HeartbeatTimeout.
	DefaultTimeout = 1500 * time.Millisecond
	// electionAllowance is the time allowed for an election, once the followers' timeouts have expired.
	electionAllowance = 500 * time.Millisecond

	// startupWait is how long a member that has just started waits to hear from a leader. It can be short, because the other members
	// refuse its pre-vote if they have one.
	startupWait = 500 * time.Millisecond
	// timeoutNudge is the amount by which fireHeartbeatTimer briefly raises the heartbeat timeout.
	timeoutNudge = time.Nanosecond
)

// checkHeartbeats makes a leader send heartbeats, and a follower campaign if its timeout has expired. It is called ten times a second.
//
// On its own, Raft (v1.8.0) takes up to three timeouts to notice a silent leader. It also derives the heartbeat interval from the
// leader's timeout, which would be too slow for followers with a shorter one.
func checkHeartbeats(r *raft.Raft, timeout time.Duration, started time.Time) error {
	state := r.State()
	leadsOthers := state == raft.Leader && len(servers(r)) > 1
	timedOut := state == raft.Follower && time.Since(r.LastContact()) >= timeout

	if leadsOthers || timedOut && time.Since(started) >= startupWait {
		return fireHeartbeatTimer(r)
	}
	return nil
}

// fireHeartbeatTimer makes Raft act as if its heartbeat timer had fired, which it does whenever its timeout is lowered.
func fireHeartbeatTimer(r *raft.Raft) error {
	original := r.ReloadableConfig()
	raised := original
	raised.HeartbeatTimeout += timeoutNudge

	for _, config := range []raft.ReloadableConfig{raised, original} {
		if err := r.ReloadConfig(config); err != nil {
			return fmt.Errorf("reload the Raft configuration: %w", err)
		}
	}
	return nil
}

// leaderTimeout is how long a call waits for a leader: one failover.
func (e *Engine) leaderTimeout() time.Duration {
	return e.cfg.HeartbeatTimeout + electionAllowance
}

// contactTimeout is how long a member can be silent before membership changes treat it as down.
func (c Config) contactTimeout() time.Duration {
	return max(c.HeartbeatTimeout, time.Second)
}
