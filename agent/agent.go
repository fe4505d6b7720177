// Package agent implements the agent that runs on every host in the mesh. The agent joins the host to
// the mesh, registers its services, runs their health checks and renews their certificates. It also
// builds the proxy configuration (the plan), opens the proxy's listening sockets and sends both to the
// proxy.
//
// The host keeps working without a server, because the latest policy, keys and certificates and the
// last valid version of every service definition are stored on disk. Stopping the agent does not
// deregister services or close connections, since it may only be restarting for an upgrade.
//
// parts.go lists the components of a running agent.
package agent

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"sync"
	"sync/atomic"
	"time"

	"golang.org/x/sync/errgroup"
	"google.golang.org/grpc"

	"github.com/meshd/meshd/agent/capture"
	"github.com/meshd/meshd/agent/check"
	"github.com/meshd/meshd/agent/consul/consulapi"
	"github.com/meshd/meshd/agent/dns"
	"github.com/meshd/meshd/agent/expose"
	"github.com/meshd/meshd/agent/identity"
	"github.com/meshd/meshd/agent/identity/join"
	"github.com/meshd/meshd/agent/internal/outage"
	"github.com/meshd/meshd/agent/internal/stages"
	"github.com/meshd/meshd/agent/internal/traefik"
	"github.com/meshd/meshd/agent/localapi"
	"github.com/meshd/meshd/agent/oldproxy"
	"github.com/meshd/meshd/agent/ondemand"
	"github.com/meshd/meshd/agent/problems"
	"github.com/meshd/meshd/agent/procnet"
	"github.com/meshd/meshd/agent/proxyhost"
	"github.com/meshd/meshd/agent/reach"
	"github.com/meshd/meshd/agent/registry"
	"github.com/meshd/meshd/agent/source"
	"github.com/meshd/meshd/agent/source/nomad"
	"github.com/meshd/meshd/agent/statedir"
	"github.com/meshd/meshd/agent/telemetry"
	"github.com/meshd/meshd/agent/telemetry/flowstore"
	"github.com/meshd/meshd/agent/view"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/changes"
	"github.com/meshd/meshd/proxy/feed"
	"github.com/meshd/meshd/proxy/synhold"
	"github.com/meshd/meshd/proxy/tracing"
	"github.com/meshd/meshd/server/meshpb"
)

// ErrRunning is wrapped when another agent uses the data directory.
var ErrRunning = errors.New("another agent is already using this data directory")

// Agent is the agent of one host. Create it with New and start it with Run.
type Agent struct {
	cfg   Config
	log   *slog.Logger
	bound chan struct{}

	handover        dns.Handover
	captureHandover capture.Handover
	xds             XDS
	// machineStopping is nil unless DetectShutdown was called.
	machineStopping func(context.Context) bool
	// governThreads is nil unless GovernThreads was called.
	governThreads func(context.Context, ...changes.Source)
}

// New returns an agent that is not running yet. It applies defaults to cfg, and returns an error that
// lists every problem if cfg is invalid.
func New(cfg Config, log *slog.Logger) (*Agent, error) {
	if err := cfg.Validate(); err != nil {
		return nil, fmt.Errorf("invalid agent configuration: %w", err)
	}
	return &Agent{cfg: cfg.WithDefaults(), log: log, bound: make(chan struct{})}, nil
}

// Bound returns a channel that is closed once the agent has opened its sockets and loaded its state. It may not have joined yet.
func (a *Agent) Bound() <-chan struct{} { return a.bound }

// Socket returns the path of the local API.
func (a *Agent) Socket() string { return a.cfg.Socket }

// GovernThreads makes Run call govern with the signals that announce work. Call it before Run, and only if the agent has the process to
// itself. It has no effect on an agent that serves DNS or the Consul API, whose requests must not queue behind background work.
func (a *Agent) GovernThreads(govern func(ctx context.Context, work ...changes.Source)) {
	if a.cfg.DNS == nil && a.cfg.ConsulAPI == nil {
		a.governThreads = govern
	}
}

