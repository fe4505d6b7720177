package rpc_test

import (
	"context"
	"crypto/tls"
	"log/slog"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"

	"github.com/meshd/meshd/agent/statedir"
	"github.com/meshd/meshd/agent/view"
	"github.com/meshd/meshd/ca"
	"github.com/meshd/meshd/ca/spiffe"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/intentions"
	"github.com/meshd/meshd/server/meshpb"
	"github.com/meshd/meshd/server/rpc"
	"github.com/meshd/meshd/server/state"
	"github.com/meshd/meshd/server/store"
)

// host runs the real view of an agent. Its proxy is a stand-in that applies each snapshot at once.
type host struct {
	view    *view.View
	dir     statedir.Dir // the view's cache, if any
	server  atomic.Pointer[cluster]
	applied atomic.Pointer[view.Snapshot]
	// The hooks see every message of a stream. They may change it, and sending may drop it.
	sending  func(*meshpb.SyncRequest) (keep bool)
	received func(*meshpb.SyncResponse)
}

type hookedStream struct {
	grpc.ClientStream

	host *host
}

func (s hookedStream) SendMsg(m any) error {
	if request, ok := m.(*meshpb.SyncRequest); ok && s.host.sending != nil && !s.host.sending(request) {
		return nil
	}
	return s.ClientStream.SendMsg(m)
}

func (s hookedStream) RecvMsg(m any) error {
	err := s.ClientStream.RecvMsg(m)
	if response, ok := m.(*meshpb.SyncResponse); ok && err == nil && s.host.received != nil {
		s.host.received(response)
	}
	return err
}

// run connects the host to c until the test ends.
func (h *host) run(t *testing.T, c *cluster, leaf *ca.Leaf, topics ...view.Topic) {
	t.Helper()
	h.server.Store(c)
	config := ca.ClientConfig(ca.ClientOptions{
		Bundle: c.authority.Bundle, Accept: ca.ExpectKind(trustDomain, spiffe.KindServer), ServerName: meshpb.ServerName, ALPN: []string{"h2"},
		Leaf: func() (*tls.Certificate, error) { return leaf.TLS(), nil },
	})
	hook := func(ctx context.Context, desc *grpc.StreamDesc, conn *grpc.ClientConn, method string, open grpc.Streamer, options ...grpc.CallOption) (grpc.ClientStream, error) {
		s, err := open(ctx, desc, conn, method, options...)
		return hookedStream{s, h}, err
	}
	h.view = view.New(view.Config{
		Log:     slog.New(slog.DiscardHandler),
		Dir:     h.dir,
		Servers: func() []string { return []string{h.server.Load().address} },
		Hello:   func() *meshpb.Hello { return &meshpb.Hello{FeatureLevel: catalog.FeatureLevel, Session: "s"} },
		Dial: func(string) (*grpc.ClientConn, error) {
			return grpc.NewClient("passthrough:///"+h.server.Load().address, grpc.WithTransportCredentials(credentials.NewTLS(config)), grpc.WithStreamInterceptor(hook))
		},
	})
	if err := h.view.Load(); err != nil {
		t.Fatal(err)
	}
	h.view.Subscribe(topics)
	var parts sync.WaitGroup
	parts.Go(func() { _ = h.view.Run(t.Context()) })
	parts.Go(func() {
		for t.Context().Err() == nil {
			changed, s := h.view.Changed(), h.view.Snapshot()
			if h.applied.Store(s); !s.Position().IsZero() {
				h.view.ReportApplied(view.Applied{Proxy: "main", Position: s.Position(), Confirmation: s.Confirmation()})
			}
			select {
			case <-changed:
			case <-t.Context().Done():
			}
		}
	})
	t.Cleanup(parts.Wait)
}

// enforces returns the intentions of api that the host's proxy has applied.
func (h *host) enforces() string {
	var all []string
	for _, data := range h.applied.Load().Items(view.Intentions(name("api"))) {
		all = append(all, string(data))
	}
	return strings.Join(all, "\n")
}

// awaitPropagation returns the first rollout of api that satisfies done.
func (c *cluster) awaitPropagation(at catalog.Position, done func(rpc.Propagation) bool) rpc.Propagation {
	c.tb.Helper()
	for limit := time.After(time.Minute); ; {
		changed := c.rpc.FleetChanged()
		all, _ := c.rpc.Propagation(c.tb.Context(), at, []catalog.Name{name("api")})
		if done(all[0]) {
			return all[0]
		}
		select {
		case <-changed:
		case <-limit:
			c.tb.Fatalf("the rollout of %v stays at %+v", at, all[0])
		}
	}
}

func quickHeartbeats() rpc.Config {
	return rpc.Config{Heartbeat: 50 * time.Millisecond, Lease: time.Minute}
}

