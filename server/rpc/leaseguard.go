package rpc

import (
	"context"
	"log/slog"

	"golang.org/x/sync/errgroup"
	"google.golang.org/grpc/codes"

	"github.com/meshd/meshd/server/internal/rpcerr"
	"github.com/meshd/meshd/server/meshpb"
	"github.com/meshd/meshd/server/state"
)

// leaseGuard decides which agent gets a node's lease, and ends the streams that have lost theirs.
type leaseGuard struct {
	config Config
	state  *state.State
	log    *slog.Logger
	leases *leases
	fleet  *fleet
}

// maxRewrites limits concurrent writes when all leases must be rewritten.
const maxRewrites = 16

// followLeases keeps this server's streams consistent with the stored leases, until ctx is done. It closes a stream whose node has
// connected elsewhere or was declared lost. After a restore the stored leases are outdated, so it rewrites the leases of the nodes
// connected here.
func (s *leaseGuard) followLeases(ctx context.Context) error {
	at := s.state.Snapshot()
	s.checkStreams(ctx, at)
	for {
		select {
		case <-ctx.Done():
			return nil
		case <-s.state.ChangedIn(at, state.Leases.Kind()):
		}
		newest, changes, ok := s.state.ChangesIn(at, state.Leases.Kind())
		at = newest
		if !ok {
			s.checkStreams(ctx, at)
			continue
		}
		for _, c := range changes {
			node, is := state.Leases.Key(c)
			if !is {
				continue
			}
			if rec, ok := state.Leases.Get(at, node); ok && rec.Err == nil {
				s.leases.observe(node, rec.Value)
			}
			if st := s.fleet.stream(node); st != nil && s.checkStream(st, at) {
				s.rewriteLease(ctx, st)
			}
		}
	}
}

// checkStreams checks every stream, for use when anything may have changed.
func (s *leaseGuard) checkStreams(ctx context.Context, at *state.Snapshot) {
	var group errgroup.Group
	group.SetLimit(maxRewrites)
	for _, st := range s.fleet.streams() {
		if s.checkStream(st, at) {
			group.Go(func() error { s.rewriteLease(ctx, st); return nil })
		}
	}
	_ = group.Wait() // rewriteLease returns nothing
}

// checkStream closes a stream that no longer holds its node's lease. It reports whether the lease must be rewritten instead.
func (s *leaseGuard) checkStream(st *stream, at *state.Snapshot) (claim bool) {
	granted := st.lease.Load()
	if now := at.Position(); now.Generation == granted.at.Generation && granted.at.After(now) {
		return false // the snapshot predates the stream
	} else if now.Generation != granted.at.Generation {
		return true
	}
	node := st.caller.node
	rec, ok := state.Leases.Get(at, node)
	lease := rec.Value
	switch {
	case rec.Err != nil:
	case !ok && st.admitted(at) != nil:
		st.end(st.admitted(at)) // the node was deleted along with its lease
	case granted.awaits(lease, s.config.Server):
	case !ok:
		st.end(rpcerr.Refuse(codes.Aborted, meshpb.ReasonLeft, "node %s has left", node))
	case lease.Server != s.config.Server:
		st.end(rpcerr.Refuse(codes.Aborted, meshpb.ReasonSuperseded, "node %s has connected to server %s", node, lease.Server))
	case lease.Epoch != granted.epoch:
		st.end(rpcerr.Refuse(codes.Aborted, meshpb.ReasonSuperseded, "node %s has opened a newer stream", node))
	case lease.Lost:
		st.end(s.silent(node))
	}
	return false
}

// rewriteLease writes the lease of a stream that predates the state's generation.
func (s *leaseGuard) rewriteLease(ctx context.Context, st *stream) {
	who := claimant{caller: st.caller, hello: st.hello, address: st.source, report: st.report.Load(), always: true}

	granted, err := s.leases.connect(ctx, st.admitted, who)
	if err != nil {
		if ctx.Err() == nil {
			s.log.WarnContext(ctx, "failed to rewrite a node's lease; the node must reconnect",
				slog.String("node", st.caller.node), slog.Any("error", err))
		}
		st.end(rpcerr.FromStore(s.log, err, "record the lease of node "+st.caller.node))
		return
	}
	st.lease.Store(&granted)
}

func (s *leaseGuard) silent(node string) error {
	return rpcerr.Refuse(codes.DeadlineExceeded, meshpb.ReasonSilent, "node %s has not sent a heartbeat for %s", node, s.config.Lease)
}