// Run runs the agent until ctx is done or the node leaves the mesh, and then returns nil. Services stay
// in use after ctx is done, unless the machine is shutting down; see DetectShutdown. Run returns an error if the host can't run an agent or can't join. It handles
// SIGHUP by reloading the service definitions immediately. Call it only once.
func (a *Agent) Run(ctx context.Context) error {
	stopping := ctx
	ctx, stop := context.WithCancelCause(context.WithoutCancel(ctx)) // the parts keep running during the goodbye
	defer stop(nil)
	dir, unlock, err := openDir(stopping, a.cfg.DataDir)
	if err != nil {
		return err
	}
	defer unlock()
	if err := CheckWriters(a.cfg.ServicesDir); err != nil {
		return err
	}
	h, err := newHost(a.cfg, a.log, dir, a.captureHandover, stop) //nolint:contextcheck // consulkv uses a context only as a signal that it has changed servers
	if err != nil {
		return err
	}
	h.handover, h.xds = a.handover, a.xds
	feedListener, err := a.cfg.listen(ctx, a.cfg.Proxy.Socket, h.access.gid)
	if err != nil {
		return fmt.Errorf("open the proxy control socket: %w", err)
	}
	apiListener, err := a.cfg.listen(ctx, a.cfg.Socket, h.access.gid)
	if err != nil {
		_ = feedListener.Close()
		return fmt.Errorf("open the local API: %w", err)
	}
	defer func() { _ = h.feed.Close() }()

	// systemd starts Nomad once the agent is ready, and Nomad fails allocations if the Consul API refuses a connection.
	h.reportBound = sync.OnceFunc(func() { close(a.bound) })
	if a.cfg.ConsulAPI == nil {
		h.reportBound()
	}

	g, ctx := errgroup.WithContext(ctx)
	// This must precede the first save, which would otherwise lose the previous process's results.
	h.checked.update(ctx, h.services.Snapshot().WithExcluded().Services, h.registry.NodeChecks())
	h.transparent.Load(ctx)
	start := func(parts []part) {
		for _, run := range parts {
			g.Go(func() error { return run(ctx) })
		}
	}
	start(h.parts(feedListener, apiListener))
	if a.governThreads != nil {
		g.Go(func() error {
			a.governThreads(ctx, h.view.ContentChanged, h.services.Changed, h.checks.Changed, h.topics.uses.Changed)
			return nil
		})
	}
	g.Go(func() error {
		select {
		case <-ctx.Done():
		case <-stopping.Done():
			h.departure.begin(ctx, a.machineStopping)
			stop(nil)
		}
		return nil
	})
	g.Go(func() error {
		if err := h.identify(ctx); err != nil {
			if ctx.Err() != nil {
				return nil //nolint:nilerr // asked to stop while joining
			}
			return err
		}
		start(h.joinedParts())
		return nil
	})
	err = g.Wait()
	if errors.Is(context.Cause(ctx), identity.ErrLeft) {
		return nil
	}
	h.departure.finish(context.WithoutCancel(ctx))
	return err
}

// host holds the parts of a running agent and connects them. Each part owns its state and
// locks, and no part in another package sees the host.
type host struct {
	cfg      Config
	log      *slog.Logger
	session  string // identifies this process
	started  time.Time
	dir      statedir.Dir
	access   access
	stop     context.CancelCauseFunc
	xds      XDS
	handover dns.Handover
	// reportBound closes the channel of Agent.Bound.
	reportBound func()

	// The services of this host, and their health.
	registry *registry.Registry
	commands localapi.Commands
	egress   *egressRules
	services *source.Set
	checks   *check.Group
	checked  checkUpdater // owned by the registrar once the host has joined
	roles    *roleExchange
	nomad    *nomad.Watcher   // nil without a nomad block
	sidecars *consulapi.Nomad // nil unless Connect jobs are supported
	exposed  *expose.Server

	deployments *nomad.Deployments // nil without a nomad block

	// The connection to the servers.
	identity   *identity.Manager
	clone      *cloneVerdict
	view       *view.View
	topics     *subscriptions
	registrar  atomic.Pointer[registrar] // nil until the host has joined
	syncer     *registry.Syncer
	reregister changes.Signal // something that is part of every registration has changed
	leaving    sync.Mutex     // one leave at a time
	departure  *departure
	prober     *reach.Prober
	outage     *outage.Monitor

	// The proxy and its traffic.
	feed          *feed.Server
	proxy         *proxyhost.Manager
	plannedHealth changes.Signal // a check that the plan depends on has changed
	leases        *proxyhost.Leases
	losses        proxyhost.Losses
	capture       *capture.Manager
	stages        *stages.Tracker
	policies      localPolicies
	transparent   *transparentProxy
	telemetry     *telemetry.Service
	problems      *problems.Reporter
	oldProxies    *oldproxy.Tracker
	discovery     *discovery
	hostChecks    hostChecks

	// Name resolution. Each is nil if it is off.
	dns          *dns.Server
	dnsListeners *dns.Listeners
	consulNames  *consulapi.Directory
	traefik      traefik.Selector
	// consulAPI is nil without a consul_api block.
	consulAPI *consulapi.Server
	// nodeChecks is nil without a consul_api block.
	nodeChecks *consulapi.NodeChecks

	mu      sync.Mutex // guards address; never held during a call to a part
	address string     // advertised address of the mesh port
}

