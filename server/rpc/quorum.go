package rpc

import (
	"context"
	"log/slog"
	"sync"
	"time"

	"google.golang.org/grpc/metadata"

	"github.com/meshd/meshd/server/meshpb"
)

const (
	// quorumTimeout is how long a server keeps serving its agents after losing quorum.
	quorumTimeout  = 2 * time.Second
	quorumInterval = 100 * time.Millisecond
)

// servingMode is how a server treats its agents.
type servingMode int

const (
	modeServing  servingMode = iota
	modePaused               // no server has the store: calls are rejected, but streams stay open
	modeIsolated             // another server may have the store: calls are rejected, and streams are closed
)

// quorumLimit is how long this server serves agents without the store.
func (c Config) quorumLimit() time.Duration { return quorumTimeout + c.QuorumGrace }

// suspectLimit is the time without the store after which a server reports that it lacks it. Servers don't notice an
// outage at the same moment, so it is well below quorumLimit.
func (c Config) suspectLimit() time.Duration { return c.quorumLimit() / 4 }

// watchQuorum stops serving agents while this server has no quorum, because its state may be stale. It also closes
// their streams, unless the other servers confirm that they are no better off.
func (s *Server) watchQuorum(ctx context.Context) error {
	if s.config.Quorum == nil {
		return nil
	}

	tick := time.NewTicker(quorumInterval)
	defer tick.Stop()

	var requests sync.WaitGroup
	defer requests.Wait()

	mode := modeServing
	starting := s.auth.isolated.Load() // there are no agents yet to pause or redirect

	for {
		away := s.config.Quorum()
		next := modeServing

		if away <= s.config.suspectLimit() {
			s.outage.Store(nil)
		} else {
			// Poll even without agents, because the other servers rely on what this one sees.
			keepsAgents := s.pollServers(ctx, &requests)
			if !starting && away > s.config.quorumLimit() {
				next = modeWithoutStore(mode, keepsAgents)
			}
		}

		if starting && away <= s.config.quorumLimit() {
			starting = false

			s.resumeServing()
		}

		if next != mode {
			mode = next
			s.enterMode(ctx, mode, away)
		}

		select {
		case <-ctx.Done():
			return nil
		case <-tick.C:
		}
	}
}

// pollServers asks the other servers about the current outage, and reports whether their responses so far justify
// keeping the agents.
func (s *Server) pollServers(ctx context.Context, requests *sync.WaitGroup) (keepsAgents bool) {
	detector := s.outage.Load()
	if detector == nil {
		detector = newPauseDetector(s.config, requests)
		s.outage.Store(detector)
	}

	var members []Member
	if s.config.Members != nil {
		members = s.config.Members()
	}

	detector.poll(ctx, members)

	return detector.keepsAgents(members)
}

// modeWithoutStore returns the mode that follows mode once the quorum limit has passed.
func modeWithoutStore(mode servingMode, keepsAgents bool) servingMode {
	if keepsAgents && mode != modeIsolated { // an isolated server has no agents left to keep
		return modePaused
	}

	return modeIsolated
}

func (s *Server) enterMode(ctx context.Context, mode servingMode, away time.Duration) {
	switch mode {
	case modeServing:
		s.resumeServing()
		s.log.InfoContext(ctx, "quorum restored; serving agents again")
	case modePaused:
		s.auth.isolated.Store(true)
		s.log.WarnContext(ctx, "the store is unavailable; keeping agents connected unless another server has it",
			slog.Duration("for", away))

		for _, st := range s.fleet.streams() {
			st.subscriber.Wake()
		}
	case modeIsolated:
		s.auth.isolated.Store(true)
		s.log.WarnContext(ctx, "lost contact with a quorum of servers; redirecting agents to other servers",
			slog.Duration("for", away))
		s.fleet.closeAll(s.auth.noQuorum())
		s.CloseQueryStreams(s.auth.noQuorum())
	}
}

func (s *Server) resumeServing() {
	s.leases.restart()
	s.sightings.resume()
	s.auth.isolated.Store(false)
	s.resumed.Announce()

	for _, st := range s.fleet.streams() {
		st.subscriber.Wake()
	}
}

// awaitQuorum delays a Sync call until this server has a quorum, for at most the time in meshpb.WaitHeader.
func (s *Server) awaitQuorum(ctx context.Context) {
	resumed := s.resumed.Next()

	header := metadata.ValueFromIncomingContext(ctx, meshpb.WaitHeader)
	if len(header) != 1 || !s.auth.isolated.Load() {
		return
	}

	wait, err := time.ParseDuration(header[0])
	if err != nil {
		return
	}

	if _, _, err := peerIdentity(ctx); err != nil {
		return
	}

	select {
	case <-resumed:
	case <-time.After(min(wait, meshpb.MaxWait)):
	case <-ctx.Done():
	case <-s.stop:
	}
}

// announcePause notifies a stream's agent if a pause has started or ended since the last call.
func (s *Server) announcePause(st *stream, wire syncStream) error {
	paused := s.auth.isolated.Load()
	if paused == st.paused {
		return nil
	}

	st.paused = paused

	// The agent doesn't repeat a report on the same stream, and the last one may have expired during the pause.
	if probes := st.probes.Load(); probes != nil && !paused {
		s.sightings.record(s.state.Snapshot(), st.caller.node, probes.GetReachable())
	}

	return wire.Send(&meshpb.SyncResponse{Message: &meshpb.SyncResponse_Pause{Pause: &meshpb.Pause{Active: paused}}})
}
