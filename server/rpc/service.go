package rpc

import (
	"context"
	"time"

	"github.com/meshd/meshd/proxy/ratelimit"
	"github.com/meshd/meshd/server/acl"
	"github.com/meshd/meshd/server/meshpb"
	"github.com/meshd/meshd/server/state"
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
	return s.registrar.Register(ctx, req, false)
}

// UpdateRegistrations implements meshpb.MeshServer.
func (s *Server) UpdateRegistrations(ctx context.Context, req *meshpb.RegisterRequest) (*meshpb.RegisterResponse, error) {
	return s.registrar.Register(ctx, req, true)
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

// Watch implements meshpb.MeshServer. It involves no lease or heartbeat, so it has no effect on whether a node counts as alive.
func (s *Server) Watch(wire meshpb.Mesh_WatchServer) error {
	c, err := s.auth.authenticate(wire.Context(), acl.Watch)
	if err != nil {
		return err
	}

	ctx, end := context.WithCancelCause(wire.Context())
	defer end(nil)

	expiry := time.AfterFunc(time.Until(c.until), func() { end(expired(c)) })
	defer expiry.Stop()

	return s.ServeAgent(ctx, wire, c.node, func(r state.Reader) error { return s.auth.admit(r, c) })
}

// LeadShares assigns rate limit shares until ctx is done. Only one server at a time runs it.
func (s *Server) LeadShares(ctx context.Context) error { return s.shares.LeadShares(ctx) }

// StrandedShares returns the shares that unreachable nodes still hold. Only the leader knows them.
func (s *Server) StrandedShares() []ratelimit.Stranded { return s.shares.StrandedShares() }

// AddressesAsked returns a channel that is closed when an agent first asks for virtual addresses.
func (s *Server) AddressesAsked() <-chan struct{} { return s.topics.AddressesAsked() }