// startAPI returns a server, and the certificate of a node that runs api.
func startAPI(t *testing.T) (*cluster, *ca.Leaf) {
	t.Helper()
	c := start(t, quickHeartbeats())
	c.listen()
	leaf := c.join("vm-b", "api", "web")
	register(t, c.dial(leaf), definition(t, "vm-b", api(""), catalog.HealthPassing))
	return c, leaf
}

// fromImage starts a server on a copy of a store, in the same generation, as after the restore of a disk image.
func fromImage(t *testing.T, c *cluster, image store.Snapshot) *cluster {
	t.Helper()
	engine, config, log := imageEngine{keys: store.NewKeyspace()}, quickHeartbeats(), slog.New(slog.DiscardHandler)
	engine.keys.Reset(image)
	config.Server, config.TrustDomain = "server-1", trustDomain
	restored := &cluster{tb: t, state: state.New(engine, log), authority: c.authority}
	restored.rpc = rpc.New(config, restored.state, c.authority, log)
	var parts sync.WaitGroup
	parts.Go(func() { _ = restored.state.Run(t.Context()) })
	parts.Go(func() { _ = restored.rpc.Run(t.Context()) })
	t.Cleanup(parts.Wait)
	restored.listen()
	return restored
}

// imageEngine is as much of an engine as a server needs for its agents.
type imageEngine struct {
	store.Engine

	keys *store.Keyspace
}

func (e imageEngine) Barrier(context.Context) (store.Position, error) { return e.keys.Position(), nil }

func (e imageEngine) Commit(_ context.Context, txn store.Txn) (store.Position, error) {
	return e.keys.Commit(txn, 0)
}

func (e imageEngine) Watch(ctx context.Context, prefix string, after store.Position) store.Watcher {
	return e.keys.Watch(ctx, nil, prefix, after)
}

// A deny that follows a restore is enforced when it is confirmed, whether or not the revisions have caught up before the host reconnects.
func TestDenyAfterRestore(t *testing.T) {
	t.Parallel()
	for title, writes := range map[string]int{"the host is ahead": 0, "revisions have caught up": 300} {
		t.Run(title, func(t *testing.T) {
			t.Parallel()
			c, leaf := startAPI(t)
			image, err := c.engine.List(t.Context(), "")
			if err != nil {
				t.Fatal(err)
			}
			h := &host{}
			h.run(t, c, leaf, view.Intentions(name("api")))
			c.churn(200)
			c.awaitPropagation(c.intention("lost", "api", intentions.Allow), rpc.Propagation.Done)

			restored := fromImage(t, c, image)
			deny := restored.intention("web", "api", intentions.Deny)
			restored.churn(writes)
			h.server.Store(restored)
			h.view.Reconnect()
			restored.awaitPropagation(deny, rpc.Propagation.Done)
			if got := h.enforces(); !strings.Contains(got, "deny") || strings.Contains(got, "lost") {
				t.Errorf("the deny is confirmed, but the proxy enforces %s", got)
			}
		})
	}
}

// churn makes n commits that concern api.
func (c *cluster) churn(n int) (at catalog.Position) {
	c.tb.Helper()
	for i := range n {
		at = c.rules("cron", "api", intentions.Rule{Action: intentions.Allow, Path: "/" + strings.Repeat("x", 1+i%2)})
	}
	return at
}

// An agent is not counted while it is ahead, and gets its topics under another generation, which it accepts. That happens
// once per lease period, however often it claims to be ahead, and no other host notices.
func TestAgentAheadOfTheStore(t *testing.T) {
	t.Parallel()
	c, leaf := startAPI(t)
	bystander := c.connect(c.join("vm-c", "db"), "s", topicIntentions("db"))
	deny := c.intention("web", "api", intentions.Deny)
	future := catalog.Position{Generation: deny.Generation, Revision: deny.Revision + 20}
	connect := func() *agent {
		a := c.connect(leaf, "s", topicIntentions("api"))
		a.reach(deny)
		a.applied(future)
		held := &meshpb.Position{Generation: future.Generation, Revision: future.Revision}
		a.send(&meshpb.SyncRequest{Message: &meshpb.SyncRequest_Resync{Resync: &meshpb.Resync{Held: held}}})
		return a
	}
	a := connect()
	for a.next() == nil {
		continue
	}
	if a.at.Generation == deny.Generation || len(a.held["intentions default/api"]) != 1 {
		t.Errorf("the stream ended at %v with %v, want the deny under another generation", a.at, a.held)
	}

	mismatched := func(at catalog.Position) func(rpc.Propagation) bool {
		return func(r rpc.Propagation) bool {
			return r.Done() || len(r.Mismatches) > 0 && r.Mismatches[0].Position == at
		}
	}
	future.Revision++
	connect()
	if r := c.awaitPropagation(deny, mismatched(future)); r.Done() {
		t.Errorf("a host that is ahead counts: %+v", r)
	}
	overtaken := c.churn(40)
	if r := c.awaitPropagation(deny, mismatched(future)); r.Done() {
		t.Errorf("a host that has dropped a batch counts once the revisions have caught up: %+v", r)
	}
	if bystander.reach(overtaken); bystander.resets != 1 || overtaken.Generation != deny.Generation {
		t.Errorf("another host got %d resets, and the store is at %v", bystander.resets, overtaken)
	}
}

