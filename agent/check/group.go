// Package check runs the health checks for a host's instances, with the same semantics as Consul.
//
// By default, a check is critical until its first result, and first runs are staggered across the interval. The
// status changes only after the configured number of consecutive identical results. Only status
// changes are sent to the servers; other output stays on the host.
//
// An instance can be critical without any check. It is critical until its application listens on its
// ports or accepts a connection, and again when it stops listening. The kernel does not list some
// applications, such as those behind a translated port, so only a check can detect that they have
// stopped.
//
// A check cannot be abused to read resources that only this host can reach. It records no text
// from another origin, rejects cloud metadata addresses after name resolution, connects only to the addresses
// that it has validated, and stores at most 4 KiB of a response. Command checks are the exception, so
// the caller must accept them only from root.
package check

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"math/rand/v2"
	"net"
	"reflect"
	"slices"
	"sync"
	"time"

	"github.com/meshd/meshd/agent/netns"
	"github.com/meshd/meshd/agent/procnet"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/changes"
)

// Errors of Group.Report.
var (
	ErrNoCheck = errors.New("no such check")
	ErrNotTTL  = errors.New("only TTL checks accept status updates")
	ErrHealth  = errors.New("invalid status: must be passing, warning or critical")
)

// Config configures a Group.
type Config struct {
	Log *slog.Logger
	// Earlier contains the previous process's states, per instance, as returned by All. A check starts from its earlier state, if
	// it has one. A TTL check gets its full TTL again, because the application couldn't report while the agent was down.
	Earlier map[string][]State
	// Resolver is net.DefaultResolver when nil.
	Resolver Resolver
	// Dial connects to an allowed IP:PORT. If it is nil, a net.Dialer is used.
	Dial func(ctx context.Context, network, address string) (net.Conn, error)
	// GuardHop, if not nil, can refuse a connection of a check that follows redirects. Its error should wrap ErrForbiddenAddress.
	GuardHop func(instance string, hop Hop) error
	// Sockets returns the listening TCP sockets. If it is nil, the kernel is queried.
	Sockets func() ([]procnet.Socket, error)
	// SocketClosed signals that a socket may have left the result of Sockets. If it is nil, Sockets is polled. If both are nil, the
	// kernel provides the signal.
	SocketClosed changes.Source
}

// Group runs the health checks for all instances on a host. The caller identifies instances by
// arbitrary strings. It is safe for concurrent use.
type Group struct {
	log     *slog.Logger
	dialer  dialer
	sockets func() ([]procnet.Socket, error)
	closed  changes.Source // see Config.SocketClosed

	guardHop func(instance string, hop Hop) error

	changed          changes.Signal // a check's status or the set of checks changed
	listenersChanged changes.Signal
	checksChange     changes.Signal // wakes Run to start the new checks
	portsChange      changes.Signal // wakes Run to watch the new ports

	mu        sync.Mutex
	earlier   map[string][]State
	entries   map[entryKey]*entry
	instances map[string]Instance
	ports     map[string]*ports // per instance
	followers []*Follower
}

// Instance describes how to check one instance.
type Instance struct {
	// Checks must be valid.
	Checks []catalog.Check
	// Redirects lists the HTTP checks that follow redirects, by name.
	Redirects map[string]Redirects
	// Network is where the checks run. The default is the agent's network.
	Network netns.Namespace
	// Vouched is set if the instance is already known to be ready. Its new checks pass until their first result.
	Vouched bool
}

type entryKey struct{ instance, check string }

// entry is one check. Group.mu guards all fields except the signal.
type entry struct {
	check    catalog.Check
	network  netns.Namespace
	tracker  *tracker
	observed bool               // this process has a result
	cancel   context.CancelFunc // nil until the check is started
	reported time.Time          // TTL checks: when the TTL started, or zero if it isn't running
	report   changes.Signal     // TTL checks: signals a change to reported
}

// New returns a Group without checks.
func New(cfg Config) *Group {
	g := &Group{
		log: cfg.Log, dialer: dialer{resolver: cfg.Resolver, dial: cfg.Dial}, sockets: cfg.Sockets, closed: cfg.SocketClosed, guardHop: cfg.GuardHop,
		earlier: cfg.Earlier, entries: map[entryKey]*entry{}, instances: map[string]Instance{}, ports: map[string]*ports{},
	}
	if g.dialer.resolver == nil {
		g.dialer.resolver = net.DefaultResolver
	}
	if g.dialer.dial == nil {
		g.dialer.dial = new(net.Dialer).DialContext
	}
	return g
}

