package rpc

import (
	"errors"
	"io"
	"log/slog"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/server/internal/rpcerr"
	"github.com/meshd/meshd/server/meshpb"
	"github.com/meshd/meshd/server/state"
	"github.com/meshd/meshd/server/topic"
)

type syncStream = grpc.BidiStreamingServer[meshpb.SyncRequest, meshpb.SyncResponse]

// Sync implements meshpb.MeshServer. A separate goroutine receives while the handler sends, so heartbeats still arrive from an agent that
// isn't reading. Closing the stream, cleanly or not, has no other effect: the node's lease continues.
func (s *Server) Sync(wire syncStream) error {
	ctx := wire.Context()
	s.awaitQuorum(ctx)
	c, err := s.auth.authenticateSync(ctx)
	if err != nil {
		s.rejected.refused(ctx, err, nil)
		return err
	}
	// The receiving goroutine exits when the stream closes, after this function returns.
	received := make(chan *meshpb.SyncRequest)
	failed := make(chan error, 1)
	go func() {
		for {
			m, err := wire.Recv()
			if err != nil {
				failed <- err
				return
			}
			select {
			case received <- m:
			case <-ctx.Done():
				failed <- status.FromContextError(ctx.Err()).Err() // receive waits for it
				return
			}
		}
	}()
	hello, err := s.awaitHello(received, failed)
	if err != nil {
		return err
	}
	if err := rpcerr.CheckAgent(hello.GetVersion(), hello.GetFeatureLevel()); err != nil {
		s.rejected.refused(ctx, err, hello)
		return err
	}
	who, err := s.guard.claimLease(ctx, c, hello)
	if err != nil {
		s.rejected.refused(ctx, err, hello)
		return err
	}
	leave, ok := s.admission.enter(ctx)
	if !ok {
		return rpcerr.Refuse(codes.ResourceExhausted, meshpb.ReasonTooMany, "too many agents are connecting at the same time: use another server, or try again in a moment")
	}
	defer leave()
	st := newStream(c, hello, func(r state.Reader) error { return s.auth.admit(r, c) })
	st.source = who.address
	defer s.rejected.watch(st)()
	granted, err := s.leases.connect(ctx, st.admitted, who)
	if err != nil {
		return rpcerr.FromStore(s.log, err, "record the lease of node "+c.node)
	}
	st.lease.Store(&granted)
	if older := s.fleet.connect(st); older != nil {
		older.end(rpcerr.Refuse(codes.Aborted, meshpb.ReasonSuperseded, "node %s has opened a newer stream", c.node))
		if older.hello.GetSession() != hello.GetSession() {
			s.log.Warn("node has a second agent or restarted quickly; closing the older stream",
				slog.String("node", c.node), slog.String("session", hello.GetSession()), slog.String("older", older.hello.GetSession()))
		}
	}
	defer s.fleet.disconnect(st)
	// Catch anything that was decided before the stream was registered.
	if err := s.auth.quorate(); err != nil {
		return err
	}
	if s.guard.checkStream(st, s.state.Snapshot()) {
		s.guard.rewriteLease(ctx, st)
	}
	s.topics.Open(st.subscriber)
	defer s.topics.Close(st.subscriber)
	st.subscriber.MarkAll() // what changed while the stream was being opened
	welcome := &meshpb.Welcome{
		Server: s.config.Server, HeartbeatMs: s.config.Heartbeat.Milliseconds(), LeaseMs: s.config.Lease.Milliseconds(),
		FeatureLevel: catalog.FeatureLevel,
		Resumes:      true, // only 0.7.0 reads it, so the next release can drop it
	}
	if err := wire.Send(&meshpb.SyncResponse{Message: &meshpb.SyncResponse_Welcome{Welcome: welcome}}); err != nil {
		return err
	}
	go s.receive(st, received, failed)
	return s.send(st, wire, leave)
}

