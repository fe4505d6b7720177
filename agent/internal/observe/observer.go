// Package observe records the listeners on a host and the TCP connections that bypass the mesh, and warns about them.
//
// An nftables table logs the headers of each SYN, FIN and reset, and sock_diag lists the open sockets. See DESIGN.md.
package observe

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"log/slog"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/meshd/meshd/agent/capture"
	"github.com/meshd/meshd/agent/statedir"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/changes"
)

const (
	// checkInterval is how often an idle host checks its table and its listeners.
	checkInterval = 30 * time.Second
	// scanInterval is how often open connections are listed while a warning names callers, and idleScanInterval is how often
	// otherwise. A scan walks the kernel's whole connection table, even if that is empty.
	scanInterval     = time.Minute
	idleScanInterval = 10 * time.Minute
	// countInterval is how often logged connections are counted, while there are any.
	countInterval = 250 * time.Millisecond
	// retryInterval is the wait after a failure to load the table.
	retryInterval = 25 * time.Second
	// saveInterval bounds the history that a crash loses.
	saveInterval = 5 * time.Minute

	historyFile = "observations.json"
)

// Config configures an Observer.
type Config struct {
	Log *slog.Logger
	Dir statedir.Dir
	// Discover observes all ports. Otherwise, only protected ports are observed.
	Discover bool
	// Disabled is set if the host has no Linux kernel to query.
	Disabled bool
	Table    *capture.AuxiliaryTable
	// Inputs returns the agent's current state, and Triggers signal changes to it.
	Inputs   func() Inputs
	Triggers []changes.Source
}

// Observer observes one host. It is safe for concurrent use.
type Observer struct {
	cfg       Config
	logged    changes.Signal // the kernel has logged a packet
	newCaller changes.Signal
	changed   changes.Signal // the problems have changed
	problems  atomic.Pointer[[]catalog.Problem]

	mu      sync.Mutex
	running bool
	probe   *probe // nil while nothing is observed
	rules   string // as loaded
	err     error  // why there is no probe
	retryAt time.Time

	since      time.Time // the start of uninterrupted observation
	overflowed time.Time
	scanned    time.Time
	saved      time.Time

	host     *host
	recorder *recorder
	warnings warnings
}

// New returns an Observer that observes nothing until Run is called.
func New(cfg Config) *Observer {
	return &Observer{cfg: cfg, recorder: newRecorder()}
}

// Run observes until ctx is done, and then removes its rules. Failures appear in reports and problems.
func (o *Observer) Run(ctx context.Context) error {
	if o.cfg.Disabled {
		return nil
	}

	o.start(ctx)
	defer o.stop(ctx)

	check := func(ctx context.Context) bool {
		o.Reconcile(ctx)
		return false
	}
	triggers := append([]changes.Source{o.newCaller.Next}, o.cfg.Triggers...)

	var group errgroup.Group
	group.Go(func() error { return changes.PollWhile(time.Second, checkInterval, check, triggers...)(ctx) })
	group.Go(func() error { return changes.PollWhile(countInterval, 0, o.pollLog, o.logged.Next)(ctx) })

	return group.Wait()
}

func (o *Observer) start(ctx context.Context) {
	o.mu.Lock()
	defer o.mu.Unlock()

	o.running = true
	o.unload(ctx) // an earlier process may have left an ordinary table

	o.recorder.history.addresses = hostAddresses()

	data, err := o.cfg.Dir.Read(historyFile)
	switch {
	case errors.Is(err, fs.ErrNotExist):
		return
	case !o.cfg.Discover:
		err = o.cfg.Dir.Remove(historyFile)
	case err == nil:
		err = o.recorder.history.decode(data)
	}

	if err != nil {
		o.cfg.Log.WarnContext(ctx, "ignoring the saved history of direct connections", slog.Any("error", err))
	}
}

func (o *Observer) stop(ctx context.Context) {
	o.mu.Lock()
	defer o.mu.Unlock()

	o.running = false
	o.countLogged()
	o.unload(ctx)
	o.save(ctx)
}

func (o *Observer) save(ctx context.Context) {
	if !o.cfg.Discover || !o.recorder.history.changed {
		return
	}

	data, err := o.recorder.history.encode()
	if err == nil {
		err = o.cfg.Dir.Write(historyFile, data)
	}
	if err != nil {
		o.cfg.Log.WarnContext(ctx, "cannot save the history of direct connections", slog.Any("error", err))
	}

	o.saved, o.recorder.history.changed = time.Now(), err != nil
}

