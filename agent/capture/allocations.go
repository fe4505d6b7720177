package capture

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"net/netip"
	"reflect"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/meshd/meshd/agent/netns"
	"github.com/meshd/meshd/agent/source"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/changes"
)

// guardTable has the rules that cmd/consul-cni loads when Nomad creates an allocation's network.
const (
	guardTable = "inet " + guardName
	guardName  = "meshd_guard"
)

// Allocations captures the connections of instances that have source.Transparent set, whether or not the host's capture is on. It
// needs no state file and no cleanup: each network has one caller with a fixed port, and its rules are destroyed with it. It is safe
// for concurrent use.
type Allocations struct {
	inputs  func() Inputs
	changed changes.Signal
	shown   atomic.Pointer[allocationsView]

	mu    sync.Mutex
	facts facts
	all   map[string]*allocation // by the network's name
	notes []Problem
}

// allocation is the desired and the actual state of one network.
type allocation struct {
	source.Admission
	key, origin  string
	service      catalog.Name
	noDNS        bool
	want         *Rules // nil until the ranges are known
	kernel       network
	guarded      uint32 // the ruleset's generation when guardTable was last found
	guardStandby *standby
}

// allocationsView is an immutable copy of the state.
type allocationsView struct {
	all   map[string]allocation // their standby tables are shared, and must not be read
	gaps  []string
	notes []Problem
}

// NewAllocations returns an Allocations that has no rules until Load. inputs must not block.
func NewAllocations(inputs func() Inputs) *Allocations {
	a := &Allocations{inputs: inputs}
	a.shown.Store(&allocationsView{})
	return a
}

// Load derives the rules without changing the kernel. Call it before the first plan, so that a running proxy keeps its listeners.
func (a *Allocations) Load(ctx context.Context) {
	a.mu.Lock()
	defer a.mu.Unlock()
	a.derive(ctx)
}

// Update loads and repairs the rules, and reports whether there are any allocations. Call it when the inputs change, and every second.
func (a *Allocations) Update(ctx context.Context) bool {
	a.mu.Lock()
	defer a.mu.Unlock()
	a.derive(ctx)
	for _, one := range a.all {
		if one.want != nil && !time.Now().Before(one.kernel.next) {
			one.keep(ctx)
		}
	}
	a.show()
	return len(a.all) > 0
}

// derive computes and publishes the desired state. mu must be held.
func (a *Allocations) derive(ctx context.Context) {
	in, before := a.inputs(), a.all
	var services []source.Service
	for i := range in.Services.Services {
		if s := &in.Services.Services[i]; s.Transparent != nil {
			services = append(services, *s)
		}
	}
	d := &derivation{}
	if in.Services = (&source.Snapshot{Services: services}); len(services) > 0 && in.Ranges.IPv4.IsValid() {
		d = derive(ctx, in, &a.facts)
		if a.facts.failure != nil {
			d.problems = []Problem{{Text: staleRules(a.facts.failure)}}
		}
	}
	a.all, a.notes = map[string]*allocation{}, d.problems
	changed := false
	for _, s := range services {
		name, key := s.Network.Name(), source.Key(s.Definition)
		one := before[name]
		if one == nil || one.key != key {
			one = &allocation{key: key, origin: s.Origin, service: s.Definition.Ref(), noDNS: s.Transparent.NoDNS}
			one.kernel.standby, one.guardStandby = &standby{source: tableName}, &standby{source: guardName}
			one.guardStandby.invalidate()
			one.Waiting, changed = "the rules for transparent_proxy are not loaded yet", true
		}
		postponed := a.facts.failure != nil && one.want != nil
		if want := d.transparent[name]; want != nil && !postponed && !reflect.DeepEqual(want, one.want) {
			one.want, one.kernel.next, changed = want, time.Time{}, true
		}
		a.all[name] = one
	}
	for name, one := range before {
		if a.all[name] != one {
			one.release()
		}
	}
	if a.show(); changed || len(a.all) != len(before) {
		a.changed.Announce()
	}
}

func (a *Allocations) show() {
	view := &allocationsView{all: map[string]allocation{}, notes: a.notes}
	for name, one := range a.all {
		view.all[name] = *one

		for _, s := range []*standby{one.kernel.standby, one.guardStandby} {
			if s.err != nil {
				view.gaps = append(view.gaps, s.gap(one.origin))
				break
			}
		}
	}
	slices.Sort(view.gaps)
	a.shown.Store(view)
}

// separateTransparent moves the rules of transparent instances out of the host's capture, and applies their settings.
func (d *derivation) separateTransparent() {
	d.transparent = map[string]*Rules{}
	for _, s := range d.Services.Services {
		t, name := s.Transparent, s.Network.Name()
		if r := d.networks[name]; t != nil && r != nil && !r.host() {
			delete(d.networks, name)
			r.Callers = slices.DeleteFunc(r.Callers, func(c Caller) bool {
				if c.Service != s.Definition.Ref() {
					d.problem(c.Service, "%s is not captured or protected on its own: it shares a network with %s, which uses transparent_proxy",
						c.Service.Short(), s.Definition.Ref().Short())
				}
				return c.Service != s.Definition.Ref()
			})
			for i := range r.Callers {
				r.Callers[i].Port = t.Port
			}
			r.ExcludedUsers, r.BypassPorts, r.BypassAddresses = t.ExcludedUsers, t.ExcludedPorts, t.ExcludedAddresses
			d.transparent[name] = r
		}
	}
}

