// Package transport connects the servers of a cluster. Over a single port, they authenticate each other with the cluster key,
// and exchange Raft traffic and RPCs. The package also joins a new server to its cluster, or bootstraps the cluster.
//
// DESIGN.md explains the design and why bootstrapping never creates two clusters.
package transport

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"path/filepath"
	"sync"
	"sync/atomic"
	"time"

	"github.com/hashicorp/raft"
	"golang.org/x/sync/errgroup"
	"google.golang.org/grpc"

	"github.com/meshd/meshd/ca"
	"github.com/meshd/meshd/internal/system"
	"github.com/meshd/meshd/server/meshpb"
	"github.com/meshd/meshd/server/store/raftstore"
	"github.com/meshd/meshd/server/tlsmux"
)

// DefaultPort is the port of retry_join addresses without one.
const DefaultPort = 7401

// drainTimeout is how long a stopping server keeps serving requests from other servers.
const drainTimeout = time.Second

var (
	// ErrNotRunning means that Run hasn't started or has returned.
	ErrNotRunning = errors.New("this server is not connected to the others yet")
	// ErrOtherServer means that a different server, or another instance of the same one, responded at the address.
	ErrOtherServer = errors.New("a different server responded")
	// ErrUnreachable means that there is no connection to a server, so nothing was sent.
	ErrUnreachable = errors.New("the server is unreachable")
)

// Cluster is the part of *raftstore.Engine that this package needs. Its methods are safe for
// concurrent use.
type Cluster interface {
	// Opened returns a channel that is closed once the state has been loaded from disk. Until then, a server with a state looks like one
	// without.
	Opened() <-chan struct{}
	// Serve handles a Peer.Forward request on the leader. After an error that wraps store.ErrNoLeader, nothing was applied.
	Serve(ctx context.Context, request []byte) ([]byte, error)
	// Member reports whether this server is on its own copy of the server list.
	Member() bool
	// Servers returns this server's latest copy of the server list, which is empty if it has no state.
	Servers() []Server
	// Leader returns the leader known to this server, which may be itself, or "" if there is none.
	Leader() (id, address string)
	// Changed returns a channel that is closed at the next change of leader or servers.
	Changed() <-chan struct{}
	// Found bootstraps a cluster. This server must have no state.
	Found(ctx context.Context, members []Member) error
	// Add adds a server as a member, replacing a dead one with the same name or address, or updates a member's address. Only the leader can
	// do this.
	Add(ctx context.Context, id, address string, voter bool) error
	// Removed notifies the store that this server has been removed from the cluster.
	Removed()
}

// Config identifies this server and sets how it discovers the others. All fields except Join, Expect, Resolver and Dialer are required.
type Config struct {
	// Admission mutually authenticates this server and the others.
	Admission *ca.Admission
	// ID is this server's ID in Raft (see raftstore.Identify).
	ID string
	// Listener is the cluster port's listener, without TLS. Run closes it.
	Listener net.Listener
	// Advertise is the host:port at which the other servers reach Listener.
	Advertise string
	// Dir is the private directory that holds the bootstrap promise. It must be the store's directory, so that neither is lost without the
	// other.
	Dir string
	// Expect is the number of servers that bootstrap a cluster together. With 1, the server bootstraps immediately, unless Join names other
	// servers. With 0, it only joins an existing cluster.
	Expect int
	// Join names servers: host, host:port, IP address, or, with a leading underscore, a DNS SRV
	// name. A host name stands for all of its addresses.
	Join []string
	// Resolver resolves the names in Join. Nil means net.DefaultResolver.
	Resolver *net.Resolver
	// Dialer connects to the other servers. Nil means TCP.
	Dialer system.Dialer
}

// Local contains the handlers for requests from other servers. All are required, and they are called concurrently.
type Local struct {
	// Cluster returns the ID of the cluster whose state this server has, for display. It returns "" while the ID is unknown.
	Cluster func() string
	// Status returns the status of this server.
	Status func() Status
	// Ask sends a JSON flow.Query to the hosts connected to this server, and emits their responses as JSON flow.Answers. It returns after
	// the last one, or when ctx is done. Calls to emit are never concurrent.
	Ask func(ctx context.Context, query []byte, emit func(answer []byte) error) error
	// Handlers serve the calls that other servers make with Peer.Call. A call without a handler fails.
	Handlers Handlers
	// Refuse returns an error if a server may not join because it was deliberately removed. Only the leader calls it. A rejected server
	// that still has its state then calls Cluster.Removed.
	Refuse func(name, id string) error
	// MayBeOld reports whether a member must be asked for its feature level before a Raft connection with it is used.
	MayBeOld func(name string) bool
}

// Peer is this server's end of the cluster transport: it serves the cluster port and connects to the other servers.
type Peer struct {
	cfg       Config
	log       *slog.Logger
	streams   *raftStreams
	transport func() raft.Transport
	pool      *pool
	known     *knownPeers
	strangers *strangers
	refusals  refusals
	running   atomic.Pointer[running]
}

// running holds the state that exists only during Run.
type running struct {
	cluster Cluster
	local   Local
}

