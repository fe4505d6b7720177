package dataplane

import (
	"cmp"
	"context"
	"errors"
	"log/slog"
	"os"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/meshd/meshd/proxy"
	"github.com/meshd/meshd/proxy/dial"
	"github.com/meshd/meshd/proxy/filterchain"
	"github.com/meshd/meshd/proxy/http2"
	"github.com/meshd/meshd/proxy/internal/appdial"
	"github.com/meshd/meshd/proxy/internal/link"
	"github.com/meshd/meshd/proxy/internal/liveness"
	"github.com/meshd/meshd/proxy/internal/pacing"
	"github.com/meshd/meshd/proxy/internal/roles"
	"github.com/meshd/meshd/proxy/internal/share"
	"github.com/meshd/meshd/proxy/internal/waitq"
	"github.com/meshd/meshd/proxy/l7"
	peerrelay "github.com/meshd/meshd/proxy/meshgateway"
	"github.com/meshd/meshd/proxy/metrics"
	"github.com/meshd/meshd/proxy/sock"
	"github.com/meshd/meshd/proxy/threads"
)

const (
	// sweepInterval is how often live connections are checked for changes that no plan update signals: expired intentions, expired
	// certificates and idle timeouts.
	sweepInterval = time.Second
)

// ErrStopped is returned by Apply after Run has ended.
var ErrStopped = errors.New("the data plane has stopped")

// Plane is the data plane of one process. Its methods are safe for concurrent use.
//
// Plane applies plans, and takes each connection through its parts in order. A part owns its state and its lock, and points only to
// the other parts that it needs; none of them points back to the Plane. Parts are stored by value, so a request follows no extra pointer.
type Plane struct {
	log    *slog.Logger
	limits Limits
	dialer *dial.Dialer // shared, so that each host name is resolved once
	http2  http2.Counters
	tasks  sync.WaitGroup // background goroutines that Run waits for

	plan      activePlan
	conns     connTable
	links     link.Manager
	telemetry telemetry
	pressure  share.Pressure
	shares    *share.Manager
	reclaimer reclaimer
	shutdown  shutdownPhase
	activity  *activity
	liveness  *liveness.Monitor
	roles     *roles.Tracker
	floating  *floatingAddressWatches

	replayBudget sock.MemoryBudget

	// These parts accept and admit traffic.
	listeners   listeners
	intake      intake
	holds       holds
	meshPort    meshPort
	meshGateway *peerrelay.Gateway
	ingress     ingressShared
	guards      guards
	onDemand    onDemand
	rateLimits  *rateLimits

	reservations reservations

	// These parts forward it.
	meshDialer meshDialer
	appDialer  appdial.Dialer
	parents    parentProblems
	swap       appdial.SwapWatch
	pipes      sock.Pipes // for zero-copy transfers
	requests   requestShared
	udp        udpShared

	// mu serializes plan changes with sweeps and shutdown, and guards the fields below. The data path never takes it.
	mu      pacing.Mutex
	graph   planGraph
	series  *metrics.Releaser
	filters *filterchain.Set
	planned proxy.Config // the agent's plan, without the results of role probes
	leaving leavingCount
	outages outageReporter
	stopped bool
	sweeps  atomic.Int64

	lateCalls time.Duration // lateCallWindow, except in tests
	exitPoll  time.Duration // likewise
}

// shutdownPhase is how far Drain and Run have progressed in stopping the plane. A flag is never cleared.
type shutdownPhase struct {
	draining  atomic.Bool // no new connections are accepted
	closeIdle atomic.Bool // connections that wait for a request are closed
	stopping  atomic.Bool // see AnnounceStop
	ended     atomic.Bool // connections that were already accepted are no longer served
}

// Applied is the result of applying a plan.
type Applied struct {
	// Closed is how many live connections and streams it cut.
	Closed int
	// Open is how many connections are open.
	Open int
}

