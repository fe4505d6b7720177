package capture

import (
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
	// hostInterval is how often the rules of the host are compared with the kernel's. In a
	// container, hardly any program has the right to change them.
	hostInterval      = 200 * time.Millisecond
	containerInterval = 5 * time.Second
	// retryInterval is the wait after rules could not be loaded.
	retryInterval = 500 * time.Millisecond
)

// ErrOff is returned by Confirm if there is no trial.
var ErrOff = errors.New("capture is off; a trial that was not confirmed in time has undone itself: begin again with meshctl capture on")

// Agent is what a Keeper needs of the agent.
type Agent struct {
	Log *slog.Logger
	Dir statedir.Dir
	// Inputs must not block.
	Inputs func() Inputs
	// Await returns when the proxy has the listeners of Keeper.Rules and no others, or says
	// after some seconds why it hasn't.
	Await func(context.Context) error
}

// Keeper turns capture on and off, and keeps the kernel's rules as they should be. It is safe
// for concurrent use. When it ends, the rules stay.
type Keeper struct {
	agent   Agent
	changed changes.Signal
	wanted  atomic.Pointer[wanted] // nil while capture is off
	shown   atomic.Pointer[Status]
	loaded  atomic.Pointer[Rules] // the host's, or nil

	// The locks are taken in this order. A slow answer of systemd delays no repair.
	switching sync.Mutex

	deriving sync.Mutex
	facts    facts

	mu       sync.Mutex
	state    state
	networks map[string]*network
	err      error // about stateFile, or of the last try to turn capture off
	repairs  int
}

// wanted is the newest derivation. It has no networks until the ranges are known.
type wanted struct {
	networks map[string]*Rules
	nextPort uint16
	units    map[string]unit
	problems []Problem
	// objection is why there are no networks although the ranges are known.
	objection string
}

// Open returns a Keeper with the state of the last process. If that is damaged, the kernel's
// rules stay as they are until an operator turns capture on or off.
func Open(agent Agent) *Keeper {
	k := &Keeper{agent: agent, networks: map[string]*network{}, facts: facts{units: map[string]unit{}}}
	if k.state, k.err = readState(agent.Dir); k.err != nil {
		k.err = fmt.Errorf("%w → meshctl capture on, or off", k.err)
	}
	maps.Copy(k.facts.units, k.state.Units)
	if k.state.Mode != Off {
		k.wanted.Store(&wanted{networks: k.state.Networks, nextPort: k.state.NextPort, units: k.state.Units})
		for name, r := range k.state.Networks {
			k.networks[name] = &network{rules: r}
		}
	}
	k.show()
	return k
}

// Active reports whether capture is on, or is being turned on. It does not block.
func (k *Keeper) Active() bool { return k.wanted.Load() != nil }

// Objection returns why capture can't be turned on with the ranges that the servers have told, or nil.
func (k *Keeper) Objection() error {
	if w := k.wanted.Load(); w != nil && w.objection != "" {
		return errors.New(w.objection)
	}
	return nil
}

// Uncaptured returns why a virtual address leads nowhere on this host, or "". It does not block.
func (k *Keeper) Uncaptured(a netip.Addr) string {
	switch r := k.loaded.Load(); {
	case r == nil || !k.Active():
		return "capture is off on this host: meshctl capture on"
	case r.virtual(a), a.Is6() && !r.ranges().IPv6.IsValid(): // containers may have IPv6 all the same
		return ""
	default:
		return "this host does not capture " + a.String() + ": meshctl capture status"
	}
}

