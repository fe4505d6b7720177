package transport_test

import (
	"context"
	"fmt"
	"net"
	"testing"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"

	"github.com/meshd/meshd/server/cluster/transport"
	"github.com/meshd/meshd/server/meshpb"
)

// connectTo serves a service on loopback until the test ends, and returns a connection to it.
func connectTo(t *testing.T, service meshpb.PeerServer) *grpc.ClientConn {
	t.Helper()

	port, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}

	server := grpc.NewServer()
	meshpb.RegisterPeerServer(server, service)
	go func() { _ = server.Serve(port) }()
	t.Cleanup(server.Stop)

	conn, err := grpc.NewClient("passthrough:///"+port.Addr().String(), grpc.WithTransportCredentials(insecure.NewCredentials()))
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = conn.Close() })

	return conn
}

func TestCallsReachTheirHandlers(t *testing.T) {
	t.Parallel()

	methods := []string{
		meshpb.Peer_AgentStatus_FullMethodName, meshpb.Peer_ChangeMember_FullMethodName, meshpb.Peer_RosterStatus_FullMethodName,
		meshpb.Peer_MigrationTarget_FullMethodName, meshpb.Peer_ReadAudit_FullMethodName, meshpb.Peer_ClusterKeys_FullMethodName,
		meshpb.Peer_LocalAlerts_FullMethodName, meshpb.Peer_AlertDuty_FullMethodName, meshpb.Peer_AlertHandovers_FullMethodName,
		meshpb.Peer_PushHandovers_FullMethodName, meshpb.Peer_PushIncidents_FullMethodName, meshpb.Peer_ReadListing_FullMethodName,
	}

	handlers := transport.Handlers{}
	for _, method := range methods {
		handlers[method] = func(_ context.Context, request []byte) ([]byte, error) {
			return fmt.Appendf(nil, "%s %s", method, request), nil
		}
	}

	conn := connectTo(t, transport.ServiceOf(handlers))

	for _, method := range methods {
		var response meshpb.PeerResponse

		err := conn.Invoke(t.Context(), method, &meshpb.PeerRequest{Body: []byte("{}")}, &response)
		if got, want := string(response.GetBody()), method+" {}"; err != nil || got != want {
			t.Errorf("got %q, %v; want %q", got, err, want)
		}
	}
}