// New returns a Plane with no plan, so it has no listeners and accepts no traffic. Each Plane needs its own Registerer.
func New(cfg Config) *Plane {
	p := &Plane{log: cfg.Log, limits: cfg.Limits.withDefaults(), lateCalls: lateCallWindow, exitPoll: exitPoll, activity: newActivity()}
	p.limits.HTTP2.Budget = &sock.MemoryBudget{Default: http2.DefaultBudget}
	p.dialer = &dial.Dialer{Log: p.log, Timeout: p.limits.ConnectTimeout}
	p.liveness = liveness.NewMonitor(liveness.Connect)
	p.roles = newRoleTracker(cfg, p.dialer)
	p.telemetry = newTelemetry(cfg, &p.plan)
	t := &p.telemetry
	newLimitMetrics(cfg.Registerer, &p.http2)
	p.conns = connTable{telemetry: t}
	p.reclaimer = reclaimer{plan: &p.plan, conns: &p.conns, telemetry: t, pressure: &p.pressure}
	problems := &problemList{publish: cfg.Problems}
	p.shares = share.NewManager(p.log, &p.reclaimer, &p.pressure, problems.newPart())
	if cfg.WatchCPU {
		p.shares.CPU = share.CPUWatch{Log: p.log, Delays: share.SchedulerDelays}
	}
	p.floating = newFloatingAddressWatches(p, cfg.Floating, problems.newPart())
	p.parents.publish = problems.newPart()

	p.intake = intake{
		log: p.log, plan: &p.plan, shares: p.shares, tasks: &p.tasks, holdOff: cfg.PushBack,
		pacer: waitq.Pacer{CPUTime: threads.CPUTime},
	}
	p.listeners = listeners{
		log: p.log, metrics: t.metrics, plan: &p.plan, shares: p.shares, reclaimer: &p.reclaimer, activity: p.activity,
		telemetry: t, intake: &p.intake, kinds: p.listenerKinds(), receive: p.receive, byName: map[string]*listener{},
		successor: cfg.Successor,
	}
	p.holds = holds{log: p.log, lease: cfg.Lease, serve: adoptedHandler{p}.startHeld, networks: map[string]*networkHold{}}
	p.meshPort = newMeshPort(&p.plan, p.limits)
	p.meshGateway = peerrelay.New(p.log, cfg.Registerer, p.dialer)
	p.ingress = newIngressShared(cfg, p.limits, t)
	p.outages = outageReporter{
		log: p.log, dir: cfg.StateDir, certificates: cfg.Certificates, publish: problems.newPart(),
		shutdown: &p.shutdown, tasks: &p.tasks,
	}
	p.guards = guards{identify: cfg.Identify}
	p.onDemand = onDemand{plan: &p.plan, want: cfg.Want, tasks: &p.tasks}
	p.rateLimits = newRateLimits(cfg.Registerer, t.metrics)
	p.filters = filterchain.NewSet(cfg.Filters, p.log, cfg.Registerer)
	p.series = newMetricReleaser(p)

	p.links = link.Manager{
		Log: p.log, Plan: &p.plan, Liveness: p.liveness, Dialed: &p.conns.dialed, Proofs: t.metrics.Proofs,
		AppTimeout: p.limits.ConnectTimeout, HandshakeTimeout: p.limits.HandshakeTimeout,
		IdleBudget: p.shares.IdleLinkBudget,
	}
	p.meshDialer = meshDialer{
		links: &p.links, dialer: p.dialer, http2: &p.http2, plan: &p.plan, telemetry: t, roles: p.roles, intake: &p.intake,
		shutdown: &p.shutdown,
	}
	p.appDialer = appdial.Dialer{
		Log: p.log, TCP: p.dialer, External: &p.conns.external, Liveness: p.liveness,
		Egress: &dial.Dialer{Log: slog.New(slog.DiscardHandler), Timeout: dial.HostTimeout, Unchecked: true},
		Slack:  p.limits.HandshakeTimeout, RelayPools: p.limits.application().pool(&p.http2),
	}
	p.udp = udpShared{
		Datagrams: metrics.NewDatagrams(cfg.Registerer),
		log:       p.log, dialer: p.dialer, plan: &p.plan, telemetry: t, shutdown: &p.shutdown, tasks: &p.tasks,
	}

	p.graph = planGraph{units: map[any]*unit{}, resources: map[any]*resource{}}
	p.plan.snapshot.Store(p.emptySnapshot())
	cfg.Registerer.MustRegister(newEjectedCollector(p.plan.current), newLimitCollector(p.plan.current))
	return p
}

