package transport

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"log/slog"
	"slices"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials"
	gpeer "google.golang.org/grpc/peer"
	"google.golang.org/grpc/status"

	"github.com/meshd/meshd/ca"
	"github.com/meshd/meshd/server/meshpb"
	"github.com/meshd/meshd/server/store"
	"github.com/meshd/meshd/server/store/raftstore"
)

// joinTimeout bounds the leader's work for one joining server.
const joinTimeout = 10 * time.Second

// questions serves the server-to-server RPCs that are common to all stores.
type questions struct {
	meshpb.UnimplementedPeerServer

	local Local
}

// Hello implements meshpb.PeerServer.
func (*questions) Hello(context.Context, *meshpb.Introduction) (*meshpb.Introduction, error) {
	return nil, status.Error(codes.FailedPrecondition, "it does not run Raft: it uses an external store and has no retry_join")
}

// service serves the other servers of a Raft cluster.
type service struct {
	questions

	peer      *Peer
	cluster   Cluster
	promises  *promises
	stopping  <-chan struct{}
	admitting chan struct{} // a semaphore, held while the leader adds a server
}

// caller returns the name of the calling server.
func caller(ctx context.Context) (string, error) {
	from, ok := gpeer.FromContext(ctx)
	if !ok {
		return "", status.Error(codes.Unauthenticated, "cannot identify the calling server")
	}
	info, ok := from.AuthInfo.(credentials.TLSInfo)
	if !ok {
		return "", status.Error(codes.Unauthenticated, "cannot identify the calling server")
	}
	id, err := ca.PeerID(info.State)
	if err != nil {
		return "", status.Error(codes.Unauthenticated, err.Error())
	}
	return id.Name, nil
}

// Forward implements meshpb.PeerServer.
func (s *service) Forward(ctx context.Context, r *meshpb.ForwardRequest) (*meshpb.ForwardResponse, error) {
	reply, err := s.cluster.Serve(ctx, r.GetRequest())
	switch {
	case err == nil:
		return &meshpb.ForwardResponse{Reply: reply}, nil
	case errors.Is(err, store.ErrNoLeader) && !errors.Is(err, store.ErrUnknownOutcome):
		return nil, status.Error(codes.FailedPrecondition, err.Error())
	default:
		return nil, status.Error(codes.Unknown, err.Error())
	}
}

// ready returns an error until this server has loaded its state. Before then it would report having no state, and could join a new cluster
// whose leader would overwrite it.
func (s *service) ready() error {
	select {
	case <-s.cluster.Opened():
		return nil
	default:
		return status.Error(codes.FailedPrecondition, "it is still loading its state")
	}
}

// introduction describes this server, once it is ready.
func (s *service) introduction() *meshpb.Introduction {
	held := s.promises.current()
	i := &meshpb.Introduction{
		Id: s.peer.cfg.ID, Address: s.peer.cfg.Advertise, Expect: int32(s.peer.cfg.Expect), //nolint:gosec // a number of servers
	}
	if held.Founder == s.peer.cfg.ID {
		i.Attempt = held.Attempt
	}
	// Read Member last, so that it isn't older than the server list.
	servers := s.cluster.Servers()
	i.Blank, i.Member = len(servers) == 0, s.cluster.Member()
	for _, m := range servers {
		i.Servers = append(i.Servers, &meshpb.KnownServer{Id: m.ID, Address: m.Address, Voter: m.Voter, Leader: m.Leader})
	}
	if i.GetBlank() {
		i.Servers = s.peer.known.servers()
	} else {
		i.Cluster = s.local.Cluster()
	}
	return i
}

// Hello implements meshpb.PeerServer.
func (s *service) Hello(ctx context.Context, r *meshpb.Introduction) (*meshpb.Introduction, error) {
	name, err := caller(ctx)
	if err != nil {
		return nil, err
	}
	if err := checkIntroduction(r, name); err != nil {
		return nil, status.Error(codes.InvalidArgument, err.Error())
	}
	if err := s.ready(); err != nil {
		return nil, err
	}
	s.peer.known.add(Member{ID: r.GetId(), Address: r.GetAddress()}, true, time.Now())
	s.peer.strangers.note(s.cluster.Servers(), r, time.Now())
	return s.introduction(), nil
}

// checkIntroduction returns an error if an introduction is invalid, or doesn't describe the named server that sent it.
func checkIntroduction(i *meshpb.Introduction, name string) error {
	if err := checkID(i.GetId()); err != nil {
		return err
	}
	if raftstore.Name(i.GetId()) != name {
		return fmt.Errorf("%w: %s presented the certificate of %s", ErrOtherServer, i.GetId(), name)
	}
	if err := checkAddress(i.GetAddress()); err != nil {
		return err
	}
	if len(i.GetServers()) > maxTargets {
		return fmt.Errorf("it lists %d servers, the limit is %d", len(i.GetServers()), maxTargets)
	}
	for _, m := range i.GetServers() {
		if err := errors.Join(checkID(m.GetId()), checkAddress(m.GetAddress())); err != nil {
			return err
		}
	}
	return nil
}

