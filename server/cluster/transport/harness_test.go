package transport_test

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"slices"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/hashicorp/raft"
	"go.uber.org/goleak"

	"github.com/meshd/meshd/ca"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/server/cluster/transport"
	"github.com/meshd/meshd/server/store"
	"github.com/meshd/meshd/server/store/raftstore"
	"github.com/meshd/meshd/tests/testutil/check"
	"github.com/meshd/meshd/tests/testutil/simnet"
)

const trustDomain = "mesh.example.com"

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

// world is what the stand-ins of the store share: each cluster that was founded,
// and who is in it. It replaces Raft, which tells its members itself.
type world struct {
	*sockets

	mu       sync.Mutex
	clusters []*founded
	stands   map[string]*stand
}

type founded struct {
	servers []transport.Server
	leader  string
}

// newWorld returns a world with a simulated network. Call it in a synctest bubble.
func newWorld(t *testing.T) *world {
	t.Helper()

	// After the servers have stopped, let all timeouts expire. synctest reports any remaining goroutine as a leak.
	t.Cleanup(func() {
		time.Sleep(time.Minute)
		synctest.Wait()
	})

	return newWorldOn(&sockets{simulated: simnet.New()})
}

// newLoopbackWorld returns a world with real sockets.
func newLoopbackWorld() *world { return newWorldOn(&sockets{}) }

func newWorldOn(s *sockets) *world { return &world{sockets: s, stands: map[string]*stand{}} }

// stand is one server's part of a world: a peer.Cluster.
type stand struct {
	world   *world
	id      string
	changed chan struct{}
	in      *founded
	serve   func(ctx context.Context, request []byte) ([]byte, error)
	removed bool
	reading chan struct{} // closed when it has read its state, which is unknown until then; nil: it has
}

func (w *world) stand(id string) *stand {
	w.mu.Lock()
	defer w.mu.Unlock()
	s := &stand{world: w, id: id, changed: make(chan struct{})}
	w.stands[id] = s
	return s
}

// tell spreads what has changed, as a leader would.
func (w *world) tell() {
	for _, s := range w.stands {
		close(s.changed)
		s.changed = make(chan struct{})
	}
}

func (w *world) founded() int {
	w.mu.Lock()
	defer w.mu.Unlock()
	return len(w.clusters)
}

func (s *stand) Serve(ctx context.Context, request []byte) ([]byte, error) {
	if s.serve == nil {
		return nil, fmt.Errorf("stand-in: %w", store.ErrNoLeader)
	}
	return s.serve(ctx, request)
}

func (s *stand) Opened() <-chan struct{} {
	if s.reading != nil {
		return s.reading
	}
	return ready
}

func (s *stand) Member() bool {
	return slices.ContainsFunc(s.Servers(), func(m transport.Server) bool { return m.ID == s.id })
}

func (s *stand) Servers() []transport.Server {
	select {
	case <-s.Opened():
	default:
		return nil
	}
	s.world.mu.Lock()
	defer s.world.mu.Unlock()
	if s.in == nil {
		return nil
	}
	servers := slices.Clone(s.in.servers)
	for i := range servers {
		servers[i].Leader, servers[i].Self = servers[i].ID == s.in.leader, servers[i].ID == s.id
	}
	return servers
}

func (s *stand) Leader() (id, address string) {
	for _, m := range s.Servers() {
		if m.Leader {
			return m.ID, m.Address
		}
	}
	return "", ""
}

func (s *stand) Changed() <-chan struct{} {
	s.world.mu.Lock()
	defer s.world.mu.Unlock()
	return s.changed
}

func (s *stand) Found(_ context.Context, members []transport.Member) error {
	s.world.mu.Lock()
	defer s.world.mu.Unlock()
	if s.in != nil {
		return errors.New("it has a state")
	}
	c := &founded{leader: s.id}
	for _, m := range members {
		c.servers = append(c.servers, transport.Server{ID: m.ID, Address: m.Address, Voter: true})
	}
	s.world.clusters = append(s.world.clusters, c)
	for _, m := range members {
		if other := s.world.stands[m.ID]; other != nil && other.in == nil {
			other.in = c
		}
	}
	s.world.tell()
	return nil
}

func (s *stand) Add(_ context.Context, id, address string, voter bool) error {
	s.world.mu.Lock()
	defer s.world.mu.Unlock()
	if s.in == nil || s.in.leader != s.id {
		return store.ErrNoLeader
	}
	servers := slices.DeleteFunc(slices.Clone(s.in.servers), func(m transport.Server) bool {
		return m.ID == id || raftstore.Name(m.ID) == raftstore.Name(id) || m.Address == address
	})
	s.in.servers = append(servers, transport.Server{ID: id, Address: address, Voter: voter})
	if other := s.world.stands[id]; other != nil && other.in == nil {
		other.in = s.in
	}
	s.world.tell()
	return nil
}

// restore gives s the state of another member.
func (s *stand) restore(of *stand) {
	s.world.mu.Lock()
	defer s.world.mu.Unlock()
	s.in = of.in
	s.world.tell()
}

