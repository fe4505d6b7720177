// Package server assembles a control plane server from its components: the store, the replicated state, the certificate
// authority, the HTTP API, and the gRPC service for agents.
package server

import (
	"cmp"
	"context"
	"fmt"
	"log/slog"
	"net"
	"net/http"
	"slices"
	"sync/atomic"
	"time"

	"golang.org/x/sync/errgroup"
	"google.golang.org/grpc"
	"google.golang.org/grpc/keepalive"

	"github.com/meshd/meshd/internal/catalogpb"
	"github.com/meshd/meshd/server/api"
	"github.com/meshd/meshd/server/audit"
	"github.com/meshd/meshd/server/backup"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/cluster"
	"github.com/meshd/meshd/server/federation"
	"github.com/meshd/meshd/server/flowhistory"
	"github.com/meshd/meshd/server/internal/catalogwatch"
	"github.com/meshd/meshd/server/internal/signer"
	"github.com/meshd/meshd/server/jwks"
	"github.com/meshd/meshd/server/jwtsvid"
	"github.com/meshd/meshd/server/keyring"
	"github.com/meshd/meshd/server/meshpb"
	"github.com/meshd/meshd/server/peering"
	"github.com/meshd/meshd/server/pki"
	"github.com/meshd/meshd/server/rpc"
	"github.com/meshd/meshd/server/shape"
	"github.com/meshd/meshd/server/state"
	"github.com/meshd/meshd/server/store/external"
	"github.com/meshd/meshd/server/store/migrate"
	"github.com/meshd/meshd/server/timeline"
	"github.com/meshd/meshd/server/tlsmux"
	"github.com/meshd/meshd/server/vip"
)

// drainTime is how long running requests may take when the server stops.
const drainTime = 5 * time.Second

// failTime is how long a server's components have to stop after its store or audit log fails.
const failTime = 250 * time.Millisecond

// Connection limits. The HTTP limits are documented in docs/reference.
const (
	readHeaderTimeout = 10 * time.Second
	idleTimeout       = 5 * time.Minute
	maxHeaderBytes    = 32 << 10
	maxStreams        = 64 // per agent connection
	readBuffer        = 4 << 10
	keepaliveTime     = 10 * time.Second
	keepaliveTimeout  = 10 * time.Second
	keepaliveMinTime  = time.Second
)

// Server is one control plane server.
type Server struct {
	config  Config
	log     *slog.Logger
	bound   chan struct{}
	started chan struct{}
	address atomic.Pointer[string]
	member  atomic.Pointer[member] // nil before Bound
	live    live
}

// New returns a server for a valid configuration.
func New(config Config, log *slog.Logger) (*Server, error) {
	if err := config.Validate(); err != nil {
		return nil, fmt.Errorf("invalid server configuration: %w", err)
	}
	config = config.withDefaults()
	return &Server{
		config: config, log: log, bound: make(chan struct{}), started: make(chan struct{}),
		live: live{config: config},
	}, nil
}

// Bound returns a channel that is closed when the server has opened its ports and its state
// directory. It may still wait for other servers then; see Started.
func (s *Server) Bound() <-chan struct{} { return s.bound }

// Started returns a channel that is closed when the server starts serving.
func (s *Server) Started() <-chan struct{} { return s.started }

// CatchingUp reports whether the server is still loading its state from a Raft cluster that has a leader. Such a server
// will start without any other server being started.
func (s *Server) CatchingUp() bool {
	m := s.member.Load()
	if m == nil || m.cluster == nil {
		return false
	}

	select {
	case <-m.state.Ready():
		return false
	default:
	}

	current, _ := m.engine.Current()
	leader, _ := m.cluster.Engine.Leader()

	return current == client.StoreRaft && leader != ""
}

// Address returns the host:port at which agents reach the server, or "" before Started.
func (s *Server) Address() string {
	if address := s.address.Load(); address != nil {
		return *address
	}
	return ""
}

// AdminSocket returns the path of the Unix socket that serves the HTTP API to the server's user and root.
func (s *Server) AdminSocket() string { return s.config.AdminSocket }

// Run serves until ctx is done, then drains and returns nil. An error means that the server could not start or that the store failed. The
// process must then exit, because only a restart can determine what is on disk. Run may be called only once.
func (s *Server) Run(ctx context.Context) error {
	return withOwner(s.run(ctx), s.config.DataDir)
}

