package api_test

import (
	"context"
	"crypto/sha256"
	"encoding/json"
	"fmt"
	"net/http"
	"slices"
	"sync"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	grpcstatus "google.golang.org/grpc/status"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/catalogpb"
	"github.com/meshd/meshd/internal/platform/consul"
	"github.com/meshd/meshd/server/acl"
	"github.com/meshd/meshd/server/api"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/internal/catalogwatch"
	"github.com/meshd/meshd/server/state"
	"github.com/meshd/meshd/tests/testutil/check"
)

type callingNodeKey struct{}

// catalogStream is the agent's side of a watch. The server blocks until the test reads an update.
type catalogStream struct {
	grpc.ServerStream

	context func() context.Context
	cancel  func()
	updates chan *catalogpb.Update
	ended   chan error
}

func (s *catalogStream) Context() context.Context { return s.context() }

func (s *catalogStream) Send(update *catalogpb.Update) error {
	select {
	case s.updates <- update:
		return nil
	case <-s.Context().Done():
		return s.Context().Err()
	}
}

// want checks the names in the next update. A deletion starts with "-".
func (s *catalogStream) want(t *testing.T, want ...string) *catalogpb.Update {
	t.Helper()

	var update *catalogpb.Update

	select {
	case update = <-s.updates:
	case err := <-s.ended:
		t.Fatalf("the watch ended: %v", err)
	case <-time.After(check.Timeout):
		t.Fatalf("no update, want %q", want)
	}

	var got []string

	for _, encoded := range update.GetItems() {
		item := decodeCatalogItem(t, encoded)
		if item.Spec == nil {
			item.Name = "-" + item.Name
		}

		got = append(got, item.Name)
	}

	if update.GetTokenRejected() {
		got = append(got, "rejected")
	}

	slices.Sort(got)

	if !slices.Equal(got, want) {
		t.Fatalf("got %q, want %q", got, want)
	}

	return update
}

func (s *catalogStream) wantEnd(t *testing.T, code codes.Code) {
	t.Helper()

	select {
	case err := <-s.ended:
		if grpcstatus.Code(err) != code {
			t.Fatalf("the watch ended with %v, want %v", err, code)
		}
	case <-time.After(check.Timeout):
		t.Fatalf("the watch is still open, want %v", code)
	}
}

func decodeCatalogItem(t *testing.T, encoded []byte) (item client.Item) {
	t.Helper()

	if err := json.Unmarshal(encoded, &item); err != nil {
		t.Fatal(err)
	}

	return item
}

func newCatalog(w *world) *catalogwatch.Service {
	authenticate := func(ctx context.Context) (string, error) {
		node, _ := ctx.Value(callingNodeKey{}).(string)
		if node == "" {
			return "", grpcstatus.Error(codes.Unauthenticated, "no certificate")
		}

		return node, nil
	}

	return catalogwatch.New(catalogwatch.Config{
		State: w.state, AuthenticateNode: authenticate, Audit: w.account, NewRequestID: api.NewRequestID, Now: w.now,
	})
}

// startCatalog runs a new service until ctx is done, and returns a function that opens a watch.
func startCatalog(ctx context.Context, t *testing.T, w *world) func(node, token string, digests ...[]byte) *catalogStream {
	t.Helper()

	return runCatalog(ctx, t, newCatalog(w))
}

func runCatalog(ctx context.Context, t *testing.T, service *catalogwatch.Service) func(node, token string, digests ...[]byte) *catalogStream {
	t.Helper()

	var running sync.WaitGroup

	t.Cleanup(running.Wait)
	running.Go(func() { _ = service.Run(ctx) })

	var server catalogpb.CatalogServer = service // as in gRPC, a watch takes its context from its stream

	return func(node, token string, digests ...[]byte) *catalogStream {
		ctx, cancel := context.WithCancel(context.WithValue(context.WithoutCancel(ctx), callingNodeKey{}, node))
		t.Cleanup(cancel)

		stream := &catalogStream{
			context: func() context.Context { return ctx },
			cancel:  cancel,
			updates: make(chan *catalogpb.Update),
			ended:   make(chan error, 1),
		}

		request := &catalogpb.WatchRequest{Token: []byte(token), Digests: digests}
		running.Go(func() { stream.ended <- server.Watch(request, stream) })

		return stream
	}
}

