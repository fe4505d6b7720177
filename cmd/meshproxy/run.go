package meshproxy

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"net/netip"
	"os"
	"runtime"
	"runtime/debug"
	"sync"
	"sync/atomic"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/collectors"
	"golang.org/x/sync/errgroup"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/cmd/internal/logs"
	"github.com/meshd/meshd/cmd/internal/notify"
	"github.com/meshd/meshd/internal/fingerprint"
	"github.com/meshd/meshd/proxy"
	"github.com/meshd/meshd/proxy/certstore"
	"github.com/meshd/meshd/proxy/dataplane"
	"github.com/meshd/meshd/proxy/feed"
	"github.com/meshd/meshd/proxy/filter"
	"github.com/meshd/meshd/proxy/threads"
)

// process is the state of a running mesh-proxy.
type process struct {
	cfg         config
	version     string
	log         *slog.Logger
	respawner   *respawner
	plane       *dataplane.Plane
	client      *feed.Client
	cache       *feed.DiskCache
	counters    *counters
	scrapes     *scrapes
	threads     threads.Governor
	supervisor  *supervisor
	predecessor *predecessor // the process being replaced, or nil if this is the first

	// applied is closed once a plan has been applied, and stop is closed when the process must stop.
	applied, stop         chan struct{}
	appliedOnce, stopOnce sync.Once
	replacing             sync.Mutex
	replacements          sync.WaitGroup // goroutines started by replaceLater
	// replaced receives the successor once it is serving. Its capacity is 1.
	replaced chan successor
	// drained is set once a replaced process has no connections left.
	drained atomic.Bool

	reporting sync.Mutex
	draining  bool // as last reported; reporting guards it
}

// run serves until the process is told to stop or a successor takes over, then drains and returns the exit code. stop is closed
// when the Windows service manager requests a stop.
func run(stop <-chan struct{}, cfg config, output *logs.Output, version string, filters []filter.Type) (code int, err error) {
	output.Start()

	p := &process{
		cfg: cfg, version: version, log: output.Logger(cfg.level),
		applied: make(chan struct{}), stop: make(chan struct{}), replaced: make(chan successor, 1),
	}
	registry := prometheus.NewRegistry()
	registry.MustRegister(collectors.NewGoCollector(), collectors.NewProcessCollector(collectors.ProcessCollectorOpts{}))
	registry.MustRegister(output.DroppedCounter("mesh_log_dropped_total"))
	p.counters = &counters{own: registry}
	p.supervisor = &supervisor{cfg: cfg, version: version, log: p.log, counters: p.counters, report: p.report}
	p.scrapes = &scrapes{address: cfg.metrics, from: p.counters, log: p.log, threads: &p.threads}
	if p.respawner, err = newRespawner(cfg.successor, os.Args, os.Getenv); err != nil {
		return 0, err
	}
	certificates := new(certstore.Store)
	cache := feed.NewDiskCache(cfg.state)
	p.cache = cache
	p.plane = dataplane.New(dataplane.Config{
		Deliver: feed.Deliver(cfg.feed),
		Log:     p.log, Registerer: registry, StateDir: cfg.state, Certificates: certificates,
		Want: feed.Want(cfg.feed), Lease: feed.RequestLease(cfg.feed), Filters: filters,
		Roles:    feed.RoleConfig(nil, cfg.feed, cache),
		Floating: feed.FloatingStore(cache),
		Limits:   dataplane.Limits{Connections: dataplane.DefaultConnections(cfg.memory.bytes())},
		WatchCPU: true, Successor: cfg.successor,
		Problems: func(problems []catalog.Problem) { p.client.ReportProblems(problems) },
		Lost:     func(loss proxy.Loss) { p.client.ReportLoss(loss) },
		PushBack: func(listener string, dialed netip.AddrPort) { p.client.PushBack(listener, dialed) },
		Identify: func(caller proxy.Process, patient bool) (proxy.Process, error) {
			return feed.Identify(context.Background(), cfg.feed, caller, patient)
		},
	})
	p.threads.Active = p.plane.Active
	if err := cache.CheckMode(); err != nil {
		return 0, err
	}
	if err := discardCopiedCache(cfg, cache, fingerprint.Local(cfg.state), p.log); err != nil {
		return 0, err
	}
	client := feed.ClientConfig{
		Socket: cfg.feed, Proxy: cfg.id, Version: version, Log: p.log,
		Cache: cache, Watcher: p.plane, Restart: p.replaceLater, Leaving: p.plane.Leaving, RateLimits: p.plane.RateLimits(),
		Certificates: certificates, Following: p.plane.SetFollowing,
	}
	if cfg.successor {
		if p.predecessor, err = connectPredecessor(); err != nil {
			return 0, err
		}
		client.Sockets, client.State = p.predecessor.sockets, feed.Starting
	}
	p.client = feed.NewClient(client)
	p.respawner.whenOrphaned(func() {
		if !p.respawner.handedOver.Load() { // an old process can be adopted instead
			p.end()
		}
	})
	if stop != nil {
		go func() {
			<-stop
			p.end()
		}()
	}
	forget := p.followSignals()
	if err := p.serve(); err != nil && !errors.Is(err, context.Canceled) {
		return 0, fmt.Errorf("stopped: %w", err)
	}

	// A first process may wait for months, so nothing may keep its plan or keys in memory.
	forget()
	respawner := p.respawner
	runtime.GC() // the second collection empties the pools
	debug.FreeOSMemory()
	return respawner.wait(), nil
}