// Set adds an instance or replaces its checks. An unchanged check keeps running and keeps its state. A changed check restarts from its
// current status, so that editing an interval doesn't take an instance out of service. An instance that has moved to another network is
// a new process, so its results and watched ports are discarded.
func (g *Group) Set(instance string, next Instance) {
	g.mu.Lock()
	defer g.mu.Unlock()

	if before, known := g.instances[instance]; known && before.Network != next.Network {
		g.remove(instance)
		delete(g.earlier, instance)
	}

	before, known := g.instances[instance]
	g.instances[instance] = next

	if known && reflect.DeepEqual(before.Checks, next.Checks) {
		return
	}

	for _, c := range before.Checks {
		if !slices.ContainsFunc(next.Checks, func(kept catalog.Check) bool { return kept.Name == c.Name }) {
			g.stop(entryKey{instance: instance, check: c.Name})
		}
	}

	for _, c := range next.Checks {
		key := entryKey{instance: instance, check: c.Name}
		if old := g.entries[key]; old == nil || !reflect.DeepEqual(old.check, c) {
			g.stop(key)
			g.entries[key] = g.newEntry(instance, c, old)
		}
	}

	g.announce(instance)
	g.checksChange.Announce()
}

// Remove stops an instance's checks and stops watching its ports.
func (g *Group) Remove(instance string) {
	g.mu.Lock()
	defer g.mu.Unlock()

	if g.instances[instance].Network != (netns.Namespace{}) {
		delete(g.earlier, instance)
	}

	g.remove(instance)
	g.announce(instance)
}

// remove forgets an instance. g.mu is held.
func (g *Group) remove(instance string) {
	for _, c := range g.instances[instance].Checks {
		g.stop(entryKey{instance: instance, check: c.Name})
	}

	delete(g.instances, instance)
	delete(g.ports, instance)
}

// stop ends and forgets a check, if it exists. g.mu is held.
func (g *Group) stop(key entryKey) {
	if e := g.entries[key]; e != nil && e.cancel != nil {
		e.cancel()
	}

	delete(g.entries, key)
}

func (g *Group) newEntry(instance string, c catalog.Check, old *entry) *entry {
	var earlier *State
	if old != nil {
		s := old.tracker.state
		earlier = &s
	} else if i := slices.IndexFunc(g.earlier[instance], func(s State) bool { return s.Name == c.Name }); i >= 0 {
		earlier = &g.earlier[instance][i]
	}
	now := time.Now()
	if earlier == nil && g.instances[instance].Vouched {
		earlier = &State{Name: c.Name, Kind: c.Kind(), Health: catalog.HealthPassing, Since: now}
	}
	if earlier == nil && c.InitialStatus.Usable() {
		earlier = &State{Name: c.Name, Kind: c.Kind(), Health: c.InitialStatus, Since: now}
	}
	e := &entry{check: c, network: g.instances[instance].Network, tracker: newTracker(c, earlier, now)}
	g.forgetEarlierRole(instance, c)
	if earlier != nil && c.Kind() == catalog.CheckTTL && e.tracker.state.Health.Usable() {
		e.reported = now
	}
	return e
}

// Changed returns a channel that is closed the next time a check's status or the set of checks changes. Call it before States.
func (g *Group) Changed() <-chan struct{} { return g.changed.Next() }

// States returns a copy of the states of an instance's checks, in definition order. If no application is
// listening on the instance's ports, an extra state of kind KindListen is appended.
func (g *Group) States(instance string) []State {
	g.mu.Lock()
	defer g.mu.Unlock()
	states := g.checkStates(instance)
	if p := g.ports[instance]; p != nil && p.state.Health == catalog.HealthCritical {
		states = append(states, p.state)
	}
	return states
}

// checkStates returns the states of an instance's checks. g.mu is held.
func (g *Group) checkStates(instance string) []State {
	checks := g.instances[instance].Checks

	states := make([]State, 0, len(checks)+1)
	for _, c := range checks {
		states = append(states, g.entries[entryKey{instance: instance, check: c.Name}].tracker.state)
	}
	return states
}

// All returns Config.Earlier for the next process: the states of every instance's
// checks and ports.
func (g *Group) All() map[string][]State {
	g.mu.Lock()
	defer g.mu.Unlock()

	all := make(map[string][]State, len(g.instances))
	for instance := range g.instances {
		if states := g.savedStates(instance); len(states) > 0 {
			all[instance] = states
		}
	}

	return all
}

// savedStates returns an instance's entry in All. g.mu is held.
func (g *Group) savedStates(instance string) []State {
	states := g.checkStates(instance)
	if p := g.ports[instance]; p != nil && p.seen() {
		states = append(states, p.state)
	}

	return states
}

