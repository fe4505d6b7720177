package rpc

import (
	"context"
	"log/slog"
	"time"

	"google.golang.org/grpc/codes"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/server/internal/rpcerr"
	"github.com/meshd/meshd/server/meshpb"
	"github.com/meshd/meshd/server/state"
)

const pruneRetry = time.Second

// prune removes what a node's record no longer allows: instances of services that the node may no longer run, and all data of a deleted
// node. The leader cleans up the stored state, and each server cleans up its own in-memory state.
func (s *Server) prune(ctx context.Context) error {
	at := s.state.Snapshot()
	pending := everyNode(at)
	kinds := []state.Kind{state.Nodes.Kind(), state.Revocations.Kind()}
	led := true
	for {
		leads := s.config.leads()
		if leads && !led {
			pending = everyNode(at) // the previous leader may not have finished
		}
		led = leads
		for node := range pending {
			if !leads {
				if _, exists := state.Nodes.Get(at, node); !exists {
					s.forgetNode(node)
				}
				delete(pending, node)
				continue
			}
			if err := s.pruneNode(ctx, node); err != nil {
				if ctx.Err() == nil {
					s.log.WarnContext(ctx, "failed to remove records that a node is no longer allowed to have; retrying",
						slog.String("node", node), slog.Any("error", err))
				}
				continue
			}
			delete(pending, node)
		}
		var again <-chan time.Time
		if len(pending) > 0 || s.config.Leads != nil {
			again = time.After(pruneRetry)
		}
		select {
		case <-ctx.Done():
			return nil
		case <-again:
		case <-s.state.ChangedIn(at, kinds...):
		}
		newest, changes, ok := s.state.ChangesIn(at, kinds...)
		at = newest
		if !ok {
			pending = everyNode(newest)
		}
		for _, c := range changes {
			if node, is := state.Nodes.Key(c); is {
				pending[node] = true
			}
			if key, is := state.Revocations.Key(c); is {
				pending[key.Node] = true
			}
		}
	}
}

// everyNode returns all nodes that the state still refers to.
func everyNode(snapshot *state.Snapshot) map[string]bool {
	nodes := make(map[string]bool)
	for key := range state.Instances.All(snapshot) {
		nodes[key.Node] = true
	}
	for node := range state.NodeIdentities.All(snapshot) {
		nodes[node] = true
	}
	return nodes
}

func (s *Server) pruneNode(ctx context.Context, node string) error {
	rec, exists := state.Nodes.Get(s.state.Snapshot(), node)
	if rec.Err != nil {
		return nil //nolint:nilerr // an unreadable record grants nothing, but is no reason to delete data
	}
	err := removeInstances(ctx, s.state, node, func(r state.Reader, key catalog.InstanceKey) bool {
		now, _ := state.Nodes.Get(r, node)
		return now.Err == nil && !now.Value.MayRun(key.Service) || state.NodeRevoked(r, node)
	})
	if err != nil || exists {
		return err
	}
	_, err = s.state.Update(ctx, func(tx *state.Tx) error {
		if _, back := state.Nodes.Get(tx, node); back {
			return nil
		}
		state.NodeIdentities.Delete(tx, node)
		state.NodeStatuses.Delete(tx, node)
		state.NodeAnswers.Delete(tx, node)
		state.Leases.Delete(tx, node)
		state.NodeDrains.Delete(tx, node)
		for key := range state.InstanceDrains.All(tx) {
			if key.Node == node {
				state.InstanceDrains.Delete(tx, key)
			}
		}
		return nil
	})
	if err != nil {
		return err
	}
	s.forgetNode(node)
	return nil
}

// forgetNode drops the in-memory state of a node that no longer exists, and closes its stream.
func (s *Server) forgetNode(node string) {
	s.limits.forget(node)
	s.leases.forget(node)
	cause := rpcerr.Refuse(codes.PermissionDenied, meshpb.ReasonNodeUnknown, "node %s was deleted", node)
	if now := s.state.Snapshot(); now.Forgotten(node) || now.Has(state.Nodes.Path(node)) { // its host may be rejoining right now
		cause = rpcerr.Refuse(codes.Aborted, meshpb.ReasonLeft, "the record of node %s was removed, and its agent must reconnect", node)
	}
	s.fleet.forget(node, cause)
}

// nodeLeft stops watching the lease of a node that has left, and ends its stream.
func (s *Server) nodeLeft(node string) {
	s.leases.forget(node)
	s.fleet.close(node, rpcerr.Refuse(codes.Aborted, meshpb.ReasonLeft, "node %s has left", node))
}
