package rpc

import (
	"sync"
	"sync/atomic"
	"time"

	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/meshpb"
	"github.com/meshd/meshd/server/state"
	"github.com/meshd/meshd/server/topic"
)

// stream is one agent's Sync call.
type stream struct {
	caller caller
	hello  *meshpb.Hello
	opened time.Time
	source string // the agent's IP address
	// admitted returns an error if the caller's node was deleted, revoked or replaced.
	admitted func(state.Reader) error
	// subscriber holds the agent's topics, and agreement tracks the state of the agent's copy.
	subscriber *topic.Subscriber
	agreement  *topic.Agreement

	// heard is when the agent last sent a message.
	heard atomic.Pointer[time.Time]
	// heartbeat is the agent's last heartbeat, or nil.
	heartbeat atomic.Pointer[meshpb.Heartbeat]
	// report is the agent's last report on its host.
	report atomic.Pointer[meshpb.Problems]
	// probes is the agent's last report on the quarantined nodes that it calls, or nil.
	probes atomic.Pointer[meshpb.Probes]
	// lease is the latest grant.
	lease atomic.Pointer[grant]
	// subscribed is set once the agent has named its topics. The next batch has their initial content.
	subscribed atomic.Bool
	// paused is whether the agent was last notified of a pause. Only the sending goroutine uses it.
	paused bool

	mu     sync.Mutex
	reason error
	ended  bool
	done   chan struct{}
}

func newStream(c caller, hello *meshpb.Hello, admitted func(state.Reader) error) *stream {
	subscriber := topic.NewSubscriber(c.node, admitted)
	now := time.Now()
	st := &stream{caller: c, hello: hello, opened: now, admitted: admitted, subscriber: subscriber, agreement: subscriber.Agreement(), done: make(chan struct{})}
	st.heard.Store(&now)
	st.report.Store(reportOf(hello))
	return st
}

// end closes the stream. Only the first reason is kept.
func (st *stream) end(reason error) {
	st.mu.Lock()
	defer st.mu.Unlock()
	if !st.ended {
		st.ended, st.reason = true, reason
		close(st.done)
	}
}

func (st *stream) why() error {
	st.mu.Lock()
	defer st.mu.Unlock()
	return st.reason
}

// addTime lets the agent compare its clock with this server's. alive may be nil.
func (st *stream) addTime(alive *meshpb.Alive) {
	sent := st.heartbeat.Load().GetSentMs()
	if alive != nil && sent != 0 {
		alive.HeartbeatSentMs, alive.ServerTimeMs = sent, time.Now().UnixMilli()
	}
}

// hostChecks returns the checks that the host passed as of its last heartbeat.
func (st *stream) hostChecks() client.HostChecks {
	last := st.heartbeat.Load()

	return client.HostChecks{
		Clock: last.GetClockOk(), MeshNames: last.GetMeshNamesOk(), DNSForwarding: last.GetDnsForwardingOk(),
	}
}

// sendUpdate writes the batch, calls batched, and then writes the heartbeat response, which may block for longer.
func sendUpdate(wire syncStream, u topic.Update, batched func()) error {
	if u.Batch != nil {
		if err := wire.Send(&meshpb.SyncResponse{Message: &meshpb.SyncResponse_Batch{Batch: u.Batch}}); err != nil {
			return err
		}
	}
	if batched(); u.Alive == nil {
		return nil
	}
	return wire.Send(&meshpb.SyncResponse{Message: &meshpb.SyncResponse_Alive{Alive: u.Alive}})
}
