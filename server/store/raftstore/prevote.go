package raftstore

import (
	"cmp"
	"fmt"
	"sync"
	"time"

	"github.com/hashicorp/raft"
)

// After a refused pre-vote or a split vote, Raft waits for one to two election timeouts. The transport avoids both waits: it repeats
// pre-vote requests, and makes simultaneous candidates take turns. It only repeats, delays or refuses pre-votes, which Raft's safety
// doesn't depend on.
const (
	refusedRetry     = 50 * time.Millisecond
	unreachableRetry = 400 * time.Millisecond
	// quickRetries covers the pooled connections to a member that has restarted, each of which fails once.
	quickRetries = 3
	// rivalWait is how long a candidate listens for rivals, and rivalTurn is the time that it gives each better one to win.
	rivalWait = 20 * time.Millisecond
	rivalTurn = 400 * time.Millisecond
	// rivalExpiry is how long a member counts as a rival after its last request.
	rivalExpiry = time.Second
)

// rivals tracks the other members that are campaigning. The zero value is ready to use.
type rivals struct {
	mu   sync.Mutex
	byID map[string]rival
	// voteRequested is when a rival last asked for a real vote.
	voteRequested time.Time
}

type rival struct {
	request *raft.RequestPreVoteRequest
	heard   time.Time
}

func (r *rivals) record(request *raft.RequestPreVoteRequest) {
	r.mu.Lock()
	defer r.mu.Unlock()

	if r.byID == nil {
		r.byID = map[string]rival{}
	}
	r.byID[string(request.ID)] = rival{request: request, heard: time.Now()}
}

// recordVoteRequest starts the turn of a rival that has passed its pre-vote. It can win without this member's vote, even with an older
// log, and a campaign for the next term would then depose it.
func (r *rivals) recordVoteRequest() {
	r.mu.Lock()
	defer r.mu.Unlock()

	r.voteRequested = time.Now()
}

// delay returns how long a candidate must wait for its turn. Newer logs go first, and IDs break ties.
func (r *rivals) delay(own *raft.RequestPreVoteRequest, electionTimeout time.Duration) time.Duration {
	r.mu.Lock()
	defer r.mu.Unlock()

	var delay time.Duration
	for id, other := range r.byID {
		order := cmp.Or(
			cmp.Compare(other.request.LastLogTerm, own.LastLogTerm),
			cmp.Compare(other.request.LastLogIndex, own.LastLogIndex),
			cmp.Compare(id, string(own.ID)),
		)

		if time.Since(other.heard) > rivalExpiry {
			delete(r.byID, id)
		} else if order > 0 {
			delay += rivalTurn
		}
	}

	runningElection := max(0, rivalTurn-time.Since(r.voteRequested))

	// The turn must come before the campaign times out, or rivals that can't win would block the election. Separate limits keep the
	// candidates in order while they all wait for a running election.
	return min(runningElection, electionTimeout/5) + min(delay, electionTimeout*3/4)
}

// RequestPreVote implements raft.WithPreVote. It repeats the request until it is granted, or the campaign is over.
func (t *transport) RequestPreVote(id raft.ServerID, target raft.ServerAddress, args *raft.RequestPreVoteRequest, resp *raft.RequestPreVoteResponse) error {
	t.campaign.Store(args)

	failures := 0
	for {
		*resp = raft.RequestPreVoteResponse{}
		err := t.sendPreVote(id, target, args, resp)

		pause := refusedRetry
		switch {
		case err != nil:
			failures++
			if failures > quickRetries {
				pause = unreachableRetry
			}
		case resp.Term > args.Term:
			return nil
		case resp.Granted:
			resp.Granted = t.awaitTurn(args)
			return nil
		}

		if !t.pauseCampaign(args, pause) {
			return err
		}
	}
}

func (t *transport) sendPreVote(id raft.ServerID, target raft.ServerAddress, args *raft.RequestPreVoteRequest, resp *raft.RequestPreVoteResponse) error {
	if err := t.stalled(); err != nil {
		return err
	}

	inner, ok := t.Transport.(raft.WithPreVote)
	if !ok {
		return fmt.Errorf("the transport %T does not support pre-votes", t.Transport)
	}

	if err := inner.RequestPreVote(id, target, args, resp); err != nil {
		return err
	}
	return t.checkResponder(id, resp.RPCHeader, 0)
}

// awaitTurn lets better candidates go first, and reports whether the campaign is still running.
func (t *transport) awaitTurn(request *raft.RequestPreVoteRequest) bool {
	if !t.pauseCampaign(request, rivalWait) {
		return false
	}

	timeout := t.raft.Load().ReloadableConfig().ElectionTimeout
	return t.pauseCampaign(request, t.rivals.delay(request, timeout))
}

// pauseCampaign waits, and then reports whether Raft still needs responses to the request.
func (t *transport) pauseCampaign(request *raft.RequestPreVoteRequest, pause time.Duration) bool {
	select {
	case <-time.After(pause):
	case <-t.done:
		return false
	}

	r := t.raft.Load()
	return r != nil && r.State() == raft.Candidate && r.CurrentTerm() < request.Term && t.campaign.Load() == request
}

// servePreVote passes another member's request to Raft, unless it is the former leader and the others haven't had their turn.
//
// Raft would let a leader that stepped down run again before its followers time out. The server with the shortest timeout
// would then keep losing and regaining leadership.
func (t *transport) servePreVote(rpc raft.RPC, request *raft.RequestPreVoteRequest) {
	r := t.raft.Load()

	candidate := raft.ServerID(request.ID)
	_, leader := r.LeaderWithID()
	if candidate == leader {
		t.deposed, t.deposedAt = leader, time.Now()
	}

	if candidate == t.deposed && time.Since(t.deposedAt) < rivalTurn {
		header := raft.RPCHeader{ProtocolVersion: raft.ProtocolVersionMax}
		rpc.Respond(&raft.RequestPreVoteResponse{RPCHeader: header, Term: r.CurrentTerm()}, nil)
		return
	}

	t.rivals.record(request)
	t.pass(rpc)
}
