package xds

import (
	"context"
	"crypto/rand"
	"crypto/x509"
	"encoding/pem"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"net/netip"
	"net/url"
	"os"
	"slices"
	"time"

	corepb "github.com/envoyproxy/go-control-plane/envoy/config/core/v3"
	authpb "github.com/envoyproxy/go-control-plane/envoy/service/auth/v3"
	discoverypb "github.com/envoyproxy/go-control-plane/envoy/service/discovery/v3"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/peer"
	"google.golang.org/grpc/status"

	"github.com/meshd/meshd/ca"
	"github.com/meshd/meshd/ca/spiffe"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/system"
	"github.com/meshd/meshd/proxy/feed"
)

// maxRequest is large enough for the versions of all resources in a large plan.
const maxRequest = 16 << 20

// addressPoll is how often a session checks whether the host's addresses have changed.
const addressPoll = 10 * time.Second

// Serve delivers a feed's plans and keys to the Envoys that connect to l, a Unix socket, and reports their responses to the feed. It admits
// the same users as the feed. It blocks until ctx is done and then returns nil; Envoy keeps its last configuration. meshAddress returns the
// host's current mesh address as host:port.
func Serve(ctx context.Context, l net.Listener, from *feed.Server, meshAddress func() string, log *slog.Logger) error {
	_, err := os.Stat("/proc/net/if_inet6")
	s := &server{feed: from, log: log, ipv4Only: err != nil, meshAddress: meshAddress}
	rpc := grpc.NewServer(grpc.Creds(users{insecure.NewCredentials(), s}), grpc.MaxRecvMsgSize(maxRequest), grpc.WaitForHandlers(true))
	discoverypb.RegisterAggregatedDiscoveryServiceServer(rpc, s)
	authpb.RegisterAuthorizationServer(rpc, s)
	defer rpc.Stop()
	defer context.AfterFunc(ctx, rpc.Stop)()
	if err := rpc.Serve(l); err != nil && ctx.Err() == nil {
		return fmt.Errorf("serve Envoy on %s: %w", l.Addr(), err)
	}
	return nil
}

type server struct {
	discoverypb.UnimplementedAggregatedDiscoveryServiceServer
	authpb.UnimplementedAuthorizationServer

	feed     *feed.Server
	log      *slog.Logger
	ipv4Only bool

	meshAddress func() string
}

// addresses returns the value of Input.Addresses. The mesh address is omitted unless an interface has it, as behind NAT.
func (s *server) addresses() ([]netip.Addr, error) {
	found, err := net.InterfaceAddrs()
	if err != nil {
		return nil, fmt.Errorf("list this host's addresses: %w", err)
	}

	mesh, _ := netip.ParseAddrPort(s.meshAddress()) // a hostname matches nothing

	var addresses []netip.Addr

	for _, one := range found {
		switch prefix, err := netip.ParsePrefix(one.String()); {
		case err != nil:
		case prefix.Addr() == mesh.Addr():
			addresses = slices.Insert(addresses, 0, prefix.Addr())
		default:
			addresses = append(addresses, prefix.Addr())
		}
	}

	return addresses, nil
}

// users authenticates clients by their socket credentials instead of a handshake.
type users struct {
	credentials.TransportCredentials
	server *server
}

// process is the other end of a connection.
type process struct{ system.Peer }

// AuthType implements credentials.AuthInfo.
func (process) AuthType() string { return "process" }

// ServerHandshake implements credentials.TransportCredentials.
func (u users) ServerHandshake(conn net.Conn) (net.Conn, credentials.AuthInfo, error) {
	p, err := system.PeerOf(conn)
	if err == nil && !u.server.feed.Admits(p.UID) {
		err = fmt.Errorf("%w: user %d; if Envoy runs as this user, set it in proxy.user", feed.ErrPeer, p.UID)
	}
	if err != nil {
		u.server.log.Warn("rejected a proxy connection to the feed socket", slog.Any("error", err))
		return nil, nil, err
	}
	return conn, process{p}, nil
}

// StreamAggregatedResources returns an error that explains how to fix an incorrect bootstrap.
func (*server) StreamAggregatedResources(discoverypb.AggregatedDiscoveryService_StreamAggregatedResourcesServer) error {
	return status.Error(codes.Unimplemented, "this socket serves incremental xDS: start Envoy with the output of meshctl envoy bootstrap")
}

// DeltaAggregatedResources serves one Envoy.
func (s *server) DeltaAggregatedResources(stream discoverypb.AggregatedDiscoveryService_DeltaAggregatedResourcesServer) error {
	ctx := stream.Context()
	first, err := stream.Recv()
	if err != nil {
		return err
	}
	st := feed.ProxyStatus{Program: catalog.ProgramEnvoy, Session: rand.Text(), Version: versionOf(first.GetNode())}
	if from, ok := peer.FromContext(ctx); ok {
		if p, ok := from.AuthInfo.(process); ok {
			st.PID, st.UID = p.PID, p.UID
		}
	}
	guest, err := s.feed.Attach(st)
	if err != nil {
		return status.Error(codes.ResourceExhausted, err.Error())
	}
	defer guest.Detach()
	log := s.log.With(slog.String("session", st.Session))
	log.InfoContext(ctx, "proxy attached", slog.Int("pid", st.PID), slog.String("version", st.Version))
	err = newSession(s, guest, log, stream.Send).run(ctx, first, receive(ctx, stream.Recv))
	log.InfoContext(ctx, "proxy detached", slog.Any("error", err))
	return err
}

func versionOf(node *corepb.Node) string {
	v := node.GetUserAgentBuildVersion().GetVersion()
	return fmt.Sprintf("envoy-%d.%d.%d", v.GetMajorNumber(), v.GetMinorNumber(), v.GetPatch())
}

// receive returns a channel of a stream's requests, which is closed when the stream ends.
func receive[T any](ctx context.Context, next func() (T, error)) <-chan T {
	requests := make(chan T)
	go func() {
		defer close(requests)
		for {
			r, err := next()
			if err != nil {
				return
			}
			select {
			case requests <- r:
			case <-ctx.Done():
				return
			}
		}
	}()
	return requests
}

// Check reports to Envoy whether a caller's key is revoked. Envoy has already verified the certificate.
func (s *server) Check(ctx context.Context, r *authpb.CheckRequest) (*authpb.CheckResponse, error) {
	verdict := status.New(codes.OK, "")
	if err := s.unrevoked(r.GetAttributes().GetSource().GetCertificate()); err != nil {
		s.log.DebugContext(ctx, "connection rejected", slog.Any("error", err))
		verdict = status.New(codes.PermissionDenied, err.Error())
	}
	return &authpb.CheckResponse{Status: verdict.Proto()}, nil
}

// unrevoked checks a URL-encoded PEM certificate for revocation.
func (s *server) unrevoked(encoded string) error {
	d, err := s.feed.Newest()
	if d == nil {
		return errors.Join(errors.New("the agent has no proxy configuration yet"), err)
	}
	text, _ := url.PathUnescape(encoded) // empty after an error
	block, _ := pem.Decode([]byte(text))
	if block == nil {
		return ca.ErrNoCertificate
	}
	cert, err := x509.ParseCertificate(block.Bytes)
	if err != nil {
		return fmt.Errorf("%w: %w", ca.ErrPeerChain, err)
	}
	id, err := spiffe.FromCert(cert)
	if err == nil && d.Plan.Bundle.IsRevokedIn(id.TrustDomain, ca.KeyOf(cert)) {
		return fmt.Errorf("%w: %s", ca.ErrRevoked, id)
	}
	return err
}