func (s *Server) run(ctx context.Context) error {
	inner := s.config.Listener
	if inner == nil {
		var err error
		var lc net.ListenConfig
		if inner, err = lc.Listen(ctx, "tcp", net.JoinHostPort(s.config.Bind, fmt.Sprint(s.config.Port))); err != nil {
			return fmt.Errorf("listen for agents and clients: %w", err)
		}
	}
	defer func() { _ = inner.Close() }() // already closed unless startup failed
	if err := privateDir(s.config.DataDir); err != nil {
		return err
	}
	if err := checkTrustDomain(s.config); err != nil {
		return err
	}
	name, err := serverName(s.config.Name, s.config.DataDir)
	if err != nil {
		return err
	}
	made, err := ensureClusterKey(s.config)
	if err != nil {
		return err
	}
	if made {
		s.log.WarnContext(ctx, "generated a cluster key; back it up separately from the state, because the CA cannot be recovered without it",
			slog.String("path", s.config.DataDir+"/cluster.key"))
	}
	s.warnOfReaders(ctx)
	m := &member{Server: s, name: name, begun: time.Now().UTC(), web: &web{server: name, live: &s.live, log: s.log}}
	if m.keys, err = openKeys(s.config, name); err != nil {
		return err
	}
	m.timeline = m.newTimeline()
	if err := m.openStores(ctx, inner.Addr()); err != nil {
		return err
	}
	m.authority = signer.NewAuthority(m.caFactory(), m.state, s.log)
	m.connections = newConnectionSlots(maxConnections)
	m.alerts = newAlerts(m)
	m.alerts.load(ctx)
	m.keeper = m.newKeeper(m.engine)
	m.jwts = jwtsvid.Issuer{State: m.state, Key: m.keys, Log: s.log}
	m.audit = newAuditLog(s.config, name, s.log)
	m.keyFollower = keyring.NewFollower(m.keys, m.state, m.audit, s.log)

	// Stop the store after everything that writes to it.
	backCtx, stopBack := context.WithCancel(context.WithoutCancel(ctx))
	defer stopBack()
	back, backCtx := errgroup.WithContext(backCtx)
	failed := make(chan error, 1)
	for _, run := range m.runs {
		back.Go(func() error { return reportFatal(failed, run(backCtx)) })
	}
	back.Go(func() error { return m.state.Run(backCtx) })
	back.Go(func() error { return reportFatal(failed, m.runAudit(backCtx)) })
	back.Go(func() error { return m.keyFollower.Run(backCtx) })
	frontCtx, stopFront := context.WithCancel(ctx)
	defer stopFront()
	defer context.AfterFunc(backCtx, stopFront)()
	ended := make(chan error, 1)
	go func() {
		frontErr := m.serve(frontCtx, inner)
		stopBack()
		if err := back.Wait(); err != nil {
			frontErr = fmt.Errorf("fatal server error: %w", err)
		}
		ended <- frontErr
	}()
	select {
	case err = <-ended:
	case cause := <-failed:
		awaitShutdown(ended)
		return fmt.Errorf("fatal server error: %w", cause)
	}
	select {
	case cause := <-failed: // the cause, not its consequences
		return fmt.Errorf("fatal server error: %w", cause)
	default:
		return err
	}
}

// reportFatal sends an essential component's error to failed, and returns it.
func reportFatal(failed chan<- error, err error) error {
	if err != nil {
		select {
		case failed <- err:
		default: // another component failed first
		}
	}
	return err
}

// awaitShutdown waits for all components to stop, up to a timeout: a write to a hung disk never returns, and the process must still exit.
func awaitShutdown(ended <-chan error) {
	timer := time.NewTimer(failTime)
	defer timer.Stop()
	select {
	case <-ended: //nolint:errcheck // its error follows from the cause
	case <-timer.C:
	}
}

// member holds the components of a running server.
type member struct {
	*Server
	name      string
	begun     time.Time
	engine    *migrate.Switch
	state     *state.State
	authority *signer.Authority
	alerts    *alerts
	headroom  headroom
	pki       pki.PKI
	keeper    *backup.Keeper
	jwts      jwtsvid.Issuer
	peering   *peering.Manager
	audit     *audit.Log
	web       *web
	agents    atomic.Pointer[rpc.Server] // nil until the server serves
	flows     *flowhistory.Memory        // set before agents
	timeline  *timeline.Timeline
	own       atomic.Pointer[signer.Leaf] // nil until the server serves

	keys        *keyring.Ring
	keyFollower *keyring.Follower

	cluster     *cluster.Cluster      // nil if Raft doesn't run here
	rosters     []*cluster.Roster     // one for each external store
	memberships map[string]membership // both, by the name of their store
	external    map[string]*external.Engine
	peerAddress string
	runs        []func(context.Context) error // run the stores and the server-to-server port

	connections *connectionSlots
}

