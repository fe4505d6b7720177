package transport

import (
	"io"
	"net"
	"sync"
	"time"

	"github.com/hashicorp/go-hclog"
	"github.com/hashicorp/raft"
)

const (
	// raftTimeout applies to one exchange, and to every 256 KiB of a snapshot. silenceTimeout detects a dead host sooner. This timeout
	// catches a stalled process, and is long enough for a hanging disk or a 1 Mbit/s link. Raft uses separate goroutines for each server,
	// so one server never delays another.
	raftTimeout = 10 * time.Second
	// raftPool is how many idle connections are kept per server: Raft uses one to replicate,
	// one for heartbeats, and one for votes.
	raftPool = 3
)

// raftTransport carries Raft's RPCs. It adds the server ID to the address, because Raft's own transport passes only the address to
// raftStreams and pools connections by address.
type raftTransport struct {
	*raft.NetworkTransport // serves inbound RPCs
	streams                *raftStreams

	mu       sync.Mutex
	outbound *raft.NetworkTransport // nil until the first RPC
	key      string                 // the cluster key that was active when outbound was created
}

func newTransport(s *raftStreams) raft.Transport {
	return &raftTransport{NetworkTransport: newNetworkTransport(s), streams: s}
}

func newNetworkTransport(streams raft.StreamLayer) *raft.NetworkTransport {
	return raft.NewNetworkTransportWithConfig(&raft.NetworkTransportConfig{
		Stream:          streams,
		MaxPool:         raftPool,
		MaxRPCsInFlight: raft.DefaultMaxRPCsInFlight,
		Timeout:         raftTimeout,
		Logger:          hclog.NewNullLogger(), // the calls return their errors, and Raft logs them
	})
}

// client returns the transport for an outbound RPC. Each active cluster key gets its own connection pool.
//
// During a rotation, heartbeats therefore reconnect when the new key is activated, and the replication pipeline when the old key is
// retired. Each renews the leader's lease while the other reconnects, which can take longer than the lease on a slow link.
func (t *raftTransport) client() *raft.NetworkTransport {
	t.mu.Lock()
	defer t.mu.Unlock()
	if t.IsShutdown() {
		return t.NetworkTransport // its RPCs fail, because the streams are closed
	}
	if key := t.streams.admission.ActiveKey(); key != t.key {
		t.drain()
		t.outbound, t.key = newNetworkTransport(dialOnly{t.streams, make(chan struct{})}), key
	}
	return t.outbound
}

// drain closes the idle outbound connections. Those in use are closed when their RPC or pipeline finishes.
func (t *raftTransport) drain() {
	if t.outbound != nil {
		_ = t.outbound.Close() // it never fails
		t.outbound.CloseStreams()
	}
}

// Close implements raft.WithClose.
func (t *raftTransport) Close() error {
	t.mu.Lock()
	defer t.mu.Unlock()
	defer t.drain()
	return t.NetworkTransport.Close()
}

var (
	_ raft.Transport   = (*raftTransport)(nil)
	_ raft.WithPreVote = (*raftTransport)(nil)
	_ raft.WithClose   = (*raftTransport)(nil)
)

// withID returns an address for raftStreams.Dial.
func withID(id raft.ServerID, target raft.ServerAddress) raft.ServerAddress {
	return raft.ServerAddress(id) + "@" + target
}

// AppendEntriesPipeline implements raft.Transport.
func (t *raftTransport) AppendEntriesPipeline(id raft.ServerID, target raft.ServerAddress) (raft.AppendPipeline, error) {
	return t.client().AppendEntriesPipeline(id, withID(id, target))
}

// AppendEntries implements raft.Transport.
func (t *raftTransport) AppendEntries(id raft.ServerID, target raft.ServerAddress, args *raft.AppendEntriesRequest, resp *raft.AppendEntriesResponse) error {
	return t.client().AppendEntries(id, withID(id, target), args, resp)
}

// RequestVote implements raft.Transport.
func (t *raftTransport) RequestVote(id raft.ServerID, target raft.ServerAddress, args *raft.RequestVoteRequest, resp *raft.RequestVoteResponse) error {
	return t.client().RequestVote(id, withID(id, target), args, resp)
}

// RequestPreVote implements raft.WithPreVote.
func (t *raftTransport) RequestPreVote(id raft.ServerID, target raft.ServerAddress, args *raft.RequestPreVoteRequest, resp *raft.RequestPreVoteResponse) error {
	return t.client().RequestPreVote(id, withID(id, target), args, resp)
}

// InstallSnapshot implements raft.Transport.
func (t *raftTransport) InstallSnapshot(
	id raft.ServerID, target raft.ServerAddress, args *raft.InstallSnapshotRequest, resp *raft.InstallSnapshotResponse, data io.Reader,
) error {
	return t.client().InstallSnapshot(id, withID(id, target), args, resp, data)
}

// TimeoutNow implements raft.Transport.
func (t *raftTransport) TimeoutNow(id raft.ServerID, target raft.ServerAddress, args *raft.TimeoutNowRequest, resp *raft.TimeoutNowResponse) error {
	return t.client().TimeoutNow(id, withID(id, target), args, resp)
}

// dialOnly is a raft.StreamLayer that accepts no connections. Closing it leaves the underlying streams open.
type dialOnly struct {
	raft.StreamLayer
	closed chan struct{}
}

// Accept implements net.Listener.
func (d dialOnly) Accept() (net.Conn, error) {
	<-d.closed
	return nil, net.ErrClosed
}

// Close implements net.Listener. Raft calls it once.
func (d dialOnly) Close() error {
	close(d.closed)
	return nil
}
