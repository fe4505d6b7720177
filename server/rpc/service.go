package rpc

import (
	"context"

	"github.com/meshd/meshd/proxy/flow"
	"github.com/meshd/meshd/proxy/flow/tally"
	"github.com/meshd/meshd/proxy/ratelimit"
	"github.com/meshd/meshd/server/meshpb"
)

// Join implements meshpb.MeshServer.
func (s *Server) Join(ctx context.Context, req *meshpb.JoinRequest) (*meshpb.JoinResponse, error) {
	return s.joiner.Join(ctx, req, remoteIP(ctx))
}

// Sign implements meshpb.MeshServer.
func (s *Server) Sign(ctx context.Context, req *meshpb.SignRequest) (*meshpb.SignResponse, error) {
	return s.issuer.Sign(ctx, req)
}

// SignJWT implements meshpb.MeshServer.
func (s *Server) SignJWT(ctx context.Context, req *meshpb.SignJWTRequest) (*meshpb.SignJWTResponse, error) {
	return s.issuer.SignJWT(ctx, req)
}

// Acknowledge implements meshpb.MeshServer.
func (s *Server) Acknowledge(ctx context.Context, req *meshpb.AcknowledgeRequest) (*meshpb.AcknowledgeResponse, error) {
	return s.issuer.Acknowledge(ctx, req)
}

// GatewayCertificates implements meshpb.MeshServer.
func (s *Server) GatewayCertificates(ctx context.Context, req *meshpb.GatewayCertificatesRequest) (*meshpb.GatewayCertificatesResponse, error) {
	return s.gateways.GatewayCertificates(ctx, req)
}

// Register implements meshpb.MeshServer.
func (s *Server) Register(ctx context.Context, req *meshpb.RegisterRequest) (*meshpb.RegisterResponse, error) {
	return s.registrar.Register(ctx, req)
}

// Leave implements meshpb.MeshServer.
func (s *Server) Leave(ctx context.Context, req *meshpb.LeaveRequest) (*meshpb.LeaveResponse, error) {
	return s.registrar.Leave(ctx, req)
}

// Goodbye implements meshpb.MeshServer.
func (s *Server) Goodbye(ctx context.Context, req *meshpb.GoodbyeRequest) (*meshpb.GoodbyeResponse, error) {
	return s.registrar.Goodbye(ctx, req)
}

// Share implements meshpb.MeshServer.
func (s *Server) Share(ctx context.Context, req *meshpb.ShareRequest) (*meshpb.ShareResponse, error) {
	return s.shares.Share(ctx, req)
}

// Watch implements meshpb.MeshServer.
func (s *Server) Watch(wire watchStream) error { return s.queries.Watch(wire) }

// Ask sends a query to the affected nodes of all servers, and passes their responses to emit. A streaming query lasts until ctx is done or
// emit fails. The response lists unreachable nodes and servers. Errors wrap flow.ErrQuery, ErrTooManyQueries or emit's error.
func (s *Server) Ask(ctx context.Context, q flow.Query, emit func(flow.Answer) error) error {
	return s.queries.Ask(ctx, q, emit)
}

// ServeAsk handles another server's Ask or Recall for the nodes that are connected to this server.
func (s *Server) ServeAsk(ctx context.Context, query []byte, emit func(answer []byte) error) error {
	return s.queries.ServeAsk(ctx, query, emit)
}

// Recall queries the traffic history of the nodes of all servers. The result doesn't name nodes that are disconnected, or whose
// server doesn't respond.
func (s *Server) Recall(ctx context.Context, q tally.Question) (Recalled, error) {
	return s.queries.Recall(ctx, q)
}

// Scan is like Recall, but passes the rows to each instead of merging them into a table, which costs much less. Keys may repeat. each is
// called by one goroutine at a time, and must not retain its arguments.
func (s *Server) Scan(ctx context.Context, q tally.Question, each func(*tally.Key, *tally.Value)) (Recalled, error) {
	return s.queries.Scan(ctx, q, each)
}

// LeadShares assigns rate limit shares until ctx is done. Only one server at a time runs it.
func (s *Server) LeadShares(ctx context.Context) error { return s.shares.LeadShares(ctx) }

// StrandedShares returns the shares that unreachable nodes still hold. Only the leader knows them.
func (s *Server) StrandedShares() []ratelimit.Stranded { return s.shares.StrandedShares() }

// AddressesAsked returns a channel that is closed when an agent first asks for virtual addresses.
func (s *Server) AddressesAsked() <-chan struct{} { return s.topics.AddressesAsked() }
