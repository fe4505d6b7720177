package rpc

import (
	"context"
	"encoding/json"
	"log/slog"
	"slices"
	"sync/atomic"
	"time"

	"google.golang.org/grpc/codes"

	"github.com/meshd/meshd/catalog/traffic"
	"github.com/meshd/meshd/proxy/ratelimit"
	"github.com/meshd/meshd/server/acl"
	"github.com/meshd/meshd/server/internal/rpcerr"
	"github.com/meshd/meshd/server/meshpb"
	"github.com/meshd/meshd/server/state"
)

// ShareRequest is part of a FleetRequest. Only the leader answers it.
type ShareRequest struct {
	Node  string            `json:"node"`
	Usage []ratelimit.Usage `json:"usage"`
}

// shares hands out the shares of rate limits on the leader, and forwards requests for them on other servers.
type shares struct {
	state *state.State
	log   *slog.Logger
	auth  *authenticator
	peers func() []Peer

	ledger atomic.Pointer[ratelimit.Ledger] // set while this server leads
	leader atomic.Pointer[Peer]             // the other server that last granted shares
}

// LeadShares assigns rate limit shares until ctx is done. Only one server at a time runs it.
func (s *shares) LeadShares(ctx context.Context) error {
	s.ledger.Store(new(ratelimit.Ledger))
	defer s.ledger.Store(nil)
	<-ctx.Done()
	return nil
}

// StrandedShares returns the shares that unreachable hosts still hold. Only the leader knows them.
func (s *shares) StrandedShares() []ratelimit.Stranded {
	if ledger := s.ledger.Load(); ledger != nil {
		return ledger.Stranded(time.Now())
	}
	return nil
}

// Share handles the RPC of that name.
func (s *shares) Share(ctx context.Context, req *meshpb.ShareRequest) (*meshpb.ShareResponse, error) {
	c, err := s.auth.authenticate(ctx, acl.Sync)
	if err != nil {
		return nil, err
	}
	report := &ShareRequest{Node: c.node}
	if err := json.Unmarshal(req.GetUsage(), &report.Usage); err != nil {
		return nil, rpcerr.Refuse(codes.InvalidArgument, meshpb.ReasonBadRequest, "invalid rate limit usage: %v", err)
	}
	grant := s.grantShares(report)
	if grant == nil {
		grant = s.askForShares(ctx, report)
	}
	if grant == nil {
		return nil, rpcerr.Refuse(codes.Unavailable, meshpb.ReasonStore, "no server is currently assigning rate limit shares: the previous shares remain in effect")
	}
	raw, err := json.Marshal(grant)
	return &meshpb.ShareResponse{Grant: raw}, rpcerr.FromStore(s.log, err, "encode shares")
}

// grantShares returns nil unless this server leads.
func (s *shares) grantShares(req *ShareRequest) *ratelimit.Grant {
	ledger := s.ledger.Load()
	if ledger == nil {
		return nil
	}
	snapshot := s.state.Snapshot()
	return new(ledger.Report(req.Node, req.Usage, func(id ratelimit.ID) map[string]bool {
		specs := state.Specs(snapshot)(id.Service)
		all := append(specs.Policy.RateLimits(), specs.Route.RateLimits()...)
		if !slices.ContainsFunc(all, func(l traffic.ScopedLimit) bool { return l.Scope() == id.Scope }) {
			return nil
		}
		return state.NodesOf(snapshot, id.Service)
	}, time.Now()))
}

// askForShares asks the server that last responded or, if that failed, all servers.
func (s *shares) askForShares(ctx context.Context, req *ShareRequest) *ratelimit.Grant {
	ctx, cancel := context.WithTimeout(ctx, fleetTimeout)
	defer cancel()
	request, err := json.Marshal(FleetRequest{Shares: req})
	if err != nil {
		return nil
	}
	peers := s.peers()
	if leader := s.leader.Load(); leader != nil {
		peers = []Peer{*leader}
	}
	answers := make(chan *ratelimit.Grant, len(peers))
	for _, p := range peers {
		go func() {
			var reply FleetReply
			if raw, err := p.agentStatus(ctx, request); err == nil && json.Unmarshal(raw, &reply) == nil && reply.Shares != nil {
				s.leader.Store(&p)
			}
			answers <- reply.Shares
		}()
	}
	for range peers {
		if grant := <-answers; grant != nil {
			return grant
		}
	}
	s.leader.Store(nil)
	return nil
}
