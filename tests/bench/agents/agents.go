// Package agents is a fleet of simulated agents, for load on servers. Each one is the
// connection of a real agent: its own TLS connection with its own node certificate,
// gRPC, heartbeats, and the view that a host keeps of its topics, with the agent's own
// way of choosing a server and of coming back. What it lacks is the host: no proxy, no
// checks, nothing on disk.
//
// A [Fleet] is the connections; a [Mesh] is what they are for: nodes that have joined,
// services that they run and call, and who may call whom.
package agents

import (
	"context"
	"crypto/rand"
	"crypto/tls"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"runtime"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"

	"github.com/meshd/meshd/agent/view"
	"github.com/meshd/meshd/ca"
	"github.com/meshd/meshd/ca/handshake"
	"github.com/meshd/meshd/ca/spiffe"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/server/meshpb"
)

// Agent is who one agent is, and what it asks for.
type Agent struct {
	Leaf   *ca.Leaf
	Topics []view.Topic
}

// Config is what all agents of a fleet share.
type Config struct {
	Log    *slog.Logger
	Bundle func() ca.Bundle
	// Servers returns the addresses, host:port, that an agent tries to reach from now on.
	Servers func() []string
}

// Fleet is a number of agents. It is safe for concurrent use; see New.
type Fleet struct {
	cfg     Config
	members []*member
	streams atomic.Int64 // begun since the start
	// handshakes has a slot for each processor. Agents do not share theirs with each
	// other, nor with a server in the same process.
	handshakes *handshake.Limiter

	resumptionOff atomic.Bool

	surveys, rows, historyRows, late atomic.Int64 // see QueryCounts
}

// member is one agent of a fleet.
type member struct {
	Agent
	view        *view.View
	transferred atomic.Int64 // bytes, in both directions

	mu       sync.Mutex
	arrivals []arrival // the newest last, one per position
	conn     net.Conn  // the newest
	stalled  chan struct{}
}

type arrival struct {
	at   catalog.Position
	time time.Time
}

// keptArrivals bounds how many positions ago Await can look at.
const keptArrivals = 64

// pollInterval is how often Await looks.
const pollInterval = 2 * time.Millisecond

// tcpTimeout is that of the agent.
const tcpTimeout = 3 * time.Second

// ErrIncomplete is wrapped when agents did not get something in time.
var ErrIncomplete = errors.New("not all agents have it")

// New returns a fleet that does nothing yet.
func New(cfg Config, who []Agent) *Fleet {
	f := &Fleet{cfg: cfg, handshakes: handshake.NewLimiter(runtime.GOMAXPROCS(0))}
	for i, a := range who {
		m := &member{Agent: a}
		session := "simulated-" + rand.Text() // a real agent keeps its session until it exits
		m.view = view.New(view.Config{
			Log:     cfg.Log,
			Dial:    func(server string) (*grpc.ClientConn, error) { return f.dial(m, server) },
			Servers: cfg.Servers,
			Hello: func() *meshpb.Hello {
				f.streams.Add(1)

				return &meshpb.Hello{
					Session: session, Version: "simulated", FeatureLevel: catalog.FeatureLevel,
					Address: meshAddress(i),
				}
			},
		})
		m.view.Subscribe(a.Topics)
		f.members = append(f.members, m)
	}
	return f
}

// meshAddress is where the proxy of an agent would be.
func meshAddress(i int) string {
	return fmt.Sprintf("10.%d.%d.%d:7443", i>>16&255, i>>8&255, i&255)
}

func (f *Fleet) dial(m *member, server string) (*grpc.ClientConn, error) {
	config := ca.ClientConfig(ca.ClientOptions{
		Leaf:   func() (*tls.Certificate, error) { return m.Leaf.TLS(), nil },
		Bundle: f.cfg.Bundle, ServerName: meshpb.ServerName, ALPN: []string{"h2"},
		Accept: ca.ExpectKind(m.Leaf.ID().TrustDomain, spiffe.KindServer),
	})
	return grpc.NewClient("passthrough:///"+server,
		grpc.WithTransportCredentials(limited{credentials.NewTLS(config), f.handshakes}),
		grpc.WithStaticStreamWindowSize(meshpb.Window), grpc.WithStaticConnWindowSize(meshpb.Window),
		grpc.WithDefaultCallOptions(grpc.MaxCallRecvMsgSize(meshpb.MaxMessage)),
		grpc.WithStreamInterceptor(f.interceptStream),
		grpc.WithContextDialer(m.connect))
}

// limited limits the handshakes of a client.
type limited struct {
	credentials.TransportCredentials
	handshakes *handshake.Limiter
}

// ClientHandshake implements credentials.TransportCredentials.
func (l limited) ClientHandshake(ctx context.Context, authority string, conn net.Conn) (net.Conn, credentials.AuthInfo, error) {
	during := l.handshakes.Conn(conn)
	defer during.End()

	// If gRPC saw the cancellation, it would return while the handshake is still running, which can leak its slot.
	stop := context.AfterFunc(ctx, func() { _ = conn.Close() })
	defer stop()

	return l.TransportCredentials.ClientHandshake(context.WithoutCancel(ctx), authority, during)
}

// Clone implements credentials.TransportCredentials.
func (l limited) Clone() credentials.TransportCredentials {
	return limited{l.TransportCredentials.Clone(), l.handshakes}
}

// connect makes the TCP connection, which Cut and Stall reach.
func (m *member) connect(ctx context.Context, address string) (net.Conn, error) {
	d := net.Dialer{Timeout: tcpTimeout}
	conn, err := d.DialContext(ctx, "tcp", address)
	if err != nil {
		return nil, err
	}
	m.mu.Lock()
	defer m.mu.Unlock()
	m.conn = conn
	return stalling{countingConn{conn, &m.transferred}, m}, nil
}