// serve starts the components that need the state, and runs them until ctx is done.
func (m *member) serve(ctx context.Context, inner net.Listener) error {
	m.member.Store(m)
	close(m.bound)
	if err := m.await(ctx, inner); err != nil || ctx.Err() != nil {
		return err
	}
	if err := m.authority.Open(m.state.Snapshot()); err != nil {
		return err
	}
	m.noteTrustDomain(ctx)
	host, port, err := m.config.advertised(ctx, inner.Addr())
	if err = cmp.Or(err, m.config.VirtualAddresses.Spares(host)); err != nil {
		return err
	}
	address := net.JoinHostPort(host, port)
	own := m.newLeaf(host)
	own.Start(ctx)
	m.own.Store(own)
	m.pki = m.newPKI(own)
	m.peering = m.newPeering()
	agentConfig := rpc.Config{Server: m.name, TrustDomain: m.config.TrustDomain, Advertise: []string{address}, Leads: m.leading, Peers: m.peers}
	agentConfig.Nomad, agentConfig.Retired = m.config.Nomad, m.audit.NodeRetired
	agentConfig.Kubernetes, agentConfig.ECS = m.config.Kubernetes, m.config.ECS
	agentConfig.Alive, agentConfig.Quorum = m.alive, m.contact
	agentConfig.Members = func() []rpc.Member { return m.servers().Known() }
	agentConfig.QuorumGrace = max(m.config.ElectionTimeout.Std()-cluster.DefaultElectionTimeout, 0)
	agentConfig.SignJWT, agentConfig.ClusterKey = m.jwts.Sign, m.keys
	agentConfig.Timeline = m.timeline
	agents := rpc.New(agentConfig, m.state, m.authority, m.log)
	m.flows = m.newFlows(agents)
	m.agents.Store(agents)
	admin, err := m.config.openAdminSocket(m.log)
	if err != nil {
		return err
	}
	var handlers *api.API
	var discovery *catalogwatch.Service
	requests := newRequestMetrics()
	metrics, err := m.metricsHandler(memberCollector{m, agents, func() int { return handlers.Watches() + discovery.Watches() }}, requests)
	if err != nil {
		return err
	}
	handlers = api.New(api.Config{
		State: m.state, Authority: m.authority, Fleet: fleet{rpc: agents, alone: func() bool { return len(m.peers()) == 0 }}, Ask: agents.Ask,
		Snapshots: m.snapshots(), CountCallers: agents.CountCallers, Discover: agents.Discover, OldProxies: agents.OldProxies, Nomad: m.config.Nomad,
		AlertReceivers: len(m.config.Alerts.Webhooks) + len(m.config.Alerts.Alertmanagers),

		Cluster: m, Alerts: m.alerts, Migrate: m.migrate, OIDC: m.alerts.logins.oidc, AnonymousPolicy: m.web.anonymousPolicy,
		PKI:       m.pki,
		Keys:      m.rotator(),
		Metrics:   metrics,
		Peering:   m.peering,
		Observe:   requests.observe,
		TokenUsed: m.headroom.tokens.Note,
		Flows:     m.flows, Timeline: m.timeline, Incidents: m.alerts.incidents,
		Audit: m.audit.Note, Reserve: m.audit.Reserve, AuditLog: m.clusterAudit(),
		Settings:  m.config.settings(),
		Log:       m.log,
		Info:      client.Status{Server: m.name, Version: m.config.Version, TrustDomain: m.config.TrustDomain, Started: m.begun},
		Addresses: func() []string { return m.addresses(address) },
		Age:       m.age, RaftRole: m.raftRole,
	})
	discovery = catalogwatch.New(catalogwatch.Config{
		State: m.state, AuthenticateNode: rpc.NodeAuthenticator(agents), CountCallers: agents.CountCallers,
		TokenUsed: m.headroom.tokens.Note, Audit: m.audit.Note, NewRequestID: api.NewRequestID, Now: time.Now,
		ReadListing: m.peering.ReadListing,
	})
	front := newSplitter(inner, own, m)
	m.web.reload(ctx)
	front.config.GetConfigForClient = m.configFor

	group, ctx := errgroup.WithContext(ctx)
	for _, run := range m.parts(address, front, admin, handlers, discovery) {
		group.Go(func() error { return run(ctx) })
	}

	m.address.Store(&address)
	where, _ := m.engine.Current()
	m.log.InfoContext(ctx, "server is up", slog.String("name", m.name), slog.String("address", address),
		slog.String("trust_domain", m.config.TrustDomain), slog.String("admin_socket", m.config.AdminSocket), slog.String("store", where))
	close(m.started)
	return group.Wait()
}

