package transport

import (
	"context"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/meshd/meshd/server/meshpb"
)

// Handlers maps the full name of a meshpb.Peer method that takes a PeerRequest to the function that serves it.
type Handlers map[string]func(ctx context.Context, request []byte) (response []byte, err error)

// Call calls a meshpb.Peer method that takes a PeerRequest, by its full name.
func (p *Peer) Call(ctx context.Context, s Server, method string, request []byte) ([]byte, error) {
	c, err := p.connect(ctx, s)
	if err != nil {
		return nil, err
	}

	var response meshpb.PeerResponse

	err = c.conn.Invoke(ctx, method, &meshpb.PeerRequest{Body: request}, &response)
	if err != nil {
		return nil, callError(ctx, err)
	}

	return response.GetBody(), nil
}

func (s *questions) handle(ctx context.Context, method string, request []byte) (*meshpb.PeerResponse, error) {
	handler, ok := s.local.Handlers[method]
	if !ok {
		return nil, status.Errorf(codes.FailedPrecondition, "it does not serve %s with its current store", method)
	}

	response, err := handler(ctx, request)
	if err != nil {
		return nil, status.FromContextError(err).Err()
	}

	return &meshpb.PeerResponse{Body: response}, nil
}

// AgentStatus implements meshpb.PeerServer.
func (s *questions) AgentStatus(ctx context.Context, r *meshpb.PeerRequest) (*meshpb.PeerResponse, error) {
	return s.handle(ctx, meshpb.Peer_AgentStatus_FullMethodName, r.GetBody())
}

// ChangeMember implements meshpb.PeerServer.
func (s *questions) ChangeMember(ctx context.Context, r *meshpb.PeerRequest) (*meshpb.PeerResponse, error) {
	return s.handle(ctx, meshpb.Peer_ChangeMember_FullMethodName, r.GetBody())
}

// RosterStatus implements meshpb.PeerServer.
func (s *questions) RosterStatus(ctx context.Context, r *meshpb.PeerRequest) (*meshpb.PeerResponse, error) {
	return s.handle(ctx, meshpb.Peer_RosterStatus_FullMethodName, r.GetBody())
}

// MigrationTarget implements meshpb.PeerServer.
func (s *questions) MigrationTarget(ctx context.Context, r *meshpb.PeerRequest) (*meshpb.PeerResponse, error) {
	return s.handle(ctx, meshpb.Peer_MigrationTarget_FullMethodName, r.GetBody())
}

// ReadListing implements meshpb.PeerServer.
func (s *questions) ReadListing(ctx context.Context, r *meshpb.PeerRequest) (*meshpb.PeerResponse, error) {
	return s.handle(ctx, meshpb.Peer_ReadListing_FullMethodName, r.GetBody())
}

// ReadAudit implements meshpb.PeerServer.
func (s *questions) ReadAudit(ctx context.Context, r *meshpb.PeerRequest) (*meshpb.PeerResponse, error) {
	return s.handle(ctx, meshpb.Peer_ReadAudit_FullMethodName, r.GetBody())
}

// ClusterKeys implements meshpb.PeerServer.
func (s *questions) ClusterKeys(ctx context.Context, r *meshpb.PeerRequest) (*meshpb.PeerResponse, error) {
	return s.handle(ctx, meshpb.Peer_ClusterKeys_FullMethodName, r.GetBody())
}

// LocalAlerts implements meshpb.PeerServer.
func (s *questions) LocalAlerts(ctx context.Context, r *meshpb.PeerRequest) (*meshpb.PeerResponse, error) {
	return s.handle(ctx, meshpb.Peer_LocalAlerts_FullMethodName, r.GetBody())
}

// AlertDuty implements meshpb.PeerServer.
func (s *questions) AlertDuty(ctx context.Context, r *meshpb.PeerRequest) (*meshpb.PeerResponse, error) {
	return s.handle(ctx, meshpb.Peer_AlertDuty_FullMethodName, r.GetBody())
}

// AlertHandovers implements meshpb.PeerServer.
func (s *questions) AlertHandovers(ctx context.Context, r *meshpb.PeerRequest) (*meshpb.PeerResponse, error) {
	return s.handle(ctx, meshpb.Peer_AlertHandovers_FullMethodName, r.GetBody())
}

// PushHandovers implements meshpb.PeerServer.
func (s *questions) PushHandovers(ctx context.Context, r *meshpb.PeerRequest) (*meshpb.PeerResponse, error) {
	return s.handle(ctx, meshpb.Peer_PushHandovers_FullMethodName, r.GetBody())
}

// PushIncidents implements meshpb.PeerServer.
func (s *questions) PushIncidents(ctx context.Context, r *meshpb.PeerRequest) (*meshpb.PeerResponse, error) {
	return s.handle(ctx, meshpb.Peer_PushIncidents_FullMethodName, r.GetBody())
}