// Promise implements meshpb.PeerServer.
func (s *service) Promise(ctx context.Context, r *meshpb.PromiseRequest) (*meshpb.PromiseResponse, error) {
	name, err := caller(ctx)
	if err != nil {
		return nil, err
	}
	if raftstore.Name(r.GetFounder()) != name {
		return nil, status.Errorf(codes.PermissionDenied, "%s cannot make requests on behalf of %s", name, truncate(r.GetFounder()))
	}
	if err := s.ready(); err != nil {
		return nil, err
	}
	answer, err := s.promises.answer(r, len(s.cluster.Servers()) == 0)
	if err != nil {
		s.peer.log.ErrorContext(ctx, "failed to save the bootstrap promise", slog.Any("error", err))
		return nil, status.Error(codes.Internal, err.Error())
	}
	return answer, nil
}

// Join implements meshpb.PeerServer.
func (s *service) Join(ctx context.Context, r *meshpb.PeerJoinRequest) (*meshpb.PeerJoinResponse, error) {
	name, err := caller(ctx)
	if err != nil {
		return nil, err
	}
	if err := errors.Join(checkID(r.GetId()), checkAddress(r.GetAddress())); err != nil {
		return nil, status.Error(codes.InvalidArgument, err.Error())
	}
	if !r.GetForwarded() && raftstore.Name(r.GetId()) != name {
		return nil, status.Errorf(codes.PermissionDenied, "%s cannot make requests on behalf of %s", name, r.GetId())
	}
	leader, address := s.cluster.Leader()
	switch {
	case leader == "":
		return nil, status.Error(codes.Unavailable, "the cluster currently has no leader")
	case leader == s.peer.cfg.ID:
		ctx, cancel := context.WithTimeout(ctx, joinTimeout)
		defer cancel()
		return s.admit(ctx, Member{ID: r.GetId(), Address: r.GetAddress()})
	case r.GetForwarded():
		return nil, status.Errorf(codes.Unavailable, "%s is now the leader", leader)
	}
	c, err := s.peer.pool.get(Member{ID: leader, Address: address})
	if err == nil {
		err = c.awaitReady(ctx, true)
	}
	if err != nil {
		return nil, status.Errorf(codes.Unavailable, "cannot reach the leader, %s at %s: %v", leader, address, err)
	}
	return c.client.Join(ctx, &meshpb.PeerJoinRequest{Id: r.GetId(), Address: r.GetAddress(), Forwarded: true})
}

// admit adds a server as a member, or updates its address. It runs only on the leader. A new member has no vote until it has caught up.
func (s *service) admit(ctx context.Context, joining Member) (*meshpb.PeerJoinResponse, error) {
	select {
	case s.admitting <- struct{}{}:
		defer func() { <-s.admitting }()
	case <-ctx.Done():
		return nil, status.FromContextError(ctx.Err()).Err()
	}

	refuse := func(format string, args ...any) (*meshpb.PeerJoinResponse, error) {
		return &meshpb.PeerJoinResponse{Refused: fmt.Sprintf(format, args...), Leader: s.peer.cfg.ID}, nil
	}
	if err := s.local.Refuse(raftstore.Name(joining.ID), joining.ID); err != nil {
		return &meshpb.PeerJoinResponse{Refused: err.Error(), Leader: s.peer.cfg.ID, Removed: true}, nil
	}
	servers := s.cluster.Servers()
	voter := false
	if i := slices.IndexFunc(servers, func(m Server) bool { return m.ID == joining.ID }); i >= 0 {
		if servers[i].Address == joining.Address {
			return &meshpb.PeerJoinResponse{Leader: s.peer.cfg.ID}, nil
		}
		voter = servers[i].Voter
	}
	// The server must respond at its address with its identity. That shows that it owns the name, and that no member still uses the
	// address.
	found, err := s.peer.hello(ctx, joining, s.introduction())
	if tooOld, ok := errors.AsType[*TooOldError](err); ok {
		return refuse("%v", tooOld)
	}
	if err != nil {
		return refuse("the leader, %s, can't reach it at %s: %v", s.peer.cfg.ID, joining.Address, err)
	}
	if found.GetId() != joining.ID {
		return refuse("the leader, %s, found %s at %s", s.peer.cfg.ID, found.GetId(), joining.Address)
	}
	if isStranger(servers, found) {
		return refuse("%s belongs to a different cluster; %s", describeServer(found), remedy)
	}
	if err := s.cluster.Add(ctx, joining.ID, joining.Address, voter); err != nil {
		return nil, status.Errorf(codes.Unavailable, "add %s at %s: %v", joining.ID, joining.Address, err)
	}
	s.peer.log.InfoContext(ctx, "server joined the cluster", slog.String("id", joining.ID), slog.String("address", joining.Address), slog.Bool("voter", voter))
	return &meshpb.PeerJoinResponse{Leader: s.peer.cfg.ID}, nil
}

// Status implements meshpb.PeerServer.
func (s *service) Status(ctx context.Context, _ *meshpb.StatusRequest) (*meshpb.StatusResponse, error) {
	if _, err := caller(ctx); err != nil {
		return nil, err
	}
	text, err := json.Marshal(s.local.Status())
	if err != nil {
		return nil, status.Error(codes.Internal, err.Error())
	}
	return &meshpb.StatusResponse{Id: s.peer.cfg.ID, Status: text}, nil
}

// Ask implements meshpb.PeerServer.
func (s *questions) Ask(r *meshpb.AskRequest, stream grpc.ServerStreamingServer[meshpb.AskResponse]) error {
	err := s.local.Ask(stream.Context(), r.GetQuery(), func(answer []byte) error {
		return stream.Send(&meshpb.AskResponse{Answer: answer})
	})
	return status.FromContextError(err).Err()
}
