package raftstore

import (
	"context"
	"fmt"
	"sync"
	"time"

	"github.com/hashicorp/raft"

	"github.com/meshd/meshd/server/store"
)

// sharedBarriers lets concurrent callers share one barrier. The barrier starts after all of their calls, so it covers everything committed
// before each call.
type sharedBarriers struct {
	mu   sync.Mutex
	next *sharedBarrier
	busy bool
}

type sharedBarrier struct {
	done     chan struct{}
	position store.Position
	err      error
}

// join returns a barrier that has not started yet. ask, which must return on its own, is called for one barrier at a time in a goroutine
// started by spawn. If spawn returns false, the barrier fails with store.ErrClosed.
func (s *sharedBarriers) join(spawn func(func()) bool, ask func() (store.Position, error)) *sharedBarrier {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.next == nil {
		s.next = &sharedBarrier{done: make(chan struct{})}
	}
	mine := s.next
	if !s.busy {
		s.busy = true
		if !spawn(func() { s.run(ask) }) {
			s.busy, s.next = false, nil
			mine.err = store.ErrClosed
			close(mine.done)
		}
	}
	return mine
}

func (s *sharedBarriers) run(ask func() (store.Position, error)) {
	for {
		s.mu.Lock()
		now := s.next
		s.next = nil
		s.busy = now != nil
		s.mu.Unlock()
		if now == nil {
			return
		}
		now.position, now.err = ask()
		close(now.done)
	}
}

// confirm returns this member's position if it is the leader and a quorum has responded to a request sent after the call, which proves that
// there is no newer leader. Every write acknowledged before the call was acknowledged either by this leader or by an earlier one, in which
// case it was applied when this leadership started. However, a follower that has learned the commit index may already have applied an entry
// that the leader has not. confirm therefore waits until the position covers everything that was committed at the time of the call (Ongaro,
// "Consensus: Bridging Theory and Practice", 2014, section 6.4).
//
// Raft's own VerifyLeader is not enough. It accepts any response that arrives after the call, even a response to a much earlier request, which
// a process that was paused may find in its sockets.
func (e *Engine) confirm(ctx context.Context) (store.Position, error) {
	r, leads, _ := e.current()
	if leads == nil {
		return store.Position{}, e.notLeading(r)
	}
	if err := e.writes.Stalled(); err != nil {
		return store.Position{}, fmt.Errorf("%w available to this server: %w", store.ErrNoLeader, err)
	}
	committed := r.CommitIndex()
	ctx, stop := context.WithTimeout(ctx, e.cfg.HeartbeatTimeout)
	defer stop()
	list := servers(r)
	answers := make(chan bool, len(list))
	voters, asked, needed := 0, 0, 0
	for _, s := range list {
		if s.Suffrage != raft.Voter {
			continue
		}
		voters++
		if e.isSelf(s) {
			needed--
			continue
		}
		asked++
		e.probe(ctx, s, leads.term, answers)
	}
	needed += voters/2 + 1
	for ; needed > 0 && asked > 0; asked-- {
		select {
		case ok := <-answers:
			if ok {
				needed--
			}
		case <-leads.over:
			return store.Position{}, e.notLeading(r)
		case <-ctx.Done():
			return store.Position{}, fmt.Errorf("%w: too few of the %d servers responded: %w", store.ErrNoLeader, voters, ctx.Err())
		}
	}
	if needed > 0 || r.CurrentTerm() != leads.term || r.State() != raft.Leader {
		return store.Position{}, e.notLeading(r)
	}
	if err := e.awaitApplied(ctx, leads, e.newestCommand(committed, leads.floor)); err != nil {
		return store.Position{}, fmt.Errorf("%w: committed entries have not been applied yet: %w", store.ErrNoLeader, err)
	}
	return e.keyspace.Position(), nil
}

// newestCommand returns the index of the newest command in the log up to an index, or floor
// if there is none after that: entries of other kinds do not change the state.
func (e *Engine) newestCommand(index, floor uint64) uint64 {
	var entry raft.Log
	for ; index > max(floor, e.applied.Load()); index-- {
		err := e.logs.GetLog(index, &entry)
		if err != nil || entry.Type == raft.LogCommand {
			return index // a truncated entry was already applied; an unreadable one stops the engine
		}
	}
	return floor
}

// awaitApplied waits until the entry of an index is part of the leader's state.
func (e *Engine) awaitApplied(ctx context.Context, leads *leadership, index uint64) error {
	for index > max(leads.floor, e.applied.Load()) {
		select {
		case <-e.keyspace.Changed():
		case <-time.After(time.Millisecond): // the entry may not change anything
		case <-leads.over:
			return store.ErrNoLeader
		case <-ctx.Done():
			return ctx.Err()
		}
	}
	return nil
}

// probe sends one heartbeat to s and reports whether s is still a follower in this term. It sends none while an earlier one is outstanding.
func (e *Engine) probe(ctx context.Context, s raft.Server, term uint64, answers chan<- bool) {
	e.mu.Lock()
	free, transport := e.probes[s.ID], e.transport
	if free == nil {
		free = make(chan struct{}, 1)
		e.probes[s.ID] = free
	}
	e.mu.Unlock()
	header := e.header(transport)
	go func() {
		select {
		case free <- struct{}{}:
		case <-ctx.Done():
			answers <- false
			return
		}
		defer func() { <-free }()
		request := raft.AppendEntriesRequest{RPCHeader: header, Term: term}
		var reply raft.AppendEntriesResponse
		err := transport.AppendEntries(s.ID, s.Address, &request, &reply)
		answers <- err == nil && reply.Success && reply.Term == term
	}()
}

// notifyCommitted tells the followers that have the entry at index that it is committed, unless Raft has newer entries to piggyback that on.
// Otherwise, a follower waiting to apply a write that it forwarded would wait for CommitInterval. It doesn't wait for responses, and skips
// members that haven't yet responded to the previous notification.
func (e *Engine) notifyCommitted(index uint64) {
	r, leads, _ := e.current()
	if leads == nil || index == 0 || r.LastIndex() != index {
		return
	}
	e.mu.Lock()
	defer e.mu.Unlock()
	t := e.transport
	header := e.header(t)
	for _, s := range servers(r) {
		if e.isSelf(s) || t.lastResponse(s.ID).lastIndex < index || e.notifying[s.ID] {
			continue
		}
		e.notifying[s.ID] = true
		request := raft.AppendEntriesRequest{
			RPCHeader: header, Term: leads.term, PrevLogEntry: index, PrevLogTerm: leads.term, LeaderCommitIndex: index,
		}
		go func() {
			var reply raft.AppendEntriesResponse
			_ = t.sendEntries(s.ID, s.Address, &request, &reply) // Raft sends the same update a little later
			e.mu.Lock()
			defer e.mu.Unlock()
			delete(e.notifying, s.ID)
		}()
	}
}

// header is the header of Raft's own requests.
func (e *Engine) header(t *transport) raft.RPCHeader {
	id := raft.ServerID(e.cfg.ID)
	return raft.RPCHeader{ProtocolVersion: raft.ProtocolVersionMax, ID: []byte(id), Addr: t.EncodePeer(id, t.LocalAddr())}
}