// stalling is a connection from which nothing is read while its member is stalled.
type stalling struct {
	net.Conn
	member *member
}

// Read implements net.Conn.
func (s stalling) Read(p []byte) (int, error) {
	n, err := s.Conn.Read(p)
	s.member.mu.Lock()
	wait := s.member.stalled
	s.member.mu.Unlock()
	if wait != nil {
		<-wait
	}
	return n, err
}

// Run connects all agents at once, and keeps them connected until ctx ends. It returns
// nil. Call it once.
func (f *Fleet) Run(ctx context.Context) error { return f.RunInTurns(ctx, len(f.members)) }

// RunInTurns is Run with at most so many agents on their way to their first connection.
func (f *Fleet) RunInTurns(ctx context.Context, atOnce int) error {
	var group sync.WaitGroup
	turns := make(chan struct{}, atOnce)
	for _, m := range f.members {
		turns <- struct{}{} // each is given back when ctx ends
		group.Go(func() { m.awaitConnected(ctx); <-turns })
		group.Go(func() { _ = m.view.Run(ctx) }) // nil
		group.Go(func() { m.follow(ctx) })
	}
	group.Wait()
	return nil
}

// follow notes when what arrives.
func (m *member) follow(ctx context.Context) {
	for {
		changed := m.view.Changed()
		m.note(m.view.Snapshot().Position(), time.Now())
		select {
		case <-changed:
		case <-ctx.Done():
			return
		}
	}
}

func (m *member) note(at catalog.Position, now time.Time) {
	m.mu.Lock()
	defer m.mu.Unlock()
	if n := len(m.arrivals); at == (catalog.Position{}) || n > 0 && m.arrivals[n-1].at == at {
		return
	}
	m.arrivals = append(m.arrivals, arrival{at, now})
	if len(m.arrivals) > keptArrivals {
		m.arrivals = slices.Delete(m.arrivals, 0, len(m.arrivals)-keptArrivals)
	}
}

// reached returns when the member first had the position or a newer one.
func (m *member) reached(at catalog.Position) (time.Time, bool) {
	m.mu.Lock()
	defer m.mu.Unlock()
	for _, a := range m.arrivals {
		if a.at == at || a.at.After(at) {
			return a.time, true
		}
	}
	return time.Time{}, false
}

// Connected returns how many agents hold a stream, by the server's name for itself.
func (f *Fleet) Connected() map[string]int {
	out := map[string]int{}
	for _, m := range f.members {
		if c, _ := m.view.Connection(); c != nil {
			out[c.ID]++
		}
	}
	return out
}

// AwaitConnected waits until every agent holds a stream.
func (f *Fleet) AwaitConnected(ctx context.Context) error {
	for _, m := range f.members {
		if !m.awaitConnected(ctx) {
			return fmt.Errorf("%w: a connection; %d agents, connected by server: %v", ErrIncomplete, len(f.members), f.Connected())
		}
	}
	return nil
}

// awaitConnected reports whether the member held a stream before ctx ended.
func (m *member) awaitConnected(ctx context.Context) bool {
	for {
		c, changed := m.view.Connection()
		if c != nil {
			return true
		}
		select {
		case <-changed:
		case <-ctx.Done():
			return false
		}
	}
}

// AwaitSome waits until as many agents as n have been told of a position, or a newer
// one, and returns how long after since each of them was, in rising order. Only
// agents that a change concerns are told at once; others with the next heartbeat.
func (f *Fleet) AwaitSome(ctx context.Context, n int, at catalog.Position, since time.Time) ([]time.Duration, error) {
	tick := time.NewTicker(pollInterval)
	defer tick.Stop()
	took, waiting := make([]time.Duration, 0, len(f.members)), slices.Clone(f.members)
	for {
		// Looking takes the processors from the agents. So it ends once so many lack the
		// position that the rest would not be enough.
		spare := len(f.members) - n
		waiting = slices.DeleteFunc(waiting, func(m *member) bool {
			if spare < 0 {
				return false
			}
			when, ok := m.reached(at)
			if ok {
				took = append(took, max(0, when.Sub(since)))
			} else {
				spare--
			}
			return ok
		})
		if len(took) >= n {
			slices.Sort(took)
			return took, nil
		}
		select {
		case <-tick.C:
		case <-ctx.Done():
			waiting = slices.DeleteFunc(waiting, func(m *member) bool { _, ok := m.reached(at); return ok })
			return nil, fmt.Errorf("%w: %d of %d have position %d", ErrIncomplete, len(f.members)-len(waiting), n, at.Revision)
		}
	}
}

// Cut breaks the connections of all agents at once.
func (f *Fleet) Cut() {
	for _, m := range f.members {
		m.cut()
	}
}

func (m *member) cut() {
	m.mu.Lock()
	conn := m.conn
	m.mu.Unlock()

	if conn != nil {
		_ = conn.Close() // it may be gone
	}
}

// Stall makes one agent read nothing more, although it goes on to say that it lives,
// until resume is called.
func (f *Fleet) Stall(i int) (resume func()) {
	m, stalled := f.members[i], make(chan struct{})
	m.mu.Lock()
	defer m.mu.Unlock()
	m.stalled = stalled
	return sync.OnceFunc(func() {
		m.mu.Lock()
		m.stalled = nil
		m.mu.Unlock()
		close(stalled)
	})
}

// Percentile returns the smallest of sorted figures that p of them (0 to 1) do not
// exceed; 0 of none.
func Percentile(sorted []time.Duration, p float64) time.Duration {
	if len(sorted) == 0 {
		return 0
	}
	return sorted[min(len(sorted)-1, int(p*float64(len(sorted))))]
}