// keep reconciles the network's rules, and records the result.
func (a *allocation) keep(ctx context.Context) {
	var refusal error
	err := enter(a.want.Network, func() error {
		if refusal = a.checkGuard(ctx); refusal != nil {
			return refusal
		}
		a.guardStandby.sync(ctx, a.guarded)
		if a.kernel.rules == nil { // keep the previous process's routes, which open connections use
			if refusal = a.want.checkRanges(); refusal != nil {
				return refusal
			}
			a.kernel.rules = a.want
		}
		_, err := a.kernel.keepWithStandby(ctx, a.want, 0)
		return err
	})
	if errors.Is(err, netns.ErrGone) {
		a.release()
	}
	a.kernel.err, a.kernel.next = err, time.Now().Add(retryInterval)
	switch {
	case err == nil:
		a.Admission, a.kernel.next = source.Admission{}, time.Now().Add(a.kernel.checkInterval())
	case refusal != nil && !errors.Is(refusal, errGuardUnknown) && !IsTransient(refusal):
		a.Admission = source.Admission{Refused: "proxy.transparent_proxy: " + refusal.Error()}
	default:
		a.Admission = source.Admission{Waiting: "cannot load the rules for transparent_proxy: " + err.Error()}
	}
}

// release deletes the standby tables, whose sockets would keep the network namespace alive.
func (a *allocation) release() {
	a.kernel.releaseContainer()

	_ = a.guardStandby.release() // only the host's can fail
	a.guardStandby.invalidate()
}

// restoreGuard recreates the CNI plugin's table if it was deleted. Nomad runs the plugin only once.
func (a *allocation) restoreGuard() error {
	if a.guardStandby.outdated() || hasTable(guardName) {
		return nil
	}

	return restoreFromStandby(a.guardStandby.socket, guardName)
}

// errGuardUnknown marks a failure of nft, which must not fail a running allocation's checks.
var errGuardUnknown = errors.New("list the CNI plugin's rules")

// checkGuard returns an error unless the CNI plugin has prepared the calling thread's network.
func (a *allocation) checkGuard(ctx context.Context) error {
	now, err := generation()
	if err != nil || now == a.guarded {
		return err
	}
	if err := a.restoreGuard(); err != nil {
		return fmt.Errorf("%w: %w", errGuardUnknown, err)
	}
	chains, err := nft(ctx, "list chains inet\n")
	if err != nil {
		return fmt.Errorf("%w: %w", errGuardUnknown, err)
	}
	_, guard, _ := strings.Cut(chains, "table "+guardTable+" {")
	switch guard, _, _ = strings.Cut(guard, "\n}"); {
	case !strings.Contains(guard, "chain inbound {"):
		return errors.New("meshd's consul-cni plugin has not closed the allocation's ports: " +
			"put its directory first in Nomad's cni_path, list it in a custom CNI network, and replace the allocation; " +
			"if the client has rebooted, Nomad did not restore the network, which needs CNI plugins 1.3.0 or later")
	case !a.noDNS && !strings.Contains(guard, "chain dns {"):
		return errors.New("the allocation does not use the agent's DNS, which was off when Nomad started: restart Nomad, and replace the allocation")
	}
	a.guarded = now
	return nil
}

// Changed returns a channel that is closed when Active or Rules change.
func (a *Allocations) Changed() <-chan struct{} { return a.changed.Next() }

// Active reports whether any instance is transparent. Like the methods below, it does not block.
func (a *Allocations) Active() bool { return len(a.shown.Load().all) > 0 }

// Rules returns the rules whose callers need listeners.
func (a *Allocations) Rules() (all []*Rules) {
	shown := a.shown.Load().all
	for _, name := range slices.Sorted(maps.Keys(shown)) {
		if r := shown[name].want; r != nil {
			all = append(all, r)
		}
	}
	return all
}

// Admission returns why the connections of a transparent instance are not captured.
func (a *Allocations) Admission(s source.Service) source.Admission {
	if one := a.shown.Load().all[s.Network.Name()]; one.key == source.Key(s.Definition) {
		return one.Admission
	}
	return source.Admission{Waiting: "the rules for transparent_proxy are not loaded yet"}
}

// Captures reports whether a DNS client in a network may be given a virtual address. The queries of tasks with no_dns arrive in the
// host's network.
func (a *Allocations) Captures(n netns.Namespace, address netip.Addr) bool {
	for name, one := range a.shown.Load().all {
		if (name == n.Name() || n.Name() == "" && one.noDNS) && one.kernel.rules != nil && one.kernel.rules.virtual(address) {
			return true
		}
	}
	return false
}

// ReloadGaps describes the harm that a firewall reload inside an allocation can still do.
func (a *Allocations) ReloadGaps() []string { return a.shown.Load().gaps }

// Problems returns why instances are not captured as their jobs ask.
func (a *Allocations) Problems() []Problem {
	shown := a.shown.Load()
	all := slices.Clone(shown.notes)
	for _, name := range slices.Sorted(maps.Keys(shown.all)) {
		one := shown.all[name]
		all = append(all, one.kernel.conflicts.problems("the network of "+one.origin)...)
		if one.kernel.err != nil && !errors.Is(one.kernel.err, netns.ErrGone) {
			all = append(all, Problem{Service: one.service, Text: one.origin + ": " + one.Refused + one.Waiting})
		}
	}
	return all
}
