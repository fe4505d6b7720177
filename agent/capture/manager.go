package capture

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"maps"
	"net/netip"
	"reflect"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/meshd/meshd/agent/netns"
	"github.com/meshd/meshd/agent/statedir"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/changes"
)

const (
	// hostInterval is how often the host's rules are compared with the kernel's. Containers are checked
	// less often, because few of their processes have permission to change rules.
	hostInterval      = 200 * time.Millisecond
	containerInterval = 5 * time.Second
	// retryInterval is the wait after rules could not be loaded.
	retryInterval = 500 * time.Millisecond
)

// ErrOff is returned by Confirm if there is no trial.
var ErrOff = errors.New("capture is off (a trial is rolled back automatically unless you confirm it in time): run meshctl capture on to start over")

// Agent provides the parts of the agent that a Manager depends on.
type Agent struct {
	Log *slog.Logger
	Dir statedir.Dir
	// Inputs must not block.
	Inputs func() Inputs
	// Await waits until the proxy has exactly the listeners for Manager.Rules. After a few seconds, it
	// returns an error that explains why it doesn't.
	Await func(context.Context) error
	// Handover has the previous process's standby table, if any.
	Handover Handover
}

// Manager turns capture on and off and reconciles the kernel's rules with the desired state. The rules
// stay in place when it stops. It is safe for concurrent use.
type Manager struct {
	agent   Agent
	changed changes.Signal
	wanted  atomic.Pointer[wanted] // nil while capture is off
	shown   atomic.Pointer[Status]
	loaded  atomic.Pointer[Rules] // the host's rules, or nil
	checked chan struct{}         // closed once Run has compared the saved rules with the kernel's

	inEffect        atomic.Pointer[InEffect]
	inEffectChanged changes.Signal

	cancelStep atomic.Pointer[context.CancelFunc] // interrupts the step that holds mu

	// The locks are acquired in this order. They are separate so that a slow response from systemd doesn't delay repairs.
	switching sync.Mutex

	probing sync.Mutex // guards the table of TryLastHops

	deriving sync.Mutex
	facts    facts
	retained swapRetention

	mu          sync.Mutex
	state       state
	networks    map[string]*network
	hostStandby *standby // outlives the host's entry in networks, because the service manager keeps its socket
	err         error    // from stateFile, or from the last attempt to turn capture off
	repairs     int
}

// wanted is the latest desired state. It has no networks until the ranges are known.
type wanted struct {
	networks map[string]*Rules
	nextPort uint16
	units    map[string]unit
	problems []Problem
	stages   Stages
	// objection is why there are no networks although the ranges are known.
	objection string
	// stale is why the networks could not be updated, or "".
	stale string
}

// Open returns a Manager with the previous process's state. If that state is corrupt, the kernel's
// rules are left unchanged until an operator turns capture on or off.
func Open(agent Agent) *Manager {
	m := &Manager{agent: agent, checked: make(chan struct{}), networks: map[string]*network{}, facts: facts{units: map[string]unit{}}}
	m.hostStandby = &standby{Handover: agent.Handover, source: tableName, host: true}
	if m.state, m.err = readState(agent.Dir); m.err != nil {
		m.err = fmt.Errorf("%w → meshctl capture on, or meshctl capture off", m.err)
	}
	maps.Copy(m.facts.units, m.state.Units)
	m.facts.levelTable = m.AuxiliaryTable(levelProbeTable)
	if m.state.Mode != Off {
		host := m.state.Networks[""]
		m.facts.exact.saved = slices.Concat(host.Callers, host.Refused)
		m.wanted.Store(&wanted{networks: m.state.Networks, nextPort: m.state.NextPort, units: m.state.Units})
		for name, r := range m.state.Networks {
			m.networks[name] = m.newNetwork(name, r)
		}
		m.hostStandby.store()
	} else {
		_ = m.hostStandby.release() // this can't fail before the service manager has the socket
	}
	m.show()
	return m
}

// newNetwork returns the state of a network. loaded are the previous process's rules, or nil.
func (m *Manager) newNetwork(name string, loaded *Rules) *network {
	if name == "" {
		return &network{rules: loaded, standby: m.hostStandby, hooks: unitHooks{keyPath: m.agent.Dir.Path(unitKeyFile)}}
	}

	return &network{rules: loaded, standby: &standby{source: tableName}}
}