// ReopenAccessLog opens the file of the access log again before the next line. See accesslog.Log.Reopen.
func (p *Plane) ReopenAccessLog() { p.telemetry.access.Reopen() }

// Run serves traffic until ctx is done; Apply may be called before or after it starts. It then closes the remaining connections,
// waits for its goroutines, and returns nil. Call it only once.
func (p *Plane) Run(ctx context.Context) error {
	// Canceling this context cuts HTTP connections, which must not happen before shutdown.ended is set.
	serving, stopServing := context.WithCancel(context.WithoutCancel(ctx))
	p.listeners.start(serving)
	p.holds.enable(serving)
	stopLog := p.telemetry.access.Start()
	defer stopLog() // after the last connection
	defer p.telemetry.startOutbox(ctx)()
	p.tasks.Go(func() { p.meshGateway.Run(ctx) })
	p.tasks.Go(func() { p.roles.Run(ctx, func(ctx context.Context) { applyRoles(ctx, p) }) })
	p.runSweeps(ctx)
	defer p.reservations.hangups.Close()
	p.holds.disable()
	p.mu.Lock()
	p.stopped = true
	p.shutdown.draining.Store(true)
	p.shutdown.ended.Store(true)
	stopServing()
	p.listeners.close()
	p.filters.Commit() // of no plan
	p.mu.Unlock()
	p.conns.closeIdleLinks(func(*inboundLink) bool { return false })
	p.conns.abortAll(ctx)
	p.conns.closeDialed()
	p.floating.tracker.Close()
	p.listeners.accepting.Wait()
	p.listeners.serving.Wait()
	for _, r := range p.requests.mirrors.All() {
		r.Cancel(l7.Draining)
	}
	p.tasks.Wait()
	p.pipes.Trim()
	p.telemetry.flows.close(ctx)
	p.liveness.Wait()
	p.dialer.Wait()
	p.appDialer.Egress.Wait()
	p.appDialer.Networks.Update(nil, nil)
	p.plan.current().retire()
	p.conns.closeDialed()
	return nil
}

// sweep performs time-based checks. It is serialized with Apply: a sweep between a plan change and its review would close
// connections that Apply should count.
func (p *Plane) sweep(ctx context.Context, now time.Time) {
	p.mu.Lock()
	defer p.mu.Unlock()
	s := p.plan.current()
	pass := connSweep{conns: &p.conns, held: &p.mu, tasks: &p.tasks, now: now, plan: s}
	pass.run(ctx, &p.planned)
	p.telemetry.warnOfLimits(ctx, now)
	s.eachApp(func(app *appdial.App) { app.Renew(now) })
	if p.series.Due(now) && !p.shutdown.draining.Load() { // the active process adds them to its own, which must not decrease
		p.series.Release(now, s.plannedServices())
	}
	p.shares.Sweep(now)
	p.outages.review(ctx, p.plan.current(), now)
	p.parents.update(s.egressHosts)
	p.sweeps.Add(1)

	aged := s.ageDepartures(now, p.lateCalls)
	swapChanged := !slices.Equal(s.swappedPorts, p.swap.UsablePorts(&s.config))
	stale := s.stale(now) // compiling everything replaces the pools whose peers' certificates expire soon
	if !stale && !aged && !swapChanged && !s.pendingOverdue(now) {
		return
	}
	c, err := p.compile(s.config, s.keys, compileOptions{all: stale}) //nolint:contextcheck // as in Apply
	if err != nil {
		p.log.LogAttrs(ctx, slog.LevelError, "cannot recompile the proxy configuration", slog.Any("error", err))
		return
	}
	p.replace(ctx, now, c)
}