// Rules returns those whose callers need listeners, the host's first. It does not block.
func (k *Keeper) Rules() []*Rules {
	if w := k.wanted.Load(); w != nil {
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
func (k *Keeper) Changed() <-chan struct{} { return k.changed.Next() }

func (k *Keeper) want(w *wanted) {
	k.wanted.Store(w)
	k.changed.Announce()
}

// Update derives the rules anew. Call it when the inputs change, and every few seconds. lost
// are ports of callers that other processes have taken.
func (k *Keeper) Update(ctx context.Context, lost ...uint16) {
	k.deriving.Lock()
	defer k.deriving.Unlock()
	before := k.wanted.Load()
	if before == nil {
		return
	}
	in := k.agent.Inputs()
	last := before.networks[""]
	if last != nil && !in.Ranges.IPv4.IsValid() {
		in.Instances, in.Ranges = last.Instances, last.ranges() // no server has told them since the host lost its view
	}
	if !in.Ranges.IPv4.IsValid() {
		return
	}
	d, objection := derive(ctx, in, &k.facts), ""
	if host := d.networks[""]; !host.routesLike(last) {
		objection = k.facts.objection(ctx, host, in.Servers)
	}
	if objection != "" && last == nil {
		k.wanted.CompareAndSwap(before, &wanted{nextPort: before.nextPort, objection: objection})
		return
	}
	if objection != "" { // users, protected ports and those of sshd still follow the host
		d = derive(ctx, in.routedLike(last), &k.facts)
		d.problem(catalog.Name{}, "capture keeps the virtual addresses %s, because %s", list(last.Ranges), objection)
	}
	next := &wanted{networks: d.networks, nextPort: d.assignPorts(before.networks, before.nextPort, lost), units: maps.Clone(k.facts.units)}
	next.problems = d.problems
	for name, r := range next.networks {
		if reflect.DeepEqual(r, before.networks[name]) {
			next.networks[name] = before.networks[name] // from here on, pointers are compared
		}
	}
	if ctx.Err() == nil && !reflect.DeepEqual(next, before) && k.wanted.CompareAndSwap(before, next) {
		k.changed.Announce()
	}
}

// routedLike returns the inputs with the ranges and excluded addresses of some rules.
func (in Inputs) routedLike(r *Rules) Inputs {
	in.Ranges, in.Config.ExcludeAddresses = r.ranges(), nil
	for _, p := range r.ExcludedAddresses {
		in.Config.ExcludeAddresses = append(in.Config.ExcludeAddresses, p.String())
	}
	return in
}

// Run loads and repairs the rules, and ends trials, until ctx ends.
func (k *Keeper) Run(ctx context.Context) error {
	for ctx.Err() == nil {
		k.endTrial(ctx)
		changed := k.Changed()
		var again <-chan time.Time
		if wait, busy := k.step(ctx); busy {
			again = time.After(wait)
		}
		select {
		case <-ctx.Done():
		case <-changed:
		case <-again:
		}
	}
	return nil
}

// endTrial removes the rules that the kernel has stopped using.
func (k *Keeper) endTrial(ctx context.Context) {
	if !k.switching.TryLock() {
		return
	}
	defer k.switching.Unlock()
	k.mu.Lock()
	over := k.state.expired()
	k.mu.Unlock()
	if over {
		k.agent.Log.WarnContext(ctx, "capture was not confirmed in time, and is undone")
		_ = k.off(ctx) // the status has the error, and step tries again
	}
}

func (k *Keeper) step(ctx context.Context) (wait time.Duration, busy bool) {
	k.mu.Lock()
	defer k.mu.Unlock()
	defer k.show()
	switch {
	case k.state.expired():
		return hostInterval, true // see endTrial
	case k.state.Mode != Off:
		if !k.keep(ctx, time.Now().Add(hostInterval)) {
			return 0, true
		}
		return hostInterval, true
	case k.state.Networks != nil:
		k.undo(ctx)
	}
	return containerInterval, k.state.Networks != nil
}

// keep looks after the host, and after containers until a deadline. It reports whether it came to all. mu is held.
func (k *Keeper) keep(ctx context.Context, deadline time.Time) bool {
	w := k.wanted.Load()
	if w == nil {
		return true // it is being turned off
	}
	for name, n := range k.networks {
		if w.networks[name] == nil && (n.rules == nil || clean(ctx, n.rules.Network) == nil) {
			delete(k.networks, name)
		}
	}
	if k.err != nil || !maps.Equal(w.networks, k.state.Networks) {
		k.state.Networks, k.state.NextPort, k.state.Units = w.networks, w.nextPort, w.units
		k.err = k.state.write(k.agent.Dir)
	}
	for _, r := range inOrder(w.networks) {
		if k.keepNetwork(ctx, r) && !r.host() && time.Now().After(deadline) {
			return false
		}
	}
	return true
}

// keepNetwork reports whether it was time to look.
func (k *Keeper) keepNetwork(ctx context.Context, r *Rules) bool {
	name := r.Network.Name()
	if k.networks[name] == nil {
		k.networks[name] = &network{}
	}
	n := k.networks[name]
	if time.Now().Before(n.next) && (n.err != nil || n.rules == r) {
		return false
	}
	var repaired bool
	err := enter(r.Network, func() (err error) {
		repaired, err = n.keep(ctx, r, k.state.trial())
		return err
	})
	if repaired {
		k.repairs++
		k.agent.Log.WarnContext(ctx, "another program changed the rules of capture; they are loaded again", slog.String("network", name))
	}
	if err != nil && n.err == nil && ctx.Err() == nil && !errors.Is(err, netns.ErrGone) {
		k.agent.Log.ErrorContext(ctx, "the rules of capture can't be loaded; it is tried again", slog.String("network", name), slog.Any("error", err))
	}
	if n.err = err; err != nil {
		n.next = time.Now().Add(retryInterval)
	} else if !r.host() {
		n.next = time.Now().Add(containerInterval)
	}
	return true
}

// undo leaves its error in k.err, and Run tries again. mu is held.
func (k *Keeper) undo(ctx context.Context) {
	k.state.Mode = Off
	clear(k.networks)
	if k.err = k.state.undo(ctx, k.agent.Dir); k.err == nil {
		k.state.Networks = nil
	}
}

// On turns capture on. Unless trial is 0, the kernel ends it after that time, if Confirm doesn't
// come first. During a trial, On begins its time anew; after Confirm it does nothing.
func (k *Keeper) On(ctx context.Context, trial time.Duration) error {
	k.switching.Lock()
	defer k.switching.Unlock()
	if _, err := generation(); err != nil {
		return err
	}
	if _, err := nft(ctx, dropTable, "--check"); err != nil {
		return err
	}
	k.mu.Lock()
	mode, nextPort := k.state.Mode, k.state.NextPort
	k.mu.Unlock()
	if mode == On {
		return nil
	}
	if mode == Off { // the listeners come first, so that no connection is refused
		k.deriving.Lock()
		k.facts.at = time.Time{}
		k.deriving.Unlock()
		k.want(&wanted{nextPort: nextPort})
		k.Update(ctx)
		if err := k.agent.Await(ctx); err != nil {
			k.want(nil)
			return err
		}
	}
	return k.load(ctx, trial)
}

// Confirm makes a trial last, over restarts of the host too.
func (k *Keeper) Confirm(ctx context.Context) error {
	k.switching.Lock()
	defer k.switching.Unlock()
	return k.load(ctx, 0)
}

// load saves a new mode, and then tells the kernel. If the host's rules fail, the mode of before stays.
func (k *Keeper) load(ctx context.Context, trial time.Duration) error {
	k.mu.Lock()
	defer k.mu.Unlock()
	defer k.changed.Announce()
	defer k.show()
	w, before := k.wanted.Load(), k.state
	switch {
	case before.Mode == On:
		return nil
	case w == nil || w.networks == nil || before.expired():
		return ErrOff
	}
	k.state = state{Mode: On, Networks: w.networks, NextPort: w.nextPort, Units: w.units}
	if trial > 0 {
		k.state.Mode, k.state.Until = Unconfirmed, uptime()+trial
	}
	err := k.state.write(k.agent.Dir)
	if err == nil {
		k.outdate()
		k.keep(ctx, time.Now().Add(nftTimeout))
		err = k.networks[""].err
	}
	switch {
	case err == nil:
		k.agent.Log.InfoContext(ctx, "capture is on", slog.Duration("trial", trial))
	case before.Mode == Off:
		k.want(nil)
		k.undo(ctx)
	default:
		k.state, k.err = before, before.write(k.agent.Dir)
		k.outdate()
	}
	return err
}

// outdate has all rules loaded again. mu is held.
func (k *Keeper) outdate() {
	for _, n := range k.networks {
		n.current, n.next = false, time.Time{}
	}
}

// Off leaves the host as it was before On.
func (k *Keeper) Off(ctx context.Context) error {
	k.switching.Lock()
	defer k.switching.Unlock()
	return k.off(ctx)
}

func (k *Keeper) off(ctx context.Context) error {
	if k.Active() {
		k.want(nil)
		// The proxy resets captured connections while the rules still carry that to the applications.
		soon, cancel := context.WithTimeout(ctx, time.Second)
		_ = k.agent.Await(soon) // a proxy that is dead must not keep capture on
		cancel()
	}
	k.mu.Lock()
	defer k.mu.Unlock()
	defer k.changed.Announce()
	defer k.show()
	if k.state.Networks == nil && k.err == nil && listing(ctx) == "" {
		return nil // also for an agent without the privilege
	}
	if k.undo(ctx); k.err == nil {
		k.agent.Log.InfoContext(ctx, "capture is off")
	}
	return k.err
}