// newHost builds the parts and loads the previous process's state. Function literals defer access to
// parts that are built later; nothing calls them before Run starts the parts.
func newHost(cfg Config, log *slog.Logger, dir statedir.Dir, standby capture.Handover, stop context.CancelCauseFunc) (*host, error) {
	clone := loadCloneVerdict(dir, log)
	h := &host{cfg: cfg, log: log, clone: clone, session: clone.session, started: time.Now(), dir: dir, stop: stop}
	var err error
	if h.access, err = newAccess(cfg); err != nil {
		return nil, err
	}
	leaves, err := dir.Sub("leaves")
	if err != nil {
		return nil, err
	}
	flows, err := flowstore.Open(dir.Path("flows"), log, h.started)
	if err != nil {
		return nil, err
	}
	h.registry = registry.New(registry.Config{Log: log, Folder: cfg.ServicesDir, Dir: dir, HostClaims: cfg.claims(), PollOnly: cfg.Machine != nil})
	h.checks = check.New(checksOn(cfg.Machine, check.Config{Log: log, Earlier: check.LoadStates(dir, log), GuardHop: hopGuard(h)}))
	h.checked.checks = h.checks
	h.view = view.New(view.Config{
		Log: log, Dir: dir,
		Dial:    func(server string) (*grpc.ClientConn, error) { return h.identity.Dial(server) },
		Servers: func() []string { return h.identity.Servers() },
		Hello: func() *meshpb.Hello {
			return &meshpb.Hello{
				Session: h.session, Version: cfg.Version, FeatureLevel: catalog.FeatureLevel, Address: h.meshAddress(),
				Proxy: cfg.Proxy.program(), Datacenter: reportedDatacenter(cfg),
			}
		},
		Services: func() []catalog.Definition { return h.services.Definitions() },
		Cloned:   clone.set,

		Heartbeat:  h.hostChecks.heartbeat,
		ServerTime: h.hostChecks.clock.Observe,
	})
	h.identity = identity.New(identity.Config{
		Log: log, Dir: dir, LeafDir: leaves, DataDir: cfg.DataDir, Rejoin: cfg.Join.Rejoin, View: h.view, Files: h.registry,
		Join: join.Config{
			Log: log, Dir: dir, TokenFile: cfg.Join.TokenFile, AwaitToken: cfg.AwaitToken, Proof: cfg.Join.proof(),
			Node: cfg.NodeName, Servers: cfg.Servers, Dialer: cfg.Machine, Version: cfg.Version, FeatureLevel: catalog.FeatureLevel,
		},
		Registering: func() bool { return !h.syncer.Status().Current },
	})
	h.topics = &subscriptions{view: h.view, uses: ondemand.Load(dir, log), dns: cfg.DNS != nil}
	h.capture = capture.Open(capture.Agent{Log: log, Dir: dir, Inputs: h.captureInputs, Await: h.awaitCaptured, Handover: standby})
	h.transparent = newTransparentProxy(h)
	h.topics.capture, h.topics.transparent = h.capture, h.transparent.Allocations
	h.syncer = registry.NewSyncer(registry.SyncConfig{Log: log, Session: h.session, Client: h.identity.Client})
	h.departure, h.prober = h.newDeparture(), reach.New(h.view, cfg.Machine)
	h.roles = &roleExchange{host: h}
	h.feed = feed.NewServer(feed.ServerConfig{
		Log: log, Store: dir, Proxy: cfg.Proxy.ID, AllowUID: h.access.proxy, Identify: new(procnet.Callers).Identify, Want: h.topics.want,
		Take:  func(b *tracing.Batch) tracing.Receipt { return h.telemetry.TakeSpans(b) },
		Roles: h.roles.respond,
		Hold:  func(network string) (synhold.Lease, bool) { return h.leases.Grant(network) },

		PushBack: proxyhost.NewPushback(log, h.transparent.captureRules).Handle,
		Lost:     h.losses.Add,
		HungUp:   h.losses.HungUp,
	})
	h.leases = proxyhost.NewLeases(log, h.feed, cfg.Proxy.ID, h.transparent.captureRules)
	if err := errors.Join(h.view.Load(), h.loadServices(), h.identity.Leaves().Load()); err != nil {
		return nil, err
	}
	h.identity.Traefik().Load()
	h.topics.services = h.services
	h.stages = loadStages(h)
	h.topics.stages = h.stages
	h.outage = loadOutageMonitor(h)
	h.dns, h.dnsListeners = newDNS(h)
	h.exposed = expose.New(log, h.services)
	h.proxy = proxyhost.New(h.proxyConfig())
	h.discovery = newDiscovery(h)
	h.oldProxies = oldproxy.New(oldproxy.Config{Log: log, Version: cfg.Version, Proxies: h.feed, Report: h.view.ReportOldProxies})
	if h.telemetry, err = telemetry.New(h.telemetryConfig(flows)); err != nil {
		return nil, err
	}
	if cfg.LogMetrics != nil {
		if err := h.telemetry.Register(cfg.LogMetrics); err != nil {
			return nil, fmt.Errorf("register log metrics: %w", err)
		}
	}
	h.deployments = newDeployments(h)
	h.problems = problems.New(h.problemsConfig())
	return h, nil
}