// A change that is lost on the way leaves all revisions in order. It is reported until the resync has repaired it.
func TestLostChangeIsReportedAndRepaired(t *testing.T) {
	t.Parallel()
	c, leaf := startAPI(t)
	var repair atomic.Bool
	h := &host{
		sending: func(m *meshpb.SyncRequest) bool { return m.GetResync() == nil || repair.Load() },
		received: func(m *meshpb.SyncResponse) {
			if b := m.GetBatch(); b != nil && len(b.GetReset_()) == 0 {
				b.Items = slices.DeleteFunc(b.Items, func(i *meshpb.Item) bool { return strings.Contains(string(i.GetJson()), "deny") })
			}
		},
	}
	h.run(t, c, leaf, view.Intentions(name("api")))
	c.awaitPropagation(c.intention("web", "api", intentions.Allow), rpc.Propagation.Done)
	deny := c.intention("web", "api", intentions.Deny)
	r := c.awaitPropagation(deny, func(r rpc.Propagation) bool {
		return r.Done() || len(r.Mismatches) > 0 && r.Mismatches[0].Position == deny
	})
	if r.Done() || c.rpc.Proxies()[0].Mismatch == "" {
		t.Fatalf("the proxy enforces %s, but the rollout is %+v", h.enforces(), r)
	}
	repair.Store(true)
	if r = c.awaitPropagation(deny, rpc.Propagation.Done); len(r.Mismatches) > 0 || !strings.Contains(h.enforces(), "deny") {
		t.Errorf("after the resync the proxy enforces %s, and the rollout is %+v", h.enforces(), r)
	}
}

// Digests never differ without a cause, while content, visibility, routes and subscriptions all change.
func TestDigestsAgreeUnderChurn(t *testing.T) {
	t.Parallel()
	c, leaf := startAPI(t)
	var resyncs atomic.Int32
	h := &host{sending: func(m *meshpb.SyncRequest) bool {
		if m.GetResync() != nil {
			resyncs.Add(1)
		}
		return true
	}}
	topics := []view.Topic{
		view.Intentions(name("api")), view.Upstream(name("web"), name("old")), view.Roots(), view.Node(), view.CA(), view.Servers(),
		view.Listed(), view.Addresses(), view.Instances(name("api")), view.Upstream(name("stranger"), name("api")), view.Traffic(name("api")),
	}
	h.run(t, c, leaf, topics...)
	node, actions := c.dial(leaf), []intentions.Action{intentions.Allow, intentions.Allow, intentions.Deny}
	for i := range 60 {
		c.intention("web", "old", actions[i%3])
		c.intention("web", "api", actions[i/2%3])
		c.routeOld([]string{"api", "old"}[i/5%2])
		register(t, node, definition(t, "vm-b", api([]string{"one", "two"}[i%2]), catalog.HealthPassing))
		h.view.Subscribe(topics[:2+i%(len(topics)-1)])
		if i%10 == 9 {
			c.awaitPropagation(c.churn(1), rpc.Propagation.Done)
		}
	}
	if n := resyncs.Load(); n > 0 {
		t.Errorf("the host asked for %d resyncs", n)
	}
}

// A proxy that lags under churn isn't behind. One that stops is, until it has caught up.
func TestStalledProxyIsBehind(t *testing.T) {
	t.Parallel()
	bubble(t, func(t *testing.T, c *cluster) { //nolint:thelper // the body of the test
		s := c.dialPipe(c.join("vm-b", "api"), "s")
		defer s.hangUp()
		s.beat(t.Context())
		s.up <- &meshpb.SyncRequest{Message: &meshpb.SyncRequest_Subscribe{Subscribe: &meshpb.Subscribe{Topics: []*meshpb.Topic{topicIntentions("api")}}}}
		behindAfter := func(at catalog.Position, d time.Duration) bool {
			position := &meshpb.Position{Generation: at.Generation, Revision: at.Revision}
			s.up <- &meshpb.SyncRequest{Message: &meshpb.SyncRequest_Applied{Applied: &meshpb.Applied{Proxy: "main", Position: position, Confirmed: position}}}
			wait(d)
			return c.rpc.Proxies()[0].Behind
		}
		applied, newest := catalog.Position{}, c.churn(2)
		for range 5 {
			applied, newest = newest, c.churn(2)
			if wait(0); behindAfter(applied, 3*time.Second) {
				t.Fatal("a proxy that makes progress is behind")
			}
		}
		if !behindAfter(applied, 3*time.Second) {
			t.Error("a proxy that has stopped is not behind")
		}
		if behindAfter(newest, time.Minute) {
			t.Error("a proxy that has caught up is behind")
		}
	})
}