// Active reports whether capture is on, or is being turned on. It does not block.
func (m *Manager) Active() bool { return m.wanted.Load() != nil }

// Objection returns why capture can't be turned on with the ranges received from the servers, or nil.
func (m *Manager) Objection() error {
	if w := m.wanted.Load(); w != nil && w.objection != "" {
		return errors.New(w.objection)
	}
	return nil
}

// Uncaptured returns why a virtual address is unreachable from this host, or "". It does not block.
func (m *Manager) Uncaptured(a netip.Addr) string {
	switch r := m.loaded.Load(); {
	case r == nil || !m.Active():
		return "capture is off on this host: run meshctl capture on"
	case r.virtual(a), a.Is6() && !r.ranges().IPv6.IsValid(): // containers may have IPv6 even if the host doesn't
		return ""
	default:
		return "this host does not capture " + a.String() + ": see meshctl capture status"
	}
}

// Rules returns the rules whose callers need listeners, with the host's first. It does not block.
func (m *Manager) Rules() []*Rules {
	if w := m.wanted.Load(); w != nil {
		return inOrder(w.networks)
	}
	return nil
}

func inOrder(networks map[string]*Rules) (all []*Rules) {
	for _, name := range slices.Sorted(maps.Keys(networks)) {
		all = append(all, networks[name])
	}
	return all
}

// Changed returns a channel that is closed when Active or Rules change.
func (m *Manager) Changed() <-chan struct{} { return m.changed.Next() }

func (m *Manager) want(w *wanted) {
	m.wanted.Store(w)
	m.changed.Announce()
}

// Update recomputes the rules. Call it when the inputs change, and every few seconds. lost lists the
// callers' ports that other processes have taken.
func (m *Manager) Update(ctx context.Context, lost ...uint16) {
	m.deriving.Lock()
	defer m.deriving.Unlock()
	before := m.wanted.Load()
	if before == nil {
		return
	}
	in := m.agent.Inputs()
	last := before.networks[""]
	if last != nil && !in.Ranges.IPv4.IsValid() {
		in.Instances, in.Ranges = last.Instances, last.ranges() // not received from a server since the host lost its view
	}
	if !in.Ranges.IPv4.IsValid() {
		return
	}
	m.facts.ownAddresses = cmp.Or(last, &Rules{}).OwnAddresses
	d, objection := derive(ctx, in, &m.facts), ""
	if host := d.networks[""]; !host.routesLike(last) {
		objection = m.facts.objection(ctx, host, in.Servers)
	}
	if objection != "" && last == nil {
		m.wanted.CompareAndSwap(before, &wanted{nextPort: before.nextPort, objection: objection})
		return
	}
	if objection != "" { // users, protected ports and SSH ports are still updated from the host
		d = derive(ctx, in.routedLike(last), &m.facts)
		d.problem(catalog.Name{}, "capture is still using the previous virtual address ranges %s: %s", list(last.Ranges), objection)
	}
	if m.facts.failure != nil {
		m.postpone(ctx, before, m.facts.failure)
		return
	}
	m.retained.extend(d.networks[""], last, time.Now())
	d.networks[""].settleDialed(last, m.facts.dialed.markObstacle)
	next := &wanted{networks: d.networks, nextPort: d.assignPorts(before.networks, before.nextPort, lost), units: maps.Clone(m.facts.units)}
	next.problems = d.problems
	next.stages = in.Stages
	for name, r := range next.networks {
		if reflect.DeepEqual(r, before.networks[name]) {
			next.networks[name] = before.networks[name] // later code compares pointers
		}
	}
	if ctx.Err() == nil && !reflect.DeepEqual(next, before) && m.wanted.CompareAndSwap(before, next) {
		m.changed.Announce()
	}
}

// postpone keeps the wanted rules after a transient failure, and reports it. The next Update tries again.
func (m *Manager) postpone(ctx context.Context, before *wanted, cause error) {
	next := *before
	next.stale = staleRules(cause)

	if before.networks == nil {
		next.objection = fmt.Sprintf("cannot inspect this host, which may be overloaded (%v): try again", cause)
	}

	if ctx.Err() == nil && m.wanted.CompareAndSwap(before, &next) && before.stale == "" {
		m.agent.Log.WarnContext(ctx, "cannot inspect the host; keeping the capture rules and retrying", slog.Any("error", cause))
	}
}

func staleRules(cause error) string {
	return fmt.Sprintf("cannot inspect this host, so its last capture rules stay in effect while the agent retries: %v", cause)
}

