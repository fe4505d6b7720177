//go:build integration

package connect_test

import (
	"bufio"
	"context"
	"fmt"
	"maps"
	"net"
	"net/http"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/health"
	healthpb "google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/peer"
	"google.golang.org/grpc/resolver"
	"google.golang.org/grpc/resolver/manual"

	"github.com/meshd/meshd/tests/testutil/check"
	"github.com/meshd/meshd/tests/testutil/meshtest"
)

// TestPoolingClients covers the clients that decide by the state of their open connections. Each runs directly too.
func TestPoolingClients(t *testing.T) {
	r := newRig(t, meshtest.HostConfig{}, meshtest.HostConfig{})
	r.awaitHolding()
	r.app.stop()

	for _, user := range []int{outsider, allowedUser} {
		r.keepAliveHeaders(r.as(user))
		r.grpcFailover(r.as(user))
	}

	r.app.start()
	r.crashedHost()

	// The refused stream and the reset are failures of the destination, although the clients got no error responses.
	r.AwaitOutput("Health/Check", "flows", "--status", "5xx")
	r.AwaitOutput("POST / ", "flows", "--status", "5xx")
}

// keepAliveHeaders checks that a client learns when the application will close its connection.
func (r *rig) keepAliveHeaders(c client) {
	server := &http.Server{ReadHeaderTimeout: time.Minute, Handler: http.HandlerFunc(func(w http.ResponseWriter, request *http.Request) {
		maps.Copy(w.Header(), request.URL.Query())
	})}
	defer func() { _ = server.Close() }()

	go server.Serve(r.destination.Machine.Listen(fmt.Sprint(":", httpPort))) //nolint:errcheck // it ends with Close

	conn := check.Must(c.dial(r.at(httpPort)))
	defer func() { _ = conn.Close() }()

	for _, row := range []struct {
		query, keepAlive string
		closes           bool
	}{
		{query: "Keep-Alive=timeout=5", keepAlive: "timeout=5"},
		{query: ""},
		{query: "Connection=close", closes: true},
	} {
		check.Must(fmt.Fprintf(conn, "GET /?%s HTTP/1.1\r\nHost: api\r\n\r\n", row.query))

		response, err := http.ReadResponse(bufio.NewReader(conn), nil)
		check.NoError(r.t, err)
		check.NoError(r.t, response.Body.Close())

		if response.Header.Get("Keep-Alive") != row.keepAlive || response.Close != row.closes || response.Header.Get("Mesh-Keep-Alive") != "" {
			r.t.Errorf("user %d, %q: got %v, and close = %t", c.user, row.query, response.Header, response.Close)
		}
	}
}

// grpcFailover checks that a channel moves to its second address, without a failed call, when the first server stops.
func (r *rig) grpcFailover(c client) {
	const sparePort = 8009

	serve := func(port int) *grpc.Server {
		server := grpc.NewServer()
		healthpb.RegisterHealthServer(server, health.NewServer())

		go server.Serve(r.destination.Machine.Listen(fmt.Sprint(":", port))) //nolint:errcheck // it ends with Stop

		return server
	}

	addresses := manual.NewBuilderWithScheme("fixed")
	addresses.InitialState(resolver.State{Addresses: []resolver.Address{{Addr: r.at(autoPort)}}})

	channel := check.Must(grpc.NewClient("fixed:///api", grpc.WithResolvers(addresses), grpc.WithTransportCredentials(insecure.NewCredentials()),
		grpc.WithContextDialer(func(_ context.Context, address string) (net.Conn, error) { return c.dial(address) })))
	defer func() { _ = channel.Close() }()

	expectServer := func(port int) {
		ctx, cancel := context.WithTimeout(r.t.Context(), check.Timeout)
		defer cancel()

		var server peer.Peer

		_, err := healthpb.NewHealthClient(channel).Check(ctx, &healthpb.HealthCheckRequest{}, grpc.Peer(&server))
		if err != nil || server.Addr.String() != r.at(port) {
			r.t.Errorf("user %d's gRPC call went to %v with error %v, want port %d", c.user, server.Addr, err, port)
		}
	}

	first, spare := serve(autoPort), serve(sparePort)
	defer spare.Stop()

	expectServer(autoPort)
	addresses.UpdateState(resolver.State{Addresses: []resolver.Address{{Addr: r.at(autoPort)}, {Addr: r.at(sparePort)}}})

	first.GracefulStop()
	expectServer(sparePort)
}

// crashedHost checks that a pooled connection doesn't keep responding with errors after its destination has lost all of its sockets.
func (r *rig) crashedHost() {
	pooled := map[int]net.Conn{}

	for _, user := range []int{outsider, allowedUser} {
		pooled[user] = check.Must(r.as(user).dial(r.at(httpPort)))
		r.t.Cleanup(func() { _ = pooled[user].Close() })

		if got := request(pooled[user]); got != served {
			r.t.Fatalf("user %d's first request: %s", user, got)
		}
	}

	r.destination.Run("nft", "add table ip crash; add chain ip crash input { type filter hook input priority 0; };"+
		"add rule ip crash input ip saddr "+r.caller.Machine.Address+" meta l4proto tcp reject with tcp reset")

	for user, conn := range pooled {
		if got := request(conn); got != broken {
			r.t.Errorf("user %d's request to a host that has crashed: got %q, want %q", user, got, broken)
		}
	}
}
