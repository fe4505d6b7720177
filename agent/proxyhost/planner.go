package proxyhost

import (
	"cmp"
	"context"
	"log/slog"
	"maps"
	"os"
	"slices"
	"sync"
	"time"

	"github.com/meshd/meshd/agent/capture"
	"github.com/meshd/meshd/agent/netns"
	"github.com/meshd/meshd/agent/plan"
	"github.com/meshd/meshd/agent/source"
	"github.com/meshd/meshd/agent/view"
	"github.com/meshd/meshd/ca"
	"github.com/meshd/meshd/internal/listdiff"
	"github.com/meshd/meshd/proxy"
	"github.com/meshd/meshd/proxy/feed"
)

const (
	// PlanGap is the minimum time between two plans, so that rapid changes are coalesced into one plan.
	PlanGap = 20 * time.Millisecond
	// SocketRetry is the wait before a socket that could not be opened is tried again.
	SocketRetry = time.Second
	// startTimeout is how long a new workload's first connections wait for its certificate and endpoints.
	// After that, they get an error with the reason.
	startTimeout = 5 * time.Second
)

// planner builds the plan for the host's proxy and sends it, along with the certificates and sockets.
// It is owned by the planProxy goroutine.
type planner struct {
	m       *Manager
	sockets sockets
	step    ca.Step
	revoked revokedKeys
	// revokedCallers is the value of proxy.Config.RevokedCallers.
	revokedCallers []proxy.RevokedCaller
	// proxyless is the time since which no proxy has been accepting connections, or zero if one is.
	proxyless time.Time
	// suspended is set while the plan is empty because of Config.Suspended.
	suspended bool

	// settled is set if the last full round left nothing to do. triggers and processes are from the start of that round.
	settled   bool
	triggers  []<-chan struct{}
	processes []feed.ProxyStatus

	builder  plan.Incremental
	fitter   plan.PolicyFitter
	finished finished

	// The last inputs and results, to notice changes.
	inputs plan.Inputs
	config proxy.Config // the newest plan that is not known to be invalid
	ready  map[string]bool
	made   bool          // config is set
	fed    *proxy.Config // the part of config that was sent to the proxy
	// origin and fedOrigin identify the content that config and fed were built from.
	origin, fedOrigin feed.Origin
	// services come from the last full round. unannounced has the instances whose announcement may be out of date, as of announcedView.
	services      []source.Service
	unannounced   map[string]bool
	announcedView *view.Snapshot
	holds         holds
	logged        []plan.Problem
	leaves        []*ca.Leaf
	passed        map[string]*os.File
	passedFor     []proxy.Listener // the listeners of fed when passed was computed
}

func newPlanner(m *Manager) *planner {
	return &planner{m: m, sockets: newSockets(m.cfg.Log, m.cfg.Metrics), holds: newHolds(), unannounced: map[string]bool{}}
}

// makePlanUnlessSuspended is like makePlan, but gives a suspended proxy an empty plan. That closes its listeners and connections, and
// replaces its cached plan, so it stays suspended without the agent.
func (p *planner) makePlanUnlessSuspended(ctx context.Context, services *source.Snapshot) {
	suspended := p.m.cfg.Suspended()
	if suspended != p.suspended {
		p.suspended = suspended
		p.made = false
	}

	p.readInputs(services)
	p.makePlan(ctx)

	if suspended {
		p.config = proxy.Config{}
		p.origin = feed.Origin{}
		p.made = true
	}
}

// readInputs collects everything that the next plan depends on.
func (p *planner) readInputs(services *source.Snapshot) {
	m := p.m
	in := m.cfg.Settings
	in.TrustDomain, in.Bundle = m.cfg.Identity.TrustDomain(), m.cfg.Identity.ProxyRoots()
	in.Definitions, in.View = services.Definitions, m.cfg.View.Snapshot()
	in.Bundle = p.revoked.addTo(in.Bundle, in.View)
	if m.cfg.Envoy { // the view was read after the roots, so it knows the owners of their keys too
		p.revokedCallers = revokedCallers(in.Bundle, in.View, p.revokedCallers)
	}
	in.Places, in.Uses = m.cfg.Places(services), m.cfg.Uses(services)
	in.Captured, in.Listing = m.captured(), m.cfg.Listing(in.View)
	if m.cfg.Dialed != nil { // first, so that a selector's port is always among the swapped ones
		in.Dialed = m.cfg.Dialed()
	}
	in.SwappedPorts = m.swappedPorts()
	if m.cfg.Stages != nil {
		state := m.cfg.Stages.State()
		in.Adopted, in.Routed = state.Addresses(), state.RoutedServices()
	}
	in.Offline = m.cfg.Offline != nil && m.cfg.Offline()
	if !m.cfg.Envoy { // Envoy drains a removed instance's connections by itself
		in.Departed = services.DepartedServices()
	}
	p.inputs = in
	p.ready = m.cfg.Ready(services)
}

// makePlan brings the plan up to date with the inputs.
func (p *planner) makePlan(ctx context.Context) {
	m := p.m
	config, problems := p.builder.Build(p.inputs)
	config.RevokedCallers = p.revokedCallers
	p.finished = p.finish(config)
	problems = slices.Concat(problems, p.finished.oversized, p.finished.gaps)

	if p.finished.invalid == "" {
		p.config, p.origin = p.finished.config, feed.Origin(p.inputs.View.Confirmation())
		p.made = true
	}

	m.mu.Lock()
	defer m.mu.Unlock()
	if _, connected := m.cfg.View.Age(); connected && !slices.Equal(problems, p.logged) { // before the first connection everything is missing
		for _, one := range problems {
			if !slices.Contains(p.logged, one) {
				level := slog.LevelWarn
				if one.Waiting {
					level = slog.LevelInfo
				}
				m.cfg.Log.Log(ctx, level, "omitted from the proxy configuration", slog.String("where", proxy.Describe(one.Where)), slog.String("what", one.What))
			}
		}
		p.logged = problems
	}
	m.state.Position, m.state.Problems = config.Position, problems
}