// StopAccepting closes all listeners permanently, and returns when no more connections can be accepted. It is
// the first step of [Plane.Drain], and may be called again.
func (p *Plane) StopAccepting() {
	p.holds.disable() // first, because held calls need the listeners
	p.shutdown.draining.Store(true)
	p.listeners.close()
	p.listeners.accepting.Wait() // from here on, serving and accepted only decrease
	p.conns.closeIdleLinks((*inboundLink).sending)
	p.conns.drainMultiplexedLinks()
	p.floating.responder.Close()
}

// Drained is the result of a drain.
type Drained struct {
	// Begun is the number of connections open when the drain started. Cut is the number that the proxy closed.
	Begun, Cut int
}

// Drain stops accepting, waits until every accepted connection has closed or ctx is done, and then closes the rest. HTTP connections
// close after the current response. An idle one may serve one more request, and is closed if none arrives before idleGrace is done.
// Long-lived connections are closed gradually before the deadline; see CloseBy. Plans are still enforced during the drain. Afterward,
// cancel Run's context. Connections in a socket's accept queue stay there as long as any process holds the socket.
func (p *Plane) Drain(ctx, idleGrace context.Context) Drained {
	p.StopAccepting()
	for _, c := range p.conns.live.All() {
		c.retire()
	}
	out := Drained{Begun: p.Left()}
	if deadline, ok := ctx.Deadline(); ok {
		p.CloseBy(ctx, deadline)
	}
	gone := make(chan struct{})
	go func() {
		defer close(gone)
		p.meshGateway.Drain()
		p.listeners.serving.Wait()
	}()

	exits := exitWatcher{conns: &p.conns, interval: p.exitPoll}
	poll := time.NewTicker(exits.interval)
	defer poll.Stop()

	graceOver := idleGrace.Done()
	for waiting := true; waiting; {
		select {
		case <-gone:
			waiting = false
		case now := <-poll.C:
			if p.shutdown.stopping.Load() {
				exits.poll(ctx, now)
			}
		case <-graceOver:
			graceOver = nil
			p.shutdown.closeIdle.Store(true)
			for _, c := range p.conns.live.All() {
				c.drain()
			}
		case <-ctx.Done():
			waiting = false
			p.shutdown.ended.Store(true)
			out.Cut = p.conns.abortAll(ctx)
		}
	}

	if p.shutdown.stopping.Load() {
		exits.awaitDelivery(ctx, p.plan.current().config.Listeners)
	}

	out.Cut += p.conns.shutdownCuts.load()
	p.telemetry.metrics.Drained.Add(float64(max(out.Begun-out.Cut, 0)))
	if out.Cut > 0 {
		p.log.LogAttrs(ctx, slog.LevelWarn, "drain ended; closed the remaining connections", slog.Int("cut", out.Cut))
	}
	return out
}

// Left returns the number of connections that a drain waits for: the accepted ones, and a mesh gateway's busy reverse links.
func (p *Plane) Left() int { return int(p.listeners.accepted.Load()) + p.meshGateway.DialedSessions() }

// Listeners returns duplicates of the sockets of the plan, by listener name. The caller owns them.
func (p *Plane) Listeners() (map[string]*os.File, error) {
	p.mu.Lock() // the sockets must all belong to one plan
	defer p.mu.Unlock()
	out := map[string]*os.File{}
	if err := cmp.Or(p.listeners.export(out), p.appDialer.Networks.Export(out)); err != nil {
		for _, f := range out {
			_ = f.Close()
		}
		return nil, err
	}
	return out, nil
}
