package stores_test

import (
	"context"
	"net"
	"net/http"
	"net/http/httptest"
	"sync/atomic"
	"testing"
	"time"

	"go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/meshd/meshd/server/store"
	"github.com/meshd/meshd/server/store/external"
	"github.com/meshd/meshd/tests/fault/stores"
	"github.com/meshd/meshd/tests/testutil/check"
)

// TestEtcdClientDoesNotRetryStreams uses a stand-in for etcd that fails every watch and lease renewal.
func TestEtcdClientDoesNotRetryStreams(t *testing.T) {
	t.Parallel()

	for _, code := range []codes.Code{codes.Unavailable, codes.Internal, codes.ResourceExhausted} {
		var streams atomic.Int64
		server := grpc.NewServer(grpc.UnknownServiceHandler(func(_ any, stream grpc.ServerStream) error {
			if method, _ := grpc.MethodFromServerStream(stream); method == "/etcdserverpb.KV/Range" {
				return stream.SendMsg(&etcdserverpb.RangeResponse{})
			}
			streams.Add(1)
			return status.Error(code, "overloaded")
		}))
		listener := check.Must(net.Listen("tcp", "127.0.0.1:0"))
		go func() { _ = server.Serve(listener) }()
		t.Cleanup(server.Stop)

		endpoint := running{stores.Etcd, []string{"http://" + listener.Addr().String()}}.endpoints(t, "p/")[0]
		ctx, cancel := context.WithTimeout(t.Context(), check.Timeout)
		renewErr := endpoint.Renew(ctx, "1")
		watchErr := endpoint.Watch(ctx, 1, func([]store.Commit) error { return nil })
		cancel()

		if renewErr == nil || watchErr == nil || streams.Load() != 2 {
			t.Fatalf("%s: opened %d streams, want 2; renewal: %v; watch: %v", code, streams.Load(), renewErr, watchErr)
		}
	}
}

// TestConsulWatchBacksOffIfQueriesDoNotBlock uses the stand-in for Consul, behind a proxy that drops the index.
func TestConsulWatchBacksOffIfQueriesDoNotBlock(t *testing.T) {
	t.Parallel()

	var queries atomic.Int64
	standIn := newStandIn()
	server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if r.URL.Query().Has("index") {
			queries.Add(1)
			r.URL.RawQuery = ""
		}
		standIn.ServeHTTP(w, r)
	}))
	t.Cleanup(server.Close)

	endpoint := running{stores.Consul, []string{server.URL}}.endpoints(t, "p/")[0]
	head := check.Must(endpoint.Write(t.Context(), external.Write{Ops: []store.Op{{Key: external.HeadKey}}}))

	started := time.Now()
	go func() { _ = endpoint.Watch(t.Context(), head, func([]store.Commit) error { return nil }) }()
	check.Eventually(t, "six queries", func() bool { return queries.Load() >= 6 })

	if took := time.Since(started); took < 500*time.Millisecond {
		t.Errorf("sent six queries in %s", took)
	}
}