func (s *Server) awaitHello(received <-chan *meshpb.SyncRequest, failed <-chan error) (*meshpb.Hello, error) {
	timer := time.NewTimer(s.config.Lease)
	defer timer.Stop()
	select {
	case m := <-received:
		if hello := m.GetHello(); hello != nil {
			return hello, nil
		}
		return nil, rpcerr.Refuse(codes.InvalidArgument, meshpb.ReasonBadRequest, "the first message of a stream must be Hello")
	case err := <-failed:
		if errors.Is(err, io.EOF) {
			return nil, rpcerr.Refuse(codes.InvalidArgument, meshpb.ReasonBadRequest, "the stream ended before Hello")
		}
		return nil, err
	case <-timer.C:
		return nil, rpcerr.Refuse(codes.DeadlineExceeded, meshpb.ReasonSilent, "no Hello within %s", s.config.Lease)
	case <-s.stop:
		return nil, rpcerr.Refuse(codes.Unavailable, meshpb.ReasonStopping, "the server is stopping: use another one")
	}
}

// receive handles the agent's messages until the stream ends.
func (s *Server) receive(st *stream, received <-chan *meshpb.SyncRequest, failed <-chan error) {
	for {
		select {
		case <-st.done:
			return
		case err := <-failed:
			if errors.Is(err, io.EOF) {
				err = nil
			}
			st.end(err)
			return
		case m := <-received:
			s.leases.beat(st.caller.node)
			now := time.Now()
			st.heard.Store(&now)
			if err := s.handle(st, m); err != nil {
				st.end(err)
				return
			}
		}
	}
}

func (s *Server) handle(st *stream, m *meshpb.SyncRequest) error {
	switch m := m.GetMessage().(type) {
	case *meshpb.SyncRequest_Heartbeat:
		if err := expired(st.caller); err != nil {
			return err
		}
		st.heartbeat.Store(m.Heartbeat)
		st.subscriber.Heartbeat()
	case *meshpb.SyncRequest_Subscribe:
		if n := s.topics.CountAfter(st.subscriber, m.Subscribe); n > maxTopics {
			return rpcerr.Refuse(codes.InvalidArgument, meshpb.ReasonBadRequest, "too many topics: %d, the limit is %d", n, maxTopics)
		}
		if err := s.topics.Subscribe(st.subscriber, m.Subscribe); err != nil {
			return rpcerr.Refuse(codes.InvalidArgument, meshpb.ReasonBadRequest, "%v", err)
		}
		st.subscribed.Store(true)
		st.subscriber.Wake()
	case *meshpb.SyncRequest_Applied:
		if !s.resync.applied(st, m.Applied) {
			s.log.Warn("node reports too many proxies; the rest are not counted", slog.String("node", st.caller.node))
		}
	case *meshpb.SyncRequest_Resync:
		st.agreement.Request(fromWire(m.Resync.GetHeld()))
		st.subscriber.Wake()
	case *meshpb.SyncRequest_Problems:
		st.report.Store(m.Problems)
		s.reports.add(st.caller.node, st.hello.GetSession(), m.Problems)
	case *meshpb.SyncRequest_Probes:
		st.probes.Store(m.Probes)
		s.sightings.record(s.state.Snapshot(), st.caller.node, m.Probes.GetReachable())
	case *meshpb.SyncRequest_Hello:
		return rpcerr.Refuse(codes.InvalidArgument, meshpb.ReasonBadRequest, "Hello must be sent only once per stream")
	default: // a message from a newer agent
	}
	return nil
}

// send writes batches and heartbeat responses. Each batch reflects the latest state, so changes made while a Send blocks go into the next
// one. synced is called once the agent's initial sync is complete.
func (s *Server) send(st *stream, wire syncStream, synced func()) error {
	for {
		select {
		case <-st.subscriber.Work():
		case <-st.done:
			return st.why()
		case <-wire.Context().Done():
			return status.FromContextError(wire.Context().Err()).Err()
		case <-s.stop:
			return rpcerr.Refuse(codes.Unavailable, meshpb.ReasonStopping, "the server is stopping: use another one")
		}
		if err := s.announcePause(st, wire); err != nil {
			return err
		}
		subscribed := st.subscribed.Load()
		var next topic.Update
		var err error
		s.cpu.run(func() { next, err = s.topics.Collect(st.subscriber) })
		if err != nil {
			return err
		}
		st.addTime(next.Alive)
		err = sendUpdate(wire, next, func() {
			if next.Batch != nil {
				s.topics.Delivered(st.subscriber)
			}
			if subscribed {
				synced()
			}
		})
		if err != nil {
			return err
		}
		if err := s.resync.serve(st, wire); err != nil {
			return err
		}
	}
}
