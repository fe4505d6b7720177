package view_test

import (
	"context"
	"log/slog"
	"net"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/test/bufconn"

	"github.com/meshd/meshd/agent/view"
	"github.com/meshd/meshd/internal/retry"
	"github.com/meshd/meshd/server/meshpb"
)

// electingServer is a stand-in for a server that has no quorum until a given time.
type electingServer struct {
	meshpb.UnimplementedMeshServer

	quorumAt time.Time
	waits    bool // it honors meshpb.WaitHeader
}

func (s *electingServer) Sync(stream grpc.BidiStreamingServer[meshpb.SyncRequest, meshpb.SyncResponse]) error {
	ctx := stream.Context()

	if header := metadata.ValueFromIncomingContext(ctx, meshpb.WaitHeader); s.waits && len(header) == 1 {
		wait, err := time.ParseDuration(header[0])
		if err != nil {
			return err
		}

		retry.Sleep(ctx, min(wait, time.Until(s.quorumAt)))
	}

	if time.Now().Before(s.quorumAt) {
		return meshpb.Refuse(codes.Unavailable, meshpb.ReasonNoQuorum, "no quorum", time.Now())
	}

	welcome := &meshpb.Welcome{LeaseMs: time.Hour.Milliseconds()}
	err := stream.Send(&meshpb.SyncResponse{Message: &meshpb.SyncResponse_Welcome{Welcome: welcome}})
	<-ctx.Done()

	return err
}

// runInMemory runs a view and its servers on an in-memory network until the test ends.
func runInMemory[S meshpb.MeshServer](t *testing.T, servers map[string]S) *view.View {
	t.Helper()

	var addresses []string
	listeners := map[string]*bufconn.Listener{}

	for address, server := range servers {
		listener := bufconn.Listen(1 << 16)
		listeners[address] = listener
		addresses = append(addresses, address)

		rpc := grpc.NewServer()
		meshpb.RegisterMeshServer(rpc, server)
		go func() { _ = rpc.Serve(listener) }()
		t.Cleanup(rpc.Stop)
	}

	dialer := grpc.WithContextDialer(func(ctx context.Context, address string) (net.Conn, error) {
		return listeners[address].DialContext(ctx)
	})

	v := view.New(view.Config{
		Log:     slog.New(slog.DiscardHandler),
		Servers: func() []string { return addresses },
		Hello:   func() *meshpb.Hello { return &meshpb.Hello{} },
		Dial: func(address string) (*grpc.ClientConn, error) {
			return grpc.NewClient("passthrough:///"+address, dialer, grpc.WithTransportCredentials(insecure.NewCredentials()))
		},
	})
	go func() { _ = v.Run(t.Context()) }()

	return v
}

func TestWaitsAtAServerWithoutAQuorum(t *testing.T) {
	t.Parallel()

	const outage = time.Minute

	tests := map[string]struct {
		waits, isolatedPeer bool
		connectsWithin      time.Duration
	}{
		"admitted at once":         {waits: true, connectsWithin: 10 * time.Millisecond},
		"an old server":            {connectsWithin: 6 * time.Second},
		"another remains isolated": {waits: true, isolatedPeer: true, connectsWithin: 6 * time.Second},
	}

	for name, test := range tests {
		t.Run(name, func(t *testing.T) {
			t.Parallel()

			synctest.Test(t, func(t *testing.T) {
				servers := map[string]*electingServer{"recovering": {quorumAt: time.Now().Add(outage), waits: test.waits}}
				if test.isolatedPeer {
					servers["isolated"] = &electingServer{quorumAt: time.Now().Add(time.Hour), waits: true}
				}

				v := runInMemory(t, servers)
				time.Sleep(outage - time.Millisecond)

				// The backoff reaches 2.5 to 5 s in the sixth round.
				if got := v.Status().Attempts; got == 0 || got > 30*len(servers) {
					t.Errorf("made %d attempts during the outage", got)
				}

				time.Sleep(test.connectsWithin)

				if status := v.Status(); status.Server != "recovering" {
					t.Errorf("not connected %s after the outage: %+v", test.connectsWithin, status)
				}
			})
		})
	}
}