// Reconcile brings the kernel's rules and the warnings up to date.
func (o *Observer) Reconcile(ctx context.Context) {
	o.mu.Lock()
	defer o.mu.Unlock()

	if o.running {
		o.reconcile(context.WithoutCancel(ctx), false)
	}
}

// reconcile implements Reconcile. If rescan is set, it lists the open connections even if that isn't due.
func (o *Observer) reconcile(ctx context.Context, rescan bool) {
	o.host = newHost(o.cfg.Inputs(), o.cfg.Discover)
	o.syncRules(ctx)

	if o.cfg.Discover || len(o.host.ports) > 0 {
		o.scanListeners()
	}

	o.countLogged()

	now := time.Now()
	o.recorder.markScans(now)

	portsChanged := o.warnings.track(o.host, now)

	interval := idleScanInterval
	if o.warnings.hasCallers() {
		interval = scanInterval
	}

	if o.probe != nil && (rescan || portsChanged || now.Sub(o.scanned) >= interval) {
		o.recorder.history.expire(now)
		o.countOpen(now)
	}

	if now.Sub(o.saved) >= saveInterval {
		o.save(ctx)
	}

	o.recorder.firstHops.expire(o.host, now)

	problems := o.recorder.firstHops.problems(o.host)
	problems = append(problems, o.warnings.problems(o.host, o.recorder.history, now)...)
	if o.cfg.Discover && o.err != nil {
		problems = append(problems, warning("not-observing", "direct connections are not observed: "+o.err.Error()))
	}

	if !slices.Equal(problems, o.Problems()) {
		o.problems.Store(&problems)
		o.changed.Announce()
	}
}

// ProblemsChanged returns a channel that is closed when Problems changes.
func (o *Observer) ProblemsChanged() <-chan struct{} { return o.changed.Next() }

// Problems returns the current warnings. It doesn't block.
func (o *Observer) Problems() []catalog.Problem {
	problems := o.problems.Load()
	if problems == nil {
		return nil
	}

	return *problems
}

func (o *Observer) syncRules(ctx context.Context) {
	if !o.cfg.Discover && len(o.host.protectedPorts()) == 0 {
		if o.probe != nil {
			o.unload(ctx)
			o.recorder = newRecorder()
		}

		return
	}

	if time.Now().Before(o.retryAt) {
		return
	}

	err := o.load(ctx)
	if err != nil {
		if o.err == nil {
			o.cfg.Log.WarnContext(ctx, "cannot observe direct connections", slog.Any("error", err))
		}

		o.unload(ctx)
		o.retryAt = time.Now().Add(retryInterval)
	}

	o.err = err
}

// load opens the probe and loads the rules, unless they are up to date.
func (o *Observer) load(ctx context.Context) (err error) {
	if o.probe == nil {
		if o.probe, err = openProbe(o.logged.Announce); err != nil {
			return err
		}
	}

	rules := ruleset{host: o.host, group: o.probe.group, cgroups: true}
	text := rules.String()

	intact := o.rules != "" && o.cfg.Table.Loaded()
	if intact && text == o.rules {
		return nil
	}

	if err := o.cfg.Table.Load(ctx, text); err != nil {
		if capture.IsTransient(err) {
			return fmt.Errorf("load the nftables rules: %w", err)
		}

		rules.cgroups = false

		if err := o.cfg.Table.Load(ctx, rules.String()); err != nil {
			return fmt.Errorf("load the nftables rules: %w", err)
		}

		o.cfg.Log.WarnContext(ctx, "cannot identify the units that make short connections: this requires Linux 5.13 and nftables 1.0.2",
			slog.Any("error", err))
	}

	o.rules = text
	if !intact || !o.cfg.Discover { // a newly protected port wasn't observed until now
		o.since, o.scanned = time.Now(), time.Time{}
	}

	return nil
}

func (o *Observer) unload(ctx context.Context) {
	if err := o.cfg.Table.Remove(); err != nil {
		o.cfg.Log.WarnContext(ctx, "cannot remove the rules that observe direct connections", slog.Any("error", err))
	}

	if o.probe != nil {
		o.probe.close()
	}

	o.probe, o.rules = nil, ""
	o.recorder.firstHops.pending = nil // only that probe knew their progress
}

// noteLoss records that some connections weren't counted.
func (o *Observer) noteLoss() {
	o.overflowed = time.Now()
	o.since = o.overflowed
}
