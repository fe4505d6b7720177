package raftstore

import (
	"testing"
	"testing/synctest"
	"time"

	"github.com/hashicorp/raft"
)

// inboundTransport is a stand-in that only delivers requests.
type inboundTransport struct {
	raft.Transport

	requests chan raft.RPC
}

func (t inboundTransport) Consumer() <-chan raft.RPC { return t.requests }

// After a power loss, the member with the longest log may refuse its vote to a rival that wins anyway.
func TestRunningElectionGetsItsTurn(t *testing.T) {
	t.Parallel()

	synctest.Test(t, func(t *testing.T) {
		inner := inboundTransport{requests: make(chan raft.RPC)}
		outer := newTransport(inner, func() error { return nil })
		defer func() { _ = outer.close() }()

		go outer.relay(&compactedLog{})

		own := &raft.RequestPreVoteRequest{Term: 6, LastLogTerm: 4, LastLogIndex: 493}
		if delay := outer.rivals.delay(own, DefaultTimeout); delay != 0 {
			t.Errorf("without rivals: delay %v, want none", delay)
		}

		inner.requests <- raft.RPC{Command: &raft.RequestVoteRequest{Term: 5, LastLogTerm: 4, LastLogIndex: 492}}
		<-outer.Consumer()

		if delay := outer.rivals.delay(own, DefaultTimeout); delay != DefaultTimeout/5 {
			t.Errorf("during the rival's election: delay %v, want %v", delay, DefaultTimeout/5)
		}

		time.Sleep(rivalTurn)

		if delay := outer.rivals.delay(own, DefaultTimeout); delay != 0 {
			t.Errorf("after the rival's turn: delay %v, want none", delay)
		}
	})
}

func TestTurnsStayApartWithShortTimeout(t *testing.T) {
	t.Parallel()

	synctest.Test(t, func(t *testing.T) {
		const timeout = 500 * time.Millisecond

		var others rivals
		others.recordVoteRequest()
		others.record(&raft.RequestPreVoteRequest{LastLogIndex: 2})

		first := others.delay(&raft.RequestPreVoteRequest{LastLogIndex: 3}, timeout)
		second := others.delay(&raft.RequestPreVoteRequest{LastLogIndex: 1}, timeout)

		if second-first < timeout/2 || rivalWait+second >= timeout {
			t.Errorf("turns after %v and %v, want them well apart and within %v", first, second, timeout)
		}
	})
}