// New returns the peer for cfg. Nothing is sent before Run.
func New(cfg Config, log *slog.Logger) (*Peer, error) {
	if err := cfg.validate(); err != nil {
		return nil, fmt.Errorf("configure the cluster transport: %w", err)
	}

	if cfg.Dialer == nil {
		cfg.Dialer = &net.Dialer{KeepAlive: -1} // tuneConnection sets it
	}

	p := &Peer{cfg: cfg, log: log, pool: newPool(cfg.Dialer, cfg.Admission), known: newKnownPeers(), strangers: newStrangers()}
	moved := func(id string) string { return p.known.addressOf(id, time.Now()) }
	p.streams = newRaftStreams(cfg.Dialer, cfg.Admission, cfg.Advertise, moved, p.checkMember)
	p.transport = sync.OnceValue(func() raft.Transport { return newTransport(p.streams) })
	return p, nil
}

func (c Config) validate() error {
	var errs []error
	wrong := func(bad bool, text string) {
		if bad {
			errs = append(errs, errors.New(text))
		}
	}
	wrong(c.Admission == nil, "Admission: missing")
	wrong(c.Listener == nil, "Listener: missing")
	wrong(!filepath.IsAbs(c.Dir), "Dir: must be the absolute path of the state directory")
	wrong(c.Expect < 0, "Expect: must not be negative")
	if err := checkID(c.ID); err != nil {
		wrong(true, "ID: "+err.Error())
	} else {
		wrong(c.Admission != nil && c.Admission.ID().Name != raftstore.Name(c.ID), "ID: does not match the Admission's ID")
	}
	if err := checkAddress(c.Advertise); err != nil {
		wrong(true, "Advertise: "+err.Error())
	}
	for _, join := range c.Join {
		if err := CheckJoin(join); err != nil {
			wrong(true, "Join: "+err.Error())
		}
	}
	return errors.Join(errs...)
}

// Transport returns Raft's transport to the other servers. Every call returns the same value. The engine must close it, which closes all of
// its connections.
func (p *Peer) Transport() raft.Transport { return p.transport() }

// Run serves the other servers, joins their cluster and maintains the membership, until ctx is done. It then closes all connections and
// returns nil. It returns an error if the listener fails or a promise can't be persisted. Call it once, alongside the engine.
func (p *Peer) Run(ctx context.Context, cluster Cluster, local Local) error {
	d, err := openPromises(p.cfg.Dir, p.cfg.ID, p.cfg.Expect)
	if err != nil && hasCluster(ctx, cluster) { // the promise is no longer needed
		err = d.forget()
	}
	if err != nil {
		_ = p.cfg.Listener.Close() // the promise error is the one to report
		return err
	}
	if !p.running.CompareAndSwap(nil, &running{cluster: cluster, local: local}) {
		return errors.New("the cluster transport is already running")
	}
	svc := &service{
		questions: questions{local: local}, peer: p, cluster: cluster, promises: d, stopping: ctx.Done(),
		admitting: make(chan struct{}, 1),
	}
	return p.serve(ctx, svc, func(ctx context.Context) error { return p.newJoiner(cluster, svc).run(ctx, p.pool.prune) })
}

// Serve is like Run, but for a server without Raft. It serves only local's Ask and Handlers, and keeps connections to the live servers.
func (p *Peer) Serve(ctx context.Context, local Local, alive func(name string) bool) error {
	_ = p.streams.Close() // Raft isn't running
	return p.serve(ctx, &questions{local: local}, func(ctx context.Context) error {
		for {
			select {
			case <-ctx.Done():
				return nil
			case <-time.After(surveyInterval):
				p.pool.prune(func(m Member) bool { return alive(m.ID) })
			}
		}
	})
}

// serve serves the cluster port, and runs keep concurrently.
func (p *Peer) serve(ctx context.Context, svc meshpb.PeerServer, keep func(context.Context) error) error {
	group, ctx := errgroup.WithContext(ctx)
	defer p.pool.close()
	l := newListener(p.cfg.Listener, p.cfg.Admission, p.cfg.ID, p.streams, p.log)
	server := grpc.NewServer(
		grpc.Creds(tlsmux.Credentials{}),
		grpc.UnaryInterceptor(p.refuseOldCaller),
		grpc.MaxRecvMsgSize(meshpb.MaxMessage),
		grpc.MaxSendMsgSize(meshpb.MaxMessage),
		grpc.MaxConcurrentStreams(maxStreams),
		grpc.StaticStreamWindowSize(window), grpc.StaticConnWindowSize(window),
	)
	meshpb.RegisterPeerServer(server, svc)
	drained := make(chan struct{})
	group.Go(func() error { return l.run(ctx, drained) })
	group.Go(func() error {
		defer close(drained)
		// Drain, so that a server that forwarded a write learns its outcome.
		if err := tlsmux.ServeGRPC(ctx, server, l.grpc, drainTimeout); err != nil {
			return fmt.Errorf("serve the cluster port: %w", err)
		}
		return nil
	})
	group.Go(func() error { return keep(ctx) })
	group.Go(func() error { p.followKeys(ctx, l); return nil })
	return group.Wait()
}

// hasCluster waits for the store to load, and reports whether this server has a cluster's state. If so, a bootstrap promise no longer
// applies.
func hasCluster(ctx context.Context, cluster Cluster) bool {
	select {
	case <-cluster.Opened():
		return len(cluster.Servers()) > 0
	case <-ctx.Done():
		return false
	}
}
