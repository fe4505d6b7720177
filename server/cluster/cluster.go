// Package cluster manages the membership of the Raft cluster that replicates the state. It promotes, demotes and removes
// servers automatically, and implements the operator's membership commands.
//
// If the state is in an external store, a Roster is used instead of a Cluster.
package cluster

import (
	"context"
	"encoding/hex"
	"encoding/json"
	"errors"
	"fmt"
	"log/slog"
	"maps"
	"net"
	"slices"
	"sync/atomic"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"golang.org/x/sync/errgroup"

	"github.com/meshd/meshd/ca"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/system"
	"github.com/meshd/meshd/server/cluster/transport"
	"github.com/meshd/meshd/server/meshpb"
	"github.com/meshd/meshd/server/rpc"
	"github.com/meshd/meshd/server/state"
	"github.com/meshd/meshd/server/store"
	"github.com/meshd/meshd/server/store/raftstore"
)

// The default and the range of Config.ElectionTimeout.
const (
	DefaultElectionTimeout = raftstore.DefaultTimeout
	MinElectionTimeout     = 500 * time.Millisecond
	MaxElectionTimeout     = aliveWithin
)

const (
	// aliveWithin is how recently a server must have responded to the leader to count as alive.
	aliveWithin = 5 * time.Second
	// ageInterval is the precision of the state's age while log entries are waiting to be applied.
	ageInterval = 100 * time.Millisecond
)

// Config describes this server. All fields except Network, SegmentBytes, CommitInterval and ElectionTimeout are required.
type Config struct {
	// Dir is the state directory of the store, Name the name of this server.
	Dir, Name string
	// SegmentBytes and CommitInterval are as in raftstore.Config.
	SegmentBytes   int
	CommitInterval time.Duration
	// ElectionTimeout sets all of the Raft timeouts in raftstore.Config.
	ElectionTimeout time.Duration
	// Version is the binary's version, and Started is when the process started.
	Version string
	Started time.Time
	// Network connects this server to others. Without it, no other server can join.
	Network *Network
	// RemoveDeadAfter returns how long the leader waits before removing an unresponsive server.
	RemoveDeadAfter func() time.Duration

	// Agents returns the number of agents connected to this server, and Broken returns this server's problems.
	Agents func() int
	Broken func() Problems
	// Ask and Handlers serve the requests that other servers send with rpc.Peer's Ask and Call.
	Ask      func(ctx context.Context, query []byte, emit func(answer []byte) error) error
	Handlers transport.Handlers
}

// Network configures how this server connects to the others. See transport.Config.
type Network struct {
	Admission *ca.Admission
	Listener  net.Listener
	Dialer    system.Dialer
	Advertise string
	Expect    int
	Join      []string
}

// Cluster is this server's handle on the Raft cluster that it belongs to. Its methods are safe for concurrent use.
type Cluster struct {
	// Engine is the replicated store, and State is the state that it holds. The caller runs both alongside Run.
	Engine *raftstore.Engine
	State  *state.State
	// ID is this server's ID in the cluster.
	ID string

	config    Config
	peer      *transport.Peer // nil without a Network
	log       *slog.Logger
	syncs     prometheus.Histogram
	different atomic.Int64 // servers whose state differs from this one's, while it leads
	caughtUp  atomic.Int64 // when all entries were applied, in unix nanoseconds
}

// New returns a member of the cluster whose state is in config.Dir. It starts nothing. It calls
// newState once, with its engine.
func New(config Config, newState func(store.Engine) *state.State, log *slog.Logger) (*Cluster, error) {
	id, err := raftstore.Identify(config.Dir, config.Name)
	if err != nil {
		return nil, fmt.Errorf("open the store: %w", err)
	}
	c := &Cluster{ID: id, config: config, log: log, syncs: newSyncHistogram()}
	engine := raftstore.Config{
		Dir: config.Dir, ID: id, SegmentBytes: config.SegmentBytes, HeartbeatTimeout: config.ElectionTimeout, CommitInterval: config.CommitInterval,
		ObserveSync: func(took time.Duration) { c.syncs.Observe(took.Seconds()) },
	}
	if c.peer, err = config.Connect(id, log); err != nil {
		return nil, err
	}
	if c.peer != nil {
		engine.Transport, engine.Forward = c.peer.Transport(), c.peer.Forward
	}
	if c.Engine, err = raftstore.New(engine, log); err != nil {
		return nil, fmt.Errorf("open the store: %w", err)
	}
	c.State = newState(c.Engine)
	return c, nil
}

// Connect returns this server's transport to the other servers, or nil without a Network.
func (c Config) Connect(id string, log *slog.Logger) (*transport.Peer, error) {
	n := c.Network
	if n == nil {
		return nil, nil
	}
	p, err := transport.New(transport.Config{
		Admission: n.Admission, ID: id, Listener: n.Listener, Dialer: n.Dialer,
		Advertise: n.Advertise, Dir: c.Dir, Expect: n.Expect, Join: n.Join,
	}, log)
	if err != nil {
		return nil, fmt.Errorf("connect to other servers: %w", err)
	}
	return p, nil
}

// Peer returns the transport to the other servers, which Run serves; nil without a Network.
func (c *Cluster) Peer() *transport.Peer { return c.peer }

// Leading reports whether this server is the leader.
func (c *Cluster) Leading() bool { return c.Engine.Leading() }

// Contact returns how long this server has been without a leader that has a quorum.
func (c *Cluster) Contact() time.Duration { return c.Engine.Contact() }