// report sends the process's state to the agent. A draining process never becomes active again.
func (p *process) report(state feed.SetTo) {
	p.reporting.Lock()
	defer p.reporting.Unlock()

	if p.draining && state.To != feed.Draining {
		return
	}

	p.draining = state.To == feed.Draining
	p.client.Report(state)
}

// end tells the process to drain and exit. It is idempotent.
func (p *process) end() { p.stopOnce.Do(func() { close(p.stop) }) }

// notify sends a state change to the service manager.
func (p *process) notify(state string) {
	if err := notify.Send(state); err != nil {
		p.log.Warn("cannot notify the service manager", slog.Any("error", err))
	}
}

// serve runs everything until the process has drained.
func (p *process) serve() error {
	// The context stays alive after the stop signal, until the drain finishes.
	g, ctx := errgroup.WithContext(context.Background())
	ctx, finish := context.WithCancel(ctx)
	defer finish()
	feeding, leaveAgent := context.WithCancel(ctx)
	defer leaveAgent()
	g.Go(func() error { return p.client.Run(feeding, (*handler)(p)) })
	g.Go(func() error {
		defer finish()
		if p.predecessor != nil {
			if err := p.predecessor.takeOver(ctx, p); err != nil {
				return err
			}
		}
		return p.live(ctx, g, leaveAgent)
	})
	return g.Wait()
}

// live serves, and then drains.
func (p *process) live(ctx context.Context, g *errgroup.Group, leaveAgent func()) error {
	carrying, drop := context.WithCancel(ctx)
	carried := make(chan struct{})
	g.Go(func() error {
		defer close(carried)
		return p.plane.Run(carrying)
	})
	defer drop()
	// This context is for work that only the serving process does.
	serving, retire := context.WithCancel(ctx)
	defer retire()
	var metrics net.Listener
	restarts := listenRestart(ctx, p.cfg.state, p.log)
	if p.predecessor == nil {
		p.notify(notify.Ready)
	} else {
		metrics = p.scrapes.inherit(ctx, p.predecessor.metrics) // do this first: once active, this process may be asked to hand the socket over
		p.report(feed.SetTo{To: feed.Active})
		p.respawner.serves()
		if err := p.predecessor.serving(p.counters); err != nil {
			p.log.WarnContext(ctx, "previous process is gone; its counters were lost", slog.Any("error", err))
		}
	}
	p.supervisor.adopt(ctx)
	scraped := make(chan struct{})
	g.Go(func() error {
		defer close(scraped)
		return p.scrapes.serve(serving, metrics)
	})
	g.Go(func() error { return serveRestart(serving, restarts, p.replace) })
	// The proxy is healthy as long as this goroutine runs, because it keeps serving without an agent.
	g.Go(func() error { return notify.Watch(serving, func(context.Context) error { return nil }) })
	g.Go(func() error {
		p.threads.Run(ctx)
		return nil
	})
	g.Go(func() error {
		freeMemory(ctx)
		return nil
	})
	g.Go(func() error {
		p.watchMemory(ctx)
		return nil
	})
	var next successor
	select {
	case <-ctx.Done(): // something failed
		return nil
	case next = <-p.replaced:
	case <-p.stop:
		select {
		case next = <-p.replaced: // both happened at the same time
		default:
		}
	}
	if next.conn == nil {
		p.notify(notify.Stopping)
		p.drainAndStop(ctx)
		drop()
		<-carried // the sessions that were cut must report their losses before the process leaves the agent
		return nil
	}
	retire()
	<-scraped
	p.drain(ctx, next, func() {
		p.replacements.Wait()
		drop()
		<-carried
		leaveAgent()
	})
	return nil
}

// stopGrace is how long idle connections stay open when the process stops, so that a request in transit still gets a response.
// It is short because no process accepts connections during that time.
const stopGrace = 200 * time.Millisecond

// drainAndStop drains after the process is told to stop. Old processes stop by the same deadline.
func (p *process) drainAndStop(ctx context.Context) {
	p.client.Flush(ctx)

	until, cancel := context.WithTimeout(ctx, p.cfg.drain)
	defer cancel()
	patient, cancel := context.WithTimeout(ctx, min(stopGrace, p.cfg.drain))
	defer cancel()
	deadline, _ := until.Deadline()
	p.log.LogAttrs(ctx, slog.LevelInfo, "draining", slog.Duration("timeout", p.cfg.drain), slog.Int("open", p.plane.Left()))
	p.report(feed.SetTo{To: feed.Draining, Until: deadline, Open: p.plane.Left(), Outlook: feed.Outlook{DeadlineCause: feed.DeadlineStop}})
	p.supervisor.closeAll(stopOrder(p.cfg.drain))
	dataplane.AnnounceStop(p.plane)
	d := p.plane.Drain(until, patient)
	p.supervisor.wait(until)
	p.log.LogAttrs(ctx, slog.LevelInfo, "drained", slog.Int("open", d.Begun), slog.Int("cut", d.Cut))
}

// handler applies plans from the feed to the data plane.
type handler process

// Apply implements feed.Handler.
func (h *handler) Apply(ctx context.Context, u feed.Update) (feed.Result, error) {
	updater := dataplane.Updater{Plane: h.plane, BeforeSlowWork: h.threads.Widen}

	applied, err := updater.Apply(ctx, u.Config, u.Change, u.Keys, u.Sockets)
	if err != nil {
		return feed.Result{}, err
	}
	h.appliedOnce.Do(func() { close(h.applied) })
	return feed.Result{Closed: uint64(applied.Closed), Open: applied.Open}, nil //nolint:gosec // a count
}