func TestCatalogFleetSharesOneEncoding(t *testing.T) {
	t.Parallel()

	w := newWorld(t)
	watch := startCatalog(t.Context(), t, w)
	tokens := []string{w.token, w.grant(t, "reader", "read-only")}

	watch("never-reads", w.token)

	var fleet []*catalogStream

	for i := range 5000 {
		stream := watch(fmt.Sprint("host-", i), tokens[i%2])
		stream.want(t)
		fleet = append(fleet, stream)
	}

	w.policy(t, "unrelated", rule("node", "", "*", "read")) // sends nothing
	w.nodes(t, "a1")

	encodings := map[*byte]bool{}
	for _, stream := range fleet {
		encodings[&stream.want(t, "a1").GetItems()[0][0]] = true
	}

	if len(encodings) != 1 {
		t.Errorf("the change was encoded %d times", len(encodings))
	}

	w.watch(t, client.KindNode, client.Selection{}).want("reset", "put a1")
}

func TestCatalogQuotas(t *testing.T) {
	t.Parallel()

	w := newWorld(t)
	watch := startCatalog(t.Context(), t, w)

	var last *catalogStream

	for range 16 {
		token := w.grant(t, "reader", "read-only")

		for range 8 {
			last = watch("greedy", token)
			last.want(t)
		}

		watch("greedy", token).wantEnd(t, codes.ResourceExhausted)
		watch("other", token).want(t)
	}

	watch("greedy", w.token).wantEnd(t, codes.ResourceExhausted)

	last.cancel()
	last.wantEnd(t, codes.Canceled)
	watch("greedy", w.token).want(t)
}

func TestCatalogFollowsTheToken(t *testing.T) {
	t.Parallel()

	w := newWorld(t)
	watch := startCatalog(t.Context(), t, w)
	w.instances(t, "a1/one", "b1/two")

	watch("", w.token).wantEnd(t, codes.Unauthenticated)
	watch("a1", "").want(t, "rejected")
	watch("a1", w.grant(t, "powerless")).want(t)

	w.policy(t, "some", rule("node", "", "a*", "read"))
	token := w.grant(t, "some", "some")
	stream := watch("a1", token)
	stream.want(t, "a1")

	w.nodes(t, "a2", "b2")
	stream.want(t, "a2")
	w.do(t, http.MethodDelete, "/v1/nodes/b2", "", http.StatusOK, nil)
	w.do(t, http.MethodDelete, "/v1/nodes/a2", "", http.StatusOK, nil)
	stream.want(t, "-a2")

	w.policy(t, "some", rule("instance", "default", "api", "read"))

	commit := stream.want(t, "api/a1/one", "api/b1/two").GetCommit()
	if !commit.GetFull() || !commit.GetTokenChanged() {
		t.Errorf("after a policy change: %v", commit)
	}

	w.accounts()
	w.update(t, func(tx *state.Tx) error {
		state.Tokens.Delete(tx, acl.Hash([]byte(token)))
		return nil
	})
	w.instances(t, "a1/late")
	stream.want(t, "rejected")

	audited := w.accounts()
	if len(audited) != 1 || audited[0].Outcome != client.AuditDenied {
		t.Errorf("audit records: %+v", audited)
	}
}

func TestCatalogEndsWhenTheTokenExpires(t *testing.T) {
	t.Parallel()

	w := newWorld(t)
	record, secret := acl.NewToken(acl.PolicyAdmin, "expires", time.Now())
	record.Expires = new(time.Now().Add(time.Hour))
	w.update(t, func(tx *state.Tx) error { return state.Tokens.Put(tx, acl.Hash([]byte(secret)), record) })

	stream := startCatalog(t.Context(), t, w)("a1", secret)
	stream.want(t)

	w.clock.Store(new(time.Now().Add(2 * time.Hour)))
	stream.want(t, "rejected")
}

func TestCatalogEndsWhenTheServerStops(t *testing.T) {
	t.Parallel()

	w := newWorld(t)
	ctx, stop := context.WithCancel(t.Context())
	defer stop()

	stream := startCatalog(ctx, t, w)("a1", w.token)
	stream.want(t)

	stop()
	stream.wantEnd(t, codes.Unavailable)
}

