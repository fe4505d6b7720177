package raftstore

import (
	"errors"
	"fmt"
	"io"
	"sync"
	"sync/atomic"
	"time"

	"github.com/hashicorp/raft"
)

// errOtherMember means that the server at an address is not the expected member: its state was wiped, or another server has its address. Its
// response must not count as that member's vote or acknowledgment.
var errOtherMember = errors.New("a different member responded at this address")

// transport is the Transport as Raft sees it. It
//   - sends nothing while this server's disk hangs: Raft's heartbeats have goroutines of their
//     own, and would otherwise keep a leader that can't write from being replaced;
//   - accepts responses only from the member that was asked (checkResponder);
//   - remembers when each member responded last, and how long its log was;
//   - corrects what a leader says about committed entries (clampCommitIndex, splitCommitted);
//   - keeps snapshots from replacing entries that this member already has (installSnapshot, compactedLog.skipCompacted);
//   - resumes replication as soon as a member is back (awaitResponse);
//   - keeps elections short (RequestPreVote, servePreVote);
//   - can pass this member a request of its own (startElection).
type transport struct {
	raft.Transport

	stalled   func() error // not nil while nothing may be sent
	rpcs      chan raft.RPC
	done      chan struct{}
	committed uint64 // the highest that splitCommitted has returned; used by relay only

	raft     atomic.Pointer[raft.Raft]                  // set before relay runs
	campaign atomic.Pointer[raft.RequestPreVoteRequest] // this member's latest request
	rivals   rivals
	// deposed is the last member that campaigned while this member still followed it. Only relay uses these fields.
	deposed   raft.ServerID
	deposedAt time.Time

	transferTerm atomic.Uint64 // the last term in which this member tried to transfer its leadership

	mu        sync.Mutex
	responses map[raft.ServerID]response
}

// response summarizes a member's latest response.
type response struct {
	at        time.Time
	lastIndex uint64 // of its log
}

// newTransport wraps inner until close. Raft receives no requests until relay runs.
func newTransport(inner raft.Transport, stalled func() error) *transport {
	return &transport{
		Transport: inner, stalled: stalled,
		rpcs: make(chan raft.RPC), done: make(chan struct{}), responses: map[raft.ServerID]response{},
	}
}

// relay passes requests of other members to Raft.
func (t *transport) relay(log *compactedLog) {
	in := t.Transport.Consumer()
	for {
		select {
		case rpc := <-in:
			switch request := rpc.Command.(type) {
			case *raft.InstallSnapshotRequest:
				t.installSnapshot(rpc, request, log)
				continue
			case *raft.RequestPreVoteRequest:
				t.servePreVote(rpc, request)
				continue
			case *raft.RequestVoteRequest:
				t.rivals.recordVoteRequest()
			}

			rpc = clampCommitIndex(rpc)
			if before, ok := t.splitCommitted(rpc); ok {
				t.pass(log.skipCompacted(before))
			}
			t.pass(log.skipCompacted(rpc))
		case <-t.done:
			return
		}
	}
}

// pass gives a request to Raft, unless the transport is closed.
func (t *transport) pass(rpc raft.RPC) {
	select {
	case t.rpcs <- rpc:
	case <-t.done:
	}
}

// installSnapshot passes a snapshot to Raft only if this member lacks its last entry, and otherwise just acknowledges it (figure 13 of the Raft
// paper, step 6). Raft (v1.8.0) would roll the state back, and delete later entries that it has acknowledged.
func (t *transport) installSnapshot(rpc raft.RPC, snapshot *raft.InstallSnapshotRequest, log *compactedLog) {
	// An empty append makes Raft finish earlier requests, check the leader's term, and compare the entry.
	reply := make(chan raft.RPCResponse, 1)
	t.pass(raft.RPC{RespChan: reply, Command: &raft.AppendEntriesRequest{
		RPCHeader: snapshot.RPCHeader, Term: snapshot.Term,
		PrevLogEntry: snapshot.LastLogIndex, PrevLogTerm: snapshot.LastLogTerm, LeaderCommitIndex: snapshot.LastLogIndex,
	}})
	select {
	case got := <-reply:
		probe, ok := got.Response.(*raft.AppendEntriesResponse)
		if !ok || probe.Term != snapshot.Term || log.applied() < snapshot.LastLogIndex {
			t.pass(rpc)
			return
		}
		_, err := io.Copy(io.Discard, rpc.Reader)
		rpc.Respond(&raft.InstallSnapshotResponse{RPCHeader: probe.RPCHeader, Term: probe.Term, Success: err == nil}, err)
	case <-t.done:
	}
}