// routedLike returns the inputs with the ranges and excluded addresses of r.
func (in Inputs) routedLike(r *Rules) Inputs {
	in.Ranges, in.Config.ExcludeAddresses = r.ranges(), nil
	for _, p := range r.ExcludedAddresses {
		in.Config.ExcludeAddresses = append(in.Config.ExcludeAddresses, p.String())
	}
	return in
}

// Run loads and repairs the rules, and rolls back expired trials, until ctx is done.
func (m *Manager) Run(ctx context.Context) error {
	markChecked := sync.OnceFunc(func() { close(m.checked) })
	defer markChecked()

	m.finishBoot(ctx)

	// Polling alone would miss the moment in a VPN's restart when our IP rules can move back.
	var ipRules ipRuleWatch
	defer ipRules.stop()

	for ctx.Err() == nil {
		m.endTrial(ctx)
		changed := m.Changed()
		var again <-chan time.Time
		if wait, busy := m.step(ctx); busy {
			again = time.After(wait)
			ipRules.start(ctx)
		}
		markChecked()

		select {
		case <-ctx.Done():
		case <-changed:
		case <-ipRules.changed:
		case <-again:
		}
	}
	return nil
}

// endTrial removes the rules that the kernel has stopped using.
func (m *Manager) endTrial(ctx context.Context) {
	if !m.switching.TryLock() {
		return
	}
	defer m.switching.Unlock()
	m.mu.Lock()
	over := m.state.expired()
	m.mu.Unlock()
	if over {
		m.agent.Log.WarnContext(ctx, "capture was not confirmed in time; rolling back")
		_ = m.off(ctx) // the error is shown in the status, and step retries
	}
}

func (m *Manager) step(ctx context.Context) (wait time.Duration, busy bool) {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	m.cancelStep.Store(&cancel)

	m.mu.Lock()
	defer m.mu.Unlock()
	defer m.show()
	switch {
	case m.state.expired():
		return hostInterval, true // see endTrial
	case m.state.Mode != Off:
		if !m.keep(ctx, time.Now().Add(hostInterval)) {
			return 0, true
		}
		return hostInterval, true
	case m.state.Networks != nil:
		m.undo()
	}
	return containerInterval, m.state.Networks != nil
}

// keep reconciles the host's rules, and then the containers' until the deadline. It reports whether it finished. mu must be held.
func (m *Manager) keep(ctx context.Context, deadline time.Time) bool {
	w := m.wanted.Load()
	if w == nil {
		return true // it is being turned off
	}
	for name, n := range m.networks {
		if w.networks[name] == nil && n.standby.release() == nil && (n.rules == nil || clean(n.rules.Network) == nil) {
			delete(m.networks, name)
		}
	}
	if m.err != nil || !maps.Equal(w.networks, m.state.Networks) {
		m.state.Networks, m.state.NextPort, m.state.Units = w.networks, w.nextPort, w.units
		m.err = m.state.write(m.agent.Dir)
	}
	for _, r := range inOrder(w.networks) {
		if m.keepNetwork(ctx, r) && !r.host() && time.Now().After(deadline) {
			return false
		}
	}
	return true
}

// keepNetwork reconciles one network if it is due for a check, and reports whether it was.
func (m *Manager) keepNetwork(ctx context.Context, r *Rules) bool {
	name := r.Network.Name()
	if m.networks[name] == nil {
		m.networks[name] = m.newNetwork(name, nil)
	}
	n := m.networks[name]
	if time.Now().Before(n.next) && (n.err != nil || n.rules == r) {
		return false
	}
	var repaired bool
	err := enter(r.Network, func() (err error) {
		repaired, err = n.keepWithStandby(ctx, r, m.state.trial())
		return err
	})
	if errors.Is(err, netns.ErrGone) {
		n.releaseContainer()
	}
	if repaired {
		m.repairs++
		m.agent.Log.WarnContext(ctx, "another process changed the capture rules; reloading them", slog.String("network", name))
	}
	if err != nil && n.err == nil && ctx.Err() == nil && !errors.Is(err, netns.ErrGone) {
		m.agent.Log.ErrorContext(ctx, "cannot load the capture rules; retrying", slog.String("network", name), slog.Any("error", err))
	}
	if n.err = err; err != nil {
		n.next = time.Now().Add(retryInterval)
	} else if !r.host() {
		n.next = time.Now().Add(n.checkInterval())
	}
	return true
}