// refuse records why the latest plan is not in effect; an empty cause means that it is. The Manager's mutex must be held.
func (p *planner) refuse(ctx context.Context, cause string) {
	if cause != "" && cause != p.m.state.Refused {
		p.m.cfg.Log.ErrorContext(ctx, "the latest proxy configuration is invalid; keeping the previous one", slog.String("cause", cause))
	}
	p.m.state.Refused = cause
}

// noteServices finds the instances that have changed since the last full round.
func (p *planner) noteServices(services *source.Snapshot) {
	var removed []*source.Service

	for old, s := range source.Diff(p.services, services.Services) {
		p.unannounced[source.Key(cmp.Or(s, old).Definition)] = true
		p.holds.add(s)
		removed = append(removed, old)
	}

	// This comes last, so that a listener keeps its state when it passes to another instance.
	for _, old := range removed {
		p.holds.remove(old)
	}

	p.services = services.Services
}

// passPlan sends the plan to the proxy, minus the listeners in without, if it differs from the last one sent.
func (p *planner) passPlan(ctx context.Context, without map[string]bool) {
	m, config := p.m, p.config
	if len(without) > 0 {
		config.Listeners = slices.DeleteFunc(slices.Clone(config.Listeners), func(l proxy.Listener) bool { return without[l.Name] })
		if listdiff.EqualLists(config.Listeners, p.fedListeners()) {
			config.Listeners = p.fedListeners()
		}
	}
	if p.step.Drain {
		config.Leaving = p.step.Leaving
	}

	refused := p.finished.invalid
	sent := p.fed != nil && p.origin == p.fedOrigin && config.Position == p.fed.Position && sameContent(config, *p.fed)
	if p.made && !sent {
		if err := m.cfg.Feed.SetPlanFrom(m.cfg.ID, config, p.origin); err != nil {
			refused = cmp.Or(refused, err.Error())
		} else {
			p.fed, p.fedOrigin = &config, p.origin
		}
	}

	m.mu.Lock()
	defer m.mu.Unlock()
	p.refuse(ctx, refused)
	if p.fed != nil {
		m.state.Config = *p.fed
	}
}

// passKeys sends the certificates to the proxy if they have changed.
func (p *planner) passKeys(ctx context.Context) {
	leaves := p.withLeavesInUse(p.m.cfg.Leaves())
	if p.leaves != nil && slices.Equal(leaves, p.leaves) {
		return
	}
	if p.step.ID != "" && !slices.Equal(leaves, p.leaves) {
		p.fed = nil // resend the plan: a proxy that acknowledges it has these keys
	}
	p.leaves = leaves
	if err := p.m.cfg.Feed.SetKeys(p.m.cfg.ID, leaves); err != nil {
		p.m.cfg.Log.ErrorContext(ctx, "cannot send certificates to the proxy", slog.Any("error", err))
	}
}

// passSockets opens the plan's listening sockets and sends them to the proxy if they have changed. It
// reports whether any couldn't be opened.
func (p *planner) passSockets(ctx context.Context, services *source.Snapshot) (failed bool) {
	m := p.m
	if m.cfg.NoSockets || m.cfg.Envoy { // Envoy opens its own sockets
		return false
	}
	pids := []int{}
	for _, s := range m.cfg.Feed.Status() {
		pids = append(pids, s.PID)
	}

	offered := func(name string) *os.File {
		socket, err := m.cfg.Feed.Socket(m.cfg.ID, name)
		if err != nil {
			m.cfg.Log.ErrorContext(ctx, "cannot take over the proxy's sockets", slog.Any("error", err))
		}

		return socket
	}

	p.sockets.networks = sync.OnceValue(func() map[string]netns.Namespace { return networksOf(services, m.cfg.CaptureRules()) })
	listeners, unsettled := p.servedListeners()
	changed := p.sockets.update(ctx, listeners, offered, pids)

	if changed || !listdiff.Identical(p.passedFor, p.fedListeners()) {
		p.passedFor = p.fedListeners()

		if all := p.socketsToPass(); !maps.Equal(p.passed, all) {
			if err := m.cfg.Feed.SetSockets(m.cfg.ID, all); err != nil {
				m.cfg.Log.ErrorContext(ctx, "cannot pass sockets to the proxy", slog.Any("error", err))
			}
			p.passed = all
		}
	}

	if changed {
		statuses := p.sockets.list()

		m.mu.Lock()
		m.state.Listeners = statuses
		m.mu.Unlock()
	}

	return unsettled || len(p.sockets.missing) > 0
}

// networksOf returns the networks that the plan can refer to, by name.
func networksOf(services *source.Snapshot, captured []*capture.Rules) map[string]netns.Namespace {
	networks := map[string]netns.Namespace{}

	for i := range services.Services {
		// If containers share a network, a stopping container's path to it may no longer be valid.
		s := &services.Services[i]
		if _, known := networks[s.Network.Name()]; !known || !s.Drain {
			networks[s.Network.Name()] = s.Network
		}
	}

	for _, r := range captured {
		if _, known := networks[r.Network.Name()]; !known {
			networks[r.Network.Name()] = r.Network
		}
	}

	return networks
}