// Run serves the other servers until ctx is done. The Engine must keep running until then.
func (c *Cluster) Run(ctx context.Context) error {
	group, ctx := errgroup.WithContext(ctx)
	group.Go(func() error {
		return every(ctx, ageInterval, func() error {
			if stats := c.Engine.Stats(); stats.Applied >= stats.Committed {
				c.caughtUp.Store(time.Now().UnixNano())
			}
			return nil
		})
	})
	if c.peer != nil {
		handlers := transport.Handlers{meshpb.Peer_ChangeMember_FullMethodName: c.serveChange}
		maps.Copy(handlers, c.config.Handlers)

		group.Go(func() error {
			return c.peer.Run(ctx, c.Engine, transport.Local{
				Cluster: func() string { return c.State.Snapshot().ClusterID() },
				Status:  c.status, Ask: c.config.Ask, Handlers: handlers, Refuse: c.refuse, MayBeOld: c.mayBeOld,
			})
		})
	}
	return group.Wait()
}

// every calls do periodically until do fails or ctx is done. In the latter case it returns nil.
func every(ctx context.Context, interval time.Duration, do func() error) error {
	tick := time.NewTicker(interval)
	defer tick.Stop()
	for {
		select {
		case <-ctx.Done():
			return nil
		case <-tick.C:
		}
		if err := do(); err != nil {
			return err
		}
	}
}

// named returns the member with the given name or ID.
func (c *Cluster) named(name string) (raftstore.Server, bool) {
	servers := c.Engine.Servers()
	i := slices.IndexFunc(servers, func(s raftstore.Server) bool { return raftstore.Name(s.ID) == name || s.ID == name })
	if i < 0 {
		return raftstore.Server{}, false
	}
	return servers[i], true
}

// alive reports whether a server is responding to the leader's heartbeats.
func alive(s raftstore.Server) bool { return s.Self || s.Contact >= 0 && s.Contact <= aliveWithin }

// Alive reports whether the named server is responding. The result is meaningful only on the leader.
func (c *Cluster) Alive(name string) bool {
	s, ok := c.named(name)
	return ok && alive(s)
}

// Address returns the host:port that other servers connect to, or "" without a Network.
func (c Config) Address() string {
	if c.Network == nil {
		return ""
	}
	return c.Network.Advertise
}

// Age returns an upper bound on the staleness of this server's state.
func (c *Cluster) Age() time.Duration {
	age := c.Engine.Contact()
	if stats := c.Engine.Stats(); stats.Applied < stats.Committed {
		return max(age, time.Since(time.Unix(0, c.caughtUp.Load())))
	}
	return age
}

// Peers returns the other servers.
func (c *Cluster) Peers() []rpc.Peer {
	var out []rpc.Peer
	for _, other := range c.Engine.Servers() {
		if !other.Self {
			out = append(out, reach(c.peer, other))
		}
	}
	return out
}

// Known returns all servers, including this one.
func (c *Cluster) Known() []rpc.Member {
	var members []rpc.Member
	for _, server := range c.Engine.Servers() {
		members = append(members, knownMember(c.peer, server))
	}

	return members
}

func knownMember(by *transport.Peer, server transport.Server) rpc.Member {
	member := rpc.Member{Peer: rpc.Peer{Name: raftstore.Name(server.ID)}, NonVoter: !server.Voter}
	if by != nil && server.Address != "" {
		member.Peer = reach(by, server)
	}

	return member
}

func reach(by *transport.Peer, other transport.Server) rpc.Peer {
	return rpc.Peer{
		Name: raftstore.Name(other.ID),
		Call: func(ctx context.Context, method string, request []byte) ([]byte, error) {
			return by.Call(ctx, other, method, request)
		},
		Ask: func(ctx context.Context, query []byte, emit func([]byte) error) error {
			return by.Ask(ctx, other, query, emit)
		},
	}
}

// status returns the status that this server reports to the others.
func (c *Cluster) status() transport.Status {
	out, stats := c.config.status(c.State.Snapshot().Position(), c.Contact()), c.Engine.Stats()
	out.Applied = stats.Applied

	problems := Problems{out.Broken, out.BrokenKinds}
	if stats.DiskFull {
		problems.Add("disk-full", "changes are rejected because its disk is full: %s has %d MiB left → free up disk space", c.config.Dir, stats.RoomBytes>>20)
	}
	if stats.DiskHung {
		problems.Add("disk-hung", "its disk is not responding: %s → check the disk", c.config.Dir)
	}
	out.Broken, out.BrokenKinds = problems.Texts, problems.Kinds

	if c.peer != nil {
		out.Strangers = c.peer.Strangers()
	}
	if at, sum, ok := c.Engine.Hash(); ok {
		out.HashAt, out.Hash = at, hex.EncodeToString(sum[:])
	}
	return out
}

// serveChange applies a membership change that another server forwarded to the leader.
func (c *Cluster) serveChange(ctx context.Context, request []byte) ([]byte, error) {
	var change memberChange
	if err := json.Unmarshal(request, &change); err != nil {
		return nil, fmt.Errorf("decode the membership change: %w", err)
	}

	var result changeResult
	_ = errors.As(c.explain(c.apply(ctx, change)), &result.Error) // always succeeds for a non-nil error
	return json.Marshal(result)
}

// refuse returns an error if a server may not join because an operator removed it.
func (c *Cluster) refuse(name, id string) error {
	record, ok := state.Servers.Get(c.State.Snapshot(), name)
	if !ok || !slices.Contains(record.Value.Removed, id) {
		return nil
	}
	return fmt.Errorf("an operator removed %s from the cluster: to rejoin it as a new server, stop it, move the store directory out of its data_dir, and start it again", name)
}

// mayBeOld reports whether a server has yet to announce a supported feature level.
func (c *Cluster) mayBeOld(name string) bool {
	record, _ := state.Servers.Get(c.State.Snapshot(), name)
	return record.Value.FeatureLevel < catalog.MinFeatureLevel
}