// undo removes all rules. On failure it sets m.err, and Run retries. mu must be held.
func (m *Manager) undo() {
	m.state.Mode = Off

	for name, n := range m.networks {
		if name != "" {
			n.releaseContainer()
		}
	}
	clear(m.networks)

	m.err = errors.Join(m.hostStandby.release(), m.state.undo(m.agent.Dir))
	if m.err == nil {
		m.state.Networks = nil
	}
}

// On turns capture on. If trial is nonzero, the kernel stops capturing after that time unless Confirm is
// called first. During a trial, On restarts the timer; after Confirm it does nothing.
func (m *Manager) On(ctx context.Context, trial time.Duration) error {
	ctx, cancel := context.WithTimeout(ctx, retryTimeout)
	defer cancel()

	m.switching.Lock()
	defer m.switching.Unlock()
	if _, err := generation(); err != nil {
		return err
	}
	if _, err := nft(ctx, dropTable, "--check"); err != nil {
		return err
	}
	m.mu.Lock()
	mode, nextPort := m.state.Mode, m.state.NextPort
	m.mu.Unlock()
	if mode == On {
		return nil
	}
	if mode == Off { // open the listeners before loading the rules, so that no connection is refused
		m.deriving.Lock()
		m.facts.at = time.Time{}
		m.deriving.Unlock()
		m.want(&wanted{nextPort: nextPort})
		m.Update(ctx)
		if err := m.agent.Await(ctx); err != nil {
			m.want(nil)
			return err
		}
	}
	return m.load(ctx, trial)
}

// Confirm makes a trial permanent, including across reboots.
func (m *Manager) Confirm(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, retryTimeout)
	defer cancel()

	m.switching.Lock()
	defer m.switching.Unlock()
	return m.load(ctx, 0)
}

// load saves a new mode and then applies it to the kernel. If the host's rules fail to load, the previous mode is kept.
func (m *Manager) load(ctx context.Context, trial time.Duration) error {
	m.mu.Lock()
	defer m.mu.Unlock()
	defer m.changed.Announce()
	defer m.show()
	w, before := m.wanted.Load(), m.state
	switch {
	case before.Mode == On:
		return nil
	case w == nil || w.networks == nil || before.expired():
		return ErrOff
	}
	m.state = state{Mode: On, Networks: w.networks, NextPort: w.nextPort, Units: w.units}
	if trial > 0 {
		m.state.Mode, m.state.Until = Unconfirmed, uptime()+trial
	}
	err := m.state.write(m.agent.Dir)
	if err == nil {
		m.forceReload()
		m.keep(ctx, time.Now().Add(nftTimeout))
		err = m.networks[""].err
	}
	switch {
	case err == nil:
		m.agent.Log.InfoContext(ctx, "capture is on", slog.Duration("trial", trial))
	case before.Mode == Off:
		m.want(nil)
		m.undo()
	default:
		m.state, m.err = before, before.write(m.agent.Dir)
		m.forceReload()
	}
	return err
}

// forceReload makes the next check reload the rules of every network. mu must be held.
func (m *Manager) forceReload() {
	for _, n := range m.networks {
		n.current, n.next = false, time.Time{}
	}
}

// Off restores the host to its state before On.
func (m *Manager) Off(ctx context.Context) error {
	m.switching.Lock()
	defer m.switching.Unlock()
	return m.off(ctx)
}

func (m *Manager) off(ctx context.Context) error {
	if m.Active() {
		m.want(nil)
		// Let the proxy reset captured connections while the rules can still deliver the resets to the applications.
		soon, cancel := context.WithTimeout(ctx, time.Second)
		_ = m.agent.Await(soon) // a dead proxy must not keep capture on
		cancel()
		drainSwapped(ctx, m.loaded.Load())
	}

	// A hung nft must not keep capture on either. Later steps find no wanted rules, so they don't run it.
	if cancel := m.cancelStep.Load(); cancel != nil {
		(*cancel)()
	}

	m.mu.Lock()
	defer m.mu.Unlock()
	defer m.changed.Announce()
	defer m.show()
	if m.state.Networks == nil && m.err == nil && !hasTable(tableName) {
		return nil // even if the agent is unprivileged
	}
	if m.undo(); m.err == nil {
		m.agent.Log.InfoContext(ctx, "capture is off")
	}
	return m.err
}