// Report records the latest result of a TTL check and restarts its TTL. Errors wrap ErrNoCheck, ErrNotTTL or ErrHealth.
func (g *Group) Report(instance, name string, health catalog.Health, output string) error {
	if health != catalog.HealthPassing && health != catalog.HealthWarning && health != catalog.HealthCritical {
		return fmt.Errorf("update check %q of %s: %q: %w", name, instance, health, ErrHealth)
	}
	g.mu.Lock()
	defer g.mu.Unlock()
	e := g.entries[entryKey{instance: instance, check: name}]
	if e == nil {
		return fmt.Errorf("update check %q of %s: %w", name, instance, ErrNoCheck)
	}
	if e.check.Kind() != catalog.CheckTTL {
		return fmt.Errorf("update check %q of %s (type %s): %w", name, instance, e.check.Kind(), ErrNotTTL)
	}
	e.reported = time.Now()
	g.observe(instance, e, result{health: health, output: output})
	e.report.Announce()
	return nil
}

// Assume gives a check that has no result yet a passing or warning status. It ignores other values. For a TTL check, it starts the TTL.
func (g *Group) Assume(instance, name string, health catalog.Health) {
	g.mu.Lock()
	defer g.mu.Unlock()
	e := g.entries[entryKey{instance: instance, check: name}]
	if e == nil || !health.Usable() || !e.tracker.state.Ran.IsZero() {
		return
	}
	e.reported, e.tracker.state.Health, e.tracker.state.Reason = time.Now(), health, ""
	if e.check.Kind() == catalog.CheckTTL {
		e.tracker.state.Ran = e.reported // it counts as the first update
	}
	e.report.Announce()
	g.announce(instance)
}

// observe records a result. g.mu is held.
func (g *Group) observe(instance string, e *entry, r result) {
	e.observed = true
	before := e.tracker.state.Health
	if !e.tracker.observe(r, time.Now()) {
		return
	}
	log := g.log.Info
	if !e.tracker.state.Health.Usable() && e.check.Role == "" {
		log = g.log.Warn
	}
	log("check changed", slog.String("instance", instance), slog.String("check", e.check.Name),
		slog.String("from", string(before)), slog.String("to", string(e.tracker.state.Health)), slog.String("output", e.tracker.state.Output))
	g.announce(instance)
}

// Run runs the checks, including any added by later calls to Set, until ctx is done. It returns nil
// once all checks have stopped. Call it only once.
func (g *Group) Run(ctx context.Context) error {
	var runs sync.WaitGroup
	defer runs.Wait()
	runs.Go(func() { g.watchPorts(ctx) })
	return changes.Follow(func(ctx context.Context) { g.start(ctx, &runs) }, g.checksChange.Next)(ctx)
}

// start starts every check that isn't running yet.
func (g *Group) start(ctx context.Context, runs *sync.WaitGroup) {
	g.mu.Lock()
	defer g.mu.Unlock()
	for key, e := range g.entries {
		if e.cancel != nil {
			continue
		}
		ctx, cancel := context.WithCancel(ctx)
		e.cancel = cancel
		runs.Go(func() {
			defer cancel()
			if run := probes()[e.check.Kind()]; run != nil {
				g.repeat(ctx, key.instance, e, run)
			} else {
				g.expire(ctx, key.instance, e)
			}
		})
	}
}

// repeat runs a probe periodically: first at a random point in its interval, and then one interval after each run finishes.
func (g *Group) repeat(ctx context.Context, instance string, e *entry, run probe) {
	c := e.check.WithDefaults()
	pause := rand.N(c.Interval.Std()) //nolint:gosec // jitter, not security-sensitive
	if c.Role != "" {
		pause = 0 // the state that it starts from may be out of date
	}
	for {
		select {
		case <-ctx.Done():
			return
		case <-time.After(pause):
		}
		limited, cancel := context.WithTimeout(ctx, c.Timeout.Std())
		r := run(limited, g.dialerFor(instance, e), c)
		cancel()
		if ctx.Err() != nil {
			return // the check was canceled, so the result says nothing about the application
		}
		g.mu.Lock()
		g.observe(instance, e, r)
		g.mu.Unlock()
		if r.running != nil { // don't pile up hung processes
			select {
			case <-ctx.Done():
			case <-r.running:
			}
		}
		pause = c.Interval.Std()
	}
}

// expire marks a TTL check critical when no report arrives within its TTL.
func (g *Group) expire(ctx context.Context, instance string, e *entry) {
	ttl := e.check.TTL.Std()
	for {
		reported := e.report.Next()
		g.mu.Lock()
		left := ttl - time.Since(e.reported)
		if !e.reported.IsZero() && left <= 0 {
			output := "no update received within " + ttl.String()
			if last := e.tracker.state.Output; last != "" {
				output += "; last output: " + last
			}
			g.observe(instance, e, critical("%s", output))
			e.reported = time.Time{}
		}
		if e.reported.IsZero() {
			left = ttl // already critical, and only a report can change that
		}
		g.mu.Unlock()
		select {
		case <-ctx.Done():
			return
		case <-reported:
		case <-time.After(left):
		}
	}
}