// clampCommitIndex limits a request's commit index to the last entry that the request matches or carries. Raft (v1.8.0) limits it to the end
// of the follower's own log, which may be longer. If a new leader's first write is slow, it announces its commit index in a request without
// entries, and a former leader would then apply its own entries up to that index, which no other member has.
func clampCommitIndex(rpc raft.RPC) raft.RPC {
	a, ok := rpc.Command.(*raft.AppendEntriesRequest)
	if !ok {
		return rpc
	}
	if last := a.PrevLogEntry + uint64(len(a.Entries)); a.LeaderCommitIndex > last {
		clamped := *a // the sender may still be reading the original
		clamped.LeaderCommitIndex = last
		rpc.Command = &clamped
	}
	return rpc
}

// splitCommitted extracts the commit index for earlier entries from a request with new entries, and returns it as a separate request. Raft
// writes and syncs new entries before it applies the old ones, so under load, every call that waits for a follower's state would also wait for
// the next write.
func (t *transport) splitCommitted(rpc raft.RPC) (raft.RPC, bool) {
	a, ok := rpc.Command.(*raft.AppendEntriesRequest)
	if !ok || len(a.Entries) == 0 {
		return raft.RPC{}, false
	}
	committed := min(a.LeaderCommitIndex, a.PrevLogEntry)
	if committed <= t.committed {
		return raft.RPC{}, false
	}
	t.committed = committed
	before := *a
	before.Entries, before.LeaderCommitIndex = nil, committed
	return raft.RPC{Command: &before, RespChan: make(chan raft.RPCResponse, 1)}, true
}

// close ends the wrapper and closes the wrapped transport, if it can be closed.
func (t *transport) close() error {
	close(t.done)
	if c, ok := t.Transport.(raft.WithClose); ok {
		return c.Close()
	}
	return nil
}

// Consumer implements raft.Transport.
func (t *transport) Consumer() <-chan raft.RPC { return t.rpcs }

// Close implements raft.WithClose. Raft calls it when it shuts down; the engine closes the
// transport after that, with close.
func (t *transport) Close() error { return nil }

// startElection makes this member start an election immediately. Raft's main loop must respond within the given time.
func (t *transport) startElection(header raft.RPCHeader, within time.Duration) error {
	reply := make(chan raft.RPCResponse, 1)
	timer := time.NewTimer(within)
	defer timer.Stop()
	select {
	case t.rpcs <- raft.RPC{Command: &raft.TimeoutNowRequest{RPCHeader: header}, RespChan: reply}:
	case <-timer.C:
		return fmt.Errorf("raft did not accept the request within %v", within)
	}
	select {
	case got := <-reply:
		return got.Error
	case <-timer.C:
		return fmt.Errorf("raft did not respond within %v", within)
	}
}

// checkResponder returns an error if a member other than id responded. Otherwise, it records the response.
func (t *transport) checkResponder(id raft.ServerID, by raft.RPCHeader, lastIndex uint64) error {
	if len(by.ID) > 0 && string(by.ID) != string(id) {
		return fmt.Errorf("%w: %q instead of %q", errOtherMember, by.ID, id)
	}
	t.mu.Lock()
	defer t.mu.Unlock()
	t.responses[id] = response{at: time.Now(), lastIndex: max(lastIndex, t.responses[id].lastIndex)}
	return nil
}

// lastResponse returns the newest response of a member; the zero value if there was none.
func (t *transport) lastResponse(id raft.ServerID) response {
	t.mu.Lock()
	defer t.mu.Unlock()
	return t.responses[id]
}

