package agenttest

import (
	"cmp"
	"context"
	"maps"
	"slices"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/meshd/meshd/agent/view"
	"github.com/meshd/meshd/server/meshpb"
)

// stream is one open Sync. Server.mu guards it.
type stream struct {
	wanted map[view.Topic]bool
	queue  []*meshpb.SyncResponse
	more   chan struct{}
	cancel context.CancelFunc
}

func (st *stream) push(m *meshpb.SyncResponse) {
	st.queue = append(st.queue, m)
	select {
	case st.more <- struct{}{}:
	default:
	}
}

// Sync implements meshpb.MeshServer.
func (s *Server) Sync(gs grpc.BidiStreamingServer[meshpb.SyncRequest, meshpb.SyncResponse]) error {
	if err := s.admit(gs.Context(), "Sync"); err != nil {
		return err
	}
	ctx, cancel := context.WithCancel(gs.Context())
	defer cancel()
	first, err := gs.Recv()
	if err != nil {
		return err
	}
	if first.GetHello() == nil {
		return status.Error(codes.InvalidArgument, "the first message must be Hello")
	}
	st := &stream{wanted: map[view.Topic]bool{}, more: make(chan struct{}, 1), cancel: cancel}
	s.mu.Lock()
	s.hellos, s.problems = append(s.hellos, first.GetHello()), first.GetHello().GetProblems()
	s.streams[st] = true
	lease := cmp.Or(s.Lease, time.Hour)
	st.push(&meshpb.SyncResponse{Message: &meshpb.SyncResponse_Welcome{Welcome: &meshpb.Welcome{
		Server: "s1", HeartbeatMs: Heartbeat.Milliseconds(), LeaseMs: lease.Milliseconds(),
	}}})
	s.changed.Announce()
	s.mu.Unlock()
	defer func() {
		s.mu.Lock()
		defer s.mu.Unlock()
		delete(s.streams, st)
		s.changed.Announce()
	}()
	go s.receive(gs, st)
	for {
		s.mu.Lock()
		queue := st.queue
		st.queue = nil
		s.mu.Unlock()
		for _, m := range queue {
			if err := gs.Send(m); err != nil {
				return err
			}
		}
		select {
		case <-ctx.Done():
			return status.Error(codes.Unavailable, "the server closed the stream")
		case <-st.more:
		}
	}
}

// receive reads until the stream fails, and then cancels it so that Sync returns.
func (s *Server) receive(gs grpc.BidiStreamingServer[meshpb.SyncRequest, meshpb.SyncResponse], st *stream) {
	defer st.cancel()
	for {
		m, err := gs.Recv()
		if err != nil {
			return
		}
		s.mu.Lock()
		switch m := m.GetMessage().(type) {
		case *meshpb.SyncRequest_Heartbeat:
			if !s.silent {
				st.push(&meshpb.SyncResponse{Message: &meshpb.SyncResponse_Alive{Alive: &meshpb.Alive{Position: s.position()}}})
			}
		case *meshpb.SyncRequest_Subscribe:
			s.subscribe(st, m.Subscribe)
		case *meshpb.SyncRequest_Resync:
			s.resync(st, m.Resync)
		case *meshpb.SyncRequest_Applied:
			s.applied[m.Applied.GetProxy()] = m.Applied
		case *meshpb.SyncRequest_Problems:
			s.problems = m.Problems.GetList()
		}
		s.changed.Announce()
		s.mu.Unlock()
	}
}

// subscribe sends the full contents of the topics that are new to the stream.
func (s *Server) subscribe(st *stream, m *meshpb.Subscribe) {
	b := &meshpb.Batch{Position: s.position()}
	wanted := map[view.Topic]bool{}
	var topics []view.Topic
	for _, wire := range m.GetTopics() {
		t := view.TopicOf(wire)
		topics = append(topics, t)
		wanted[t] = true
		if !st.wanted[t] {
			s.addTopic(b, t)
		}
	}
	st.wanted = wanted
	s.subscriptions = append(s.subscriptions, topics)
	st.push(&meshpb.SyncResponse{Message: &meshpb.SyncResponse_Batch{Batch: b}})
}

// resync sends all of the stream's topics again, unless the agent is still ahead.
func (s *Server) resync(st *stream, m *meshpb.Resync) {
	if m.GetHeld().GetRevision() > s.revision {
		return
	}

	b := &meshpb.Batch{Position: s.position()}
	for t := range st.wanted {
		s.addTopic(b, t)
	}

	st.push(&meshpb.SyncResponse{Message: &meshpb.SyncResponse_Batch{Batch: b}})
}

// addTopic adds a topic's full contents to a batch, if the server has the topic.
func (s *Server) addTopic(b *meshpb.Batch, t view.Topic) {
	items, held := s.topics[t]
	if !held {
		return
	}

	b.Reset_ = append(b.Reset_, t.Wire())
	for _, key := range slices.Sorted(maps.Keys(items)) {
		b.Items = append(b.Items, wireItem(t, key, items[key], s.revision))
	}
}

func wireItem(t view.Topic, key string, data []byte, revision uint64) *meshpb.Item {
	return &meshpb.Item{Topic: t.Wire(), Key: key, Json: data, Revision: revision}
}