func (s *stand) Removed() {
	s.world.mu.Lock()
	defer s.world.mu.Unlock()
	s.removed = true
}

// host is one server of a test.
type host struct {
	*transport.Peer
	id, address string
	key         ca.ClusterKey
	admission   *ca.Admission
	cluster     *stand
	logs        *logs
	stop        func()
}

type setup struct {
	name, instance string
	key            ca.ClusterKey
	expect         int
	join           []string
	listener       net.Listener   // nil: a new one
	gate           *gatedListener // if set, wraps the listener
	advertise      string
	dir            string // "": a new one
	local          transport.Local
	resolver       *net.Resolver
	state          *founded      // that it has from before
	reading        chan struct{} // closed when it has read that
}

// start runs a server until the test ends or stop is called.
func start(t *testing.T, w *world, s setup) *host {
	t.Helper()
	if s.listener == nil {
		s.listener = w.listen(t)
	}
	if s.gate != nil {
		s.gate.Listener = s.listener
		s.listener = s.gate
	}
	if s.dir == "" {
		s.dir = t.TempDir()
	}
	if s.instance == "" {
		s.instance = "00000001"
	}
	if s.advertise == "" {
		s.advertise = s.listener.Addr().String()
	}
	admission, err := ca.NewAdmission(s.key, trustDomain, s.name)
	if err != nil {
		t.Fatal(err)
	}
	h := &host{key: s.key, admission: admission, id: s.name + "." + s.instance, address: s.advertise, logs: newLogs()}
	h.cluster = w.stand(h.id)
	h.cluster.in, h.cluster.reading = s.state, s.reading
	h.Peer, err = transport.New(transport.Config{
		Admission: admission, ID: h.id, Listener: s.listener, Advertise: s.advertise, Dir: s.dir, Expect: s.expect, Join: s.join, Resolver: s.resolver,
		Dialer: w.dialer(),
	}, slog.New(h.logs))
	if err != nil {
		t.Fatal(err)
	}
	ctx, cancel := context.WithCancel(t.Context())
	done := make(chan error, 1)
	go func() { done <- h.Run(ctx, h.cluster, complete(s.local)) }()
	h.stop = sync.OnceFunc(func() {
		cancel()
		if err := <-done; err != nil {
			t.Errorf("%s: %v", h.id, err)
		}
	})
	t.Cleanup(h.stop)
	return h
}

// complete adds the functions that l lacks.
func complete(l transport.Local) transport.Local {
	if l.Cluster == nil {
		l.Cluster = func() string { return "" }
	}
	if l.Status == nil {
		l.Status = func() transport.Status { return transport.Status{FeatureLevel: catalog.FeatureLevel} }
	}
	if l.MayBeOld == nil {
		l.MayBeOld = func(string) bool { return false }
	}
	if l.Refuse == nil {
		l.Refuse = func(string, string) error { return nil }
	}
	return l
}

func (h *host) awaitMember(t *testing.T) {
	t.Helper()
	check.Eventually(t, h.id+" is a member; it waits for "+h.logs.Waiting(), func() bool { return h.cluster.Member() && h.logs.Waiting() == "" })
}

// raft returns the Raft transport, and closes it when the test ends.
func (h *host) raft(t *testing.T) raft.Transport {
	t.Helper()
	closer, ok := h.Transport().(raft.WithClose)
	if !ok {
		t.Fatal("Raft can't close its transport")
	}
	t.Cleanup(func() { _ = closer.Close() })
	return h.Transport()
}

// respondToRaft gives every Raft RPC the same response until the test ends.
func (h *host) respondToRaft(t *testing.T, response any) {
	t.Helper()
	rpcs := h.raft(t).Consumer()
	go func() {
		for {
			select {
			case rpc := <-rpcs:
				rpc.Respond(response, nil)
			case <-t.Context().Done():
				return
			}
		}
	}()
}

// logs keeps the log of a server.
type logs struct {
	slog.Handler

	mu      sync.Mutex
	text    []byte
	waiting string
}

func newLogs() *logs {
	l := &logs{}
	l.Handler = slog.NewTextHandler(l, nil)
	return l
}

// Handle implements slog.Handler.
func (l *logs) Handle(ctx context.Context, r slog.Record) error {
	l.mu.Lock()
	if r.Message == "this server is a member of the cluster" {
		l.waiting = ""
	}
	r.Attrs(func(a slog.Attr) bool {
		if a.Key == "waiting" {
			l.waiting = a.Value.String()
		}
		return true
	})
	l.mu.Unlock()
	return l.Handler.Handle(ctx, r)
}

// Waiting returns what the server waits for before it is a member; "" if it is one.
func (l *logs) Waiting() string {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.waiting
}

func (l *logs) Write(b []byte) (int, error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.text = append(l.text, b...)
	return len(b), nil
}

func (l *logs) String() string {
	l.mu.Lock()
	defer l.mu.Unlock()
	return string(l.text)
}