// AppendEntries implements raft.Transport.
func (t *transport) AppendEntries(id raft.ServerID, target raft.ServerAddress, args *raft.AppendEntriesRequest, resp *raft.AppendEntriesResponse) error {
	err := t.sendEntries(id, target, args, resp)
	if err != nil && !isHeartbeat(args) {
		t.awaitResponse(id, args.Term)
	}
	return err
}

func (t *transport) sendEntries(
	id raft.ServerID, target raft.ServerAddress, args *raft.AppendEntriesRequest, resp *raft.AppendEntriesResponse,
) error {
	if err := t.stalled(); err != nil {
		return err
	}
	if err := t.Transport.AppendEntries(id, target, args, resp); err != nil {
		return err
	}
	return t.checkResponder(id, resp.RPCHeader, lastIndex(args, resp))
}

// lastIndex returns where the log of a follower ends after its response.
func lastIndex(args *raft.AppendEntriesRequest, resp *raft.AppendEntriesResponse) uint64 {
	if n := len(args.Entries); resp.Success && n > 0 {
		return max(resp.LastLog, args.Entries[n-1].Index)
	}
	return resp.LastLog
}

// RequestVote implements raft.Transport.
func (t *transport) RequestVote(id raft.ServerID, target raft.ServerAddress, args *raft.RequestVoteRequest, resp *raft.RequestVoteResponse) error {
	if err := t.stalled(); err != nil {
		return err
	}
	if err := t.Transport.RequestVote(id, target, args, resp); err != nil {
		return err
	}
	return t.checkResponder(id, resp.RPCHeader, 0)
}

// InstallSnapshot implements raft.Transport.
func (t *transport) InstallSnapshot(id raft.ServerID, target raft.ServerAddress, args *raft.InstallSnapshotRequest, resp *raft.InstallSnapshotResponse, data io.Reader) error {
	err := t.stalled()
	if err == nil {
		err = t.Transport.InstallSnapshot(id, target, args, resp, data)
	}
	if err != nil {
		t.awaitResponse(id, args.Term)
	}
	return err
}

// AppendEntriesPipeline implements raft.Transport.
func (t *transport) AppendEntriesPipeline(id raft.ServerID, target raft.ServerAddress) (raft.AppendPipeline, error) {
	if err := t.stalled(); err != nil {
		return nil, err
	}
	inner, err := t.Transport.AppendEntriesPipeline(id, target)
	if err != nil {
		return nil, err
	}
	p := &pipeline{AppendPipeline: inner, transport: t, id: id, responses: make(chan raft.AppendFuture, 1), done: make(chan struct{})}
	go p.relay()
	return p, nil
}

// pipeline checks the responses in a pipeline as transport does.
type pipeline struct {
	raft.AppendPipeline

	transport *transport
	id        raft.ServerID
	responses chan raft.AppendFuture
	once      sync.Once
	done      chan struct{}
}

func (p *pipeline) relay() {
	in := p.AppendPipeline.Consumer()
	for {
		select {
		case f := <-in:
			if err := p.transport.checkResponder(p.id, f.Response().RPCHeader, lastIndex(f.Request(), f.Response())); err != nil {
				f.Response().Success = false // makes Raft abandon the pipeline
			}
			select {
			case p.responses <- f:
			case <-p.done:
				return
			}
		case <-p.done:
			return
		}
	}
}

// Consumer implements raft.AppendPipeline.
func (p *pipeline) Consumer() <-chan raft.AppendFuture { return p.responses }

// AppendEntries implements raft.AppendPipeline.
func (p *pipeline) AppendEntries(args *raft.AppendEntriesRequest, resp *raft.AppendEntriesResponse) (raft.AppendFuture, error) {
	if err := p.transport.stalled(); err != nil {
		return nil, err
	}
	return p.AppendPipeline.AppendEntries(args, resp)
}

// Close implements raft.AppendPipeline.
func (p *pipeline) Close() error {
	p.once.Do(func() { close(p.done) })
	return p.AppendPipeline.Close()
}