// await returns once there is a state to serve, or ctx has ended.
func (m *member) await(ctx context.Context, inner net.Listener) error {
	defer rejectConnections(inner)()
	select {
	case <-m.state.Ready():
	case <-ctx.Done():
		return nil
	}
	if roster, ok := m.servers().(*cluster.Roster); ok {
		if err := roster.CheckVersions(ctx); err != nil {
			return err
		}
	}
	if err := m.awaitCluster(ctx); err != nil {
		return err
	}
	select {
	case <-m.keyFollower.Ready():
	case <-ctx.Done():
	}
	return nil
}

// lead runs the leader-only tasks.
func (m *member) lead(ctx context.Context) error {
	err := m.engine.Lead(ctx, func(ctx context.Context) error {
		m.timeline.Record(client.TimelineEvent{Kind: client.TimelineLeader, Summary: "server " + m.name + " became the leader"})
		group, ctx := errgroup.WithContext(ctx)
		group.Go(func() error { return m.pki.Lead(ctx) })
		group.Go(func() error { return m.servers().Lead(ctx) })
		group.Go(func() error { return m.agents.Load().LeadShares(ctx) })
		group.Go(func() error { return m.jwts.Rotate(ctx) })
		group.Go(func() error { return m.rotator().Lead(ctx) })
		group.Go(func() error { return m.peering.Lead(ctx) })
		group.Go(func() error { return federation.Refresh(ctx, m.state, m.log) })
		group.Go(func() error { return m.alerts.lead(ctx) })
		group.Go(func() error { return vip.Lead(ctx, m.state, m.log) })
		group.Go(func() error { return shape.Lead(ctx, m.state, m.log) })
		group.Go(func() error { return m.keeper.Run(ctx) })
		group.Go(func() error { return m.runRollouts(ctx) })
		group.Go(func() error { return m.orderCertificates(ctx) })
		group.Go(func() error { return jwks.Run(ctx, m.state, m.log) })
		return group.Wait()
	})
	if err != nil && ctx.Err() == nil {
		return fmt.Errorf("run leader tasks: %w", err)
	}
	return nil
}

// addresses returns the addresses of all servers that have announced themselves, and of this one.
func (m *member) addresses(own string) []string {
	all := m.state.Snapshot().Addresses()
	if !slices.Contains(all, own) {
		all = append(all, own)
	}
	return all
}

func (m *member) serveGRPC(ctx context.Context, listener net.Listener, agents *rpc.Server, discovery *catalogwatch.Service) error {
	server := grpc.NewServer(
		grpc.Creds(tlsmux.Credentials{}),
		grpc.MaxRecvMsgSize(meshpb.MaxMessage),
		// Sending has no limit, because an update that is too large would keep every later deny from its host.
		grpc.MaxConcurrentStreams(maxStreams),
		grpc.ReadBufferSize(readBuffer), // agents send little data
		grpc.StaticStreamWindowSize(meshpb.Window), grpc.StaticConnWindowSize(meshpb.Window),
		grpc.KeepaliveParams(keepalive.ServerParameters{Time: keepaliveTime, Timeout: keepaliveTimeout}),
		grpc.KeepaliveEnforcementPolicy(keepalive.EnforcementPolicy{MinTime: keepaliveMinTime, PermitWithoutStream: true}),
		grpc.UnaryInterceptor(m.audit.InterceptAgents),
	)
	agents.Attach(server)
	catalogpb.RegisterCatalogServer(server, discovery)
	if err := tlsmux.ServeGRPC(ctx, server, listener, drainTime); err != nil { // agents.Run and discovery.Run end the streams
		return fmt.Errorf("serve gRPC: %w", err)
	}
	return nil
}

func (m *member) serveHTTP(ctx context.Context, listener net.Listener, handler http.Handler, ending func()) error {
	server := &http.Server{
		Handler:           handler,
		ConnContext:       withLoginUser,
		ReadHeaderTimeout: readHeaderTimeout,
		IdleTimeout:       idleTimeout,
		MaxHeaderBytes:    maxHeaderBytes,
		ErrorLog:          slog.NewLogLogger(m.log.Handler(), slog.LevelDebug),
	}
	server.RegisterOnShutdown(ending)
	if err := tlsmux.ServeHTTP(ctx, server, listener, drainTime); err != nil {
		return fmt.Errorf("serve HTTP: %w", err)
	}
	return nil
}
