package raftstore_test

import (
	"cmp"
	"time"

	"github.com/hashicorp/raft"

	"github.com/meshd/meshd/server/store/raftstore"
)

// latency delays replication and forwarding. Without it, commits would take no time on the fake clock, so no snapshot or fault could
// overlap one.
const latency = time.Millisecond

// delayedTransport is an in-memory transport that replicates with latency.
type delayedTransport struct{ *raft.InmemTransport }

// newDelayedTransport returns a transport for a member. An empty address stands for a new one.
func newDelayedTransport(cfg raftstore.Config, address raft.ServerAddress) delayedTransport {
	timeout := cmp.Or(cfg.HeartbeatTimeout, 500*time.Millisecond)
	_, inner := raft.NewInmemTransportWithTimeout(address, timeout)

	return delayedTransport{inner}
}

func (d delayedTransport) AppendEntries(
	id raft.ServerID, target raft.ServerAddress, request *raft.AppendEntriesRequest, response *raft.AppendEntriesResponse,
) error {
	<-time.After(latency)
	return d.InmemTransport.AppendEntries(id, target, request, response)
}

func (d delayedTransport) AppendEntriesPipeline(id raft.ServerID, target raft.ServerAddress) (raft.AppendPipeline, error) {
	inner, err := d.InmemTransport.AppendEntriesPipeline(id, target)
	if err != nil {
		return nil, err
	}

	return delayedPipeline{inner}, nil
}

type delayedPipeline struct{ raft.AppendPipeline }

func (d delayedPipeline) AppendEntries(request *raft.AppendEntriesRequest, response *raft.AppendEntriesResponse) (raft.AppendFuture, error) {
	<-time.After(latency)
	return d.AppendPipeline.AppendEntries(request, response)
}
