package rpc

import (
	"context"
	"fmt"
	"log/slog"
	"time"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/server/acl"
	"github.com/meshd/meshd/server/internal/rpcerr"
	"github.com/meshd/meshd/server/meshpb"
	"github.com/meshd/meshd/server/state"
)

// goodbyeTimeout bounds the writes for a goodbye. They continue after the agent has stopped waiting for the response.
const goodbyeTimeout = 30 * time.Second

// Goodbye handles the RPC of that name. The goodbye is stored in the lease, so that it survives the failure of this server.
func (s *registrar) Goodbye(ctx context.Context, req *meshpb.GoodbyeRequest) (*meshpb.GoodbyeResponse, error) {
	c, err := s.auth.authenticate(ctx, acl.Leave)
	if err != nil {
		return nil, err
	}
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), goodbyeTimeout)
	defer cancel()
	// A late goodbye, or one from a rejected clone, must not affect the agent that holds the lease.
	own := func(r state.Reader) (catalog.Lease, bool) {
		rec, ok := state.Leases.Get(r, c.node)
		return rec.Value, ok && rec.Err == nil && rec.Value.Session == req.GetSession()
	}
	var holds bool
	_, err = s.state.Update(ctx, func(tx *state.Tx) error {
		var lease catalog.Lease
		if lease, holds = own(tx); !holds || lease.Goodbye {
			return nil
		}
		lease.Goodbye = true
		return state.Leases.Put(tx, c.node, lease)
	})
	if err == nil && holds && req.GetShutdown() {
		err = s.shutDown(ctx, c.node, func(r state.Reader) bool { _, ok := own(r); return ok })
	}
	if err != nil {
		return nil, rpcerr.FromStore(s.log, err, "record the goodbye of node "+c.node)
	}
	return &meshpb.GoodbyeResponse{}, nil
}

// shutDown removes a node's instances and ends its lease, as long as holds returns true. The instances go first, because callers treat
// an instance without a lease as connected.
func (s *registrar) shutDown(ctx context.Context, node string, holds func(state.Reader) bool) error {
	if err := saveOffline(ctx, s.state, node, holds); err != nil {
		s.log.WarnContext(ctx, "failed to record a node's instances; after it boots, they get no calls until it reaches a server",
			slog.String("node", node), slog.Any("error", err))
	}

	if err := removeInstances(ctx, s.state, node, func(r state.Reader, _ catalog.InstanceKey) bool { return holds(r) }); err != nil {
		return err
	}
	var ended bool
	_, err := s.state.Update(ctx, func(tx *state.Tx) error {
		if ended = holds(tx); !ended {
			return nil
		}
		state.Leases.Delete(tx, node)
		status, _ := state.NodeStatuses.Get(tx, node)
		status.Value.ShutDown, status.Value.Problems = time.Now().UTC(), nil
		status.Value.OldProxies = nil
		return state.NodeStatuses.Put(tx, node, status.Value)
	})
	if err != nil {
		return fmt.Errorf("end the lease of node %s: %w", node, err)
	}
	if !ended {
		return nil
	}
	s.log.InfoContext(ctx, "node has shut down; its instances were removed", slog.String("node", node))
	// Remove instances registered between the two steps. No more can be registered now.
	return removeInstances(ctx, s.state, node, func(r state.Reader, _ catalog.InstanceKey) bool {
		_, back := state.Leases.Get(r, node)
		return !back
	})
}