func TestCatalogResumesByContent(t *testing.T) {
	t.Parallel()

	w := newWorld(t)
	watch := startCatalog(t.Context(), t, w)
	w.nodes(t, "a1", "b1") // in different buckets

	stream := watch("a1", w.token)
	digests := make([][]byte, catalogpb.Buckets)

	for _, encoded := range stream.want(t, "a1", "b1").GetItems() {
		number := catalogpb.BucketOf(decodeCatalogItem(t, encoded).Name)
		digests[number] = catalogpb.Digest([]catalogpb.Sum{sha256.Sum256(encoded)})
	}

	commit := watch("a1", w.token, digests...).want(t).GetCommit()
	if commit.GetFull() || len(commit.GetReplacedBuckets()) != 0 {
		t.Errorf("without changes: %v", commit)
	}

	commit = watch("a1", w.grant(t, "powerless"), digests...).want(t).GetCommit()
	if len(commit.GetReplacedBuckets()) != 2 {
		t.Errorf("a token without access keeps records: %v", commit)
	}

	watch("a1", w.token, digests[:3]...).want(t, "a1", "b1")

	_, snapshot := call(t, http.MethodGet, w.url+"/v1/snapshot", w.token, "")

	w.nodes(t, "c1")
	stream.want(t, "c1")
	watch("a1", w.token, digests...).want(t, "c1")

	w.do(t, http.MethodPut, "/v1/snapshot", snapshot, http.StatusOK, nil)
	stream.want(t, "-c1")
	watch("a1", w.token, digests...).want(t)
}

func TestCatalogBarrier(t *testing.T) {
	t.Parallel()

	w := newWorld(t)
	w.policy(t, "some", rule("node", "", "a*", "read"))

	service, token := newCatalog(w), w.grant(t, "some", "some")
	ctx, request := context.WithValue(t.Context(), callingNodeKey{}, "a1"), &catalogpb.BarrierRequest{Token: []byte(token)}
	barrier := func() uint64 { return check.Must(service.Barrier(ctx, request)).GetRevision() }

	if _, err := service.Barrier(t.Context(), request); grpcstatus.Code(err) != codes.Unauthenticated {
		t.Errorf("without a node: %v", err)
	}

	if got, want := barrier(), w.state.Snapshot().Position().Revision; got != want {
		t.Errorf("without a watch: got revision %d, want %d", got, want)
	}

	stream := runCatalog(t.Context(), t, service)("a1", token)
	reached := stream.want(t).GetCommit().GetRevision()

	w.nodes(t, "b1")

	if got := barrier(); got > reached {
		t.Errorf("after a change that the token can't see, the barrier is at %d, but the watch stays at %d", got, reached)
	}

	w.nodes(t, "a1")

	if got := barrier(); got <= reached || got > stream.want(t, "a1").GetCommit().GetRevision() {
		t.Errorf("the barrier at %d isn't that of the change after %d", got, reached)
	}
}

func TestCatalogLookup(t *testing.T) {
	t.Parallel()

	w := newWorld(t)
	w.instances(t, "a1/one", "b1/two")
	w.nodes(t, "c1")
	w.update(t, func(tx *state.Tx) error {
		renamed := catalog.Instance{Service: "api", Node: "b1", ID: "renamed", Meta: map[string]string{consul.MetaApplication: "Shop_Web"}}
		return state.Instances.Put(tx, renamed.Key(), renamed)
	})
	w.policy(t, "nodes", rule("node", "", "*", "read"))
	w.policy(t, "instances", rule("instance", "default", "*", "read"))

	ctx, service := context.WithValue(t.Context(), callingNodeKey{}, "a1"), newCatalog(w)

	for _, row := range []struct {
		token, service, node string
		want                 []string
	}{
		{w.token, "api", "", []string{"a1", "api", "api/a1/one", "api/b1/renamed", "api/b1/two", "b1"}},
		{w.token, "shop-web", "c1", []string{"api", "api/b1/renamed", "b1", "c1"}},
		{w.token, "ap", "unknown", nil},
		{w.grant(t, "nodes", "nodes"), "api", "c1", []string{"c1"}},
		{w.grant(t, "instances", "instances"), "shop-web", "c1", []string{"api/b1/renamed"}},
		{"unknown", "api", "c1", []string{"rejected"}},
	} {
		request := &catalogpb.LookupRequest{Token: []byte(row.token), Namespace: "default", Service: row.service, Node: row.node}
		response := catalogStream{updates: make(chan *catalogpb.Update, 1)}

		response.updates <- check.Must(service.Lookup(ctx, request))
		response.want(t, row.want...)
	}

	if _, err := service.Lookup(t.Context(), &catalogpb.LookupRequest{Token: []byte(w.token)}); grpcstatus.Code(err) != codes.Unauthenticated {
		t.Errorf("without a node: %v", err)
	}
}
