package roles

import (
	"context"
	"log/slog"
	"maps"
	"net"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/meshd/meshd/ca"
	"github.com/meshd/meshd/ca/spiffe"
	"github.com/meshd/meshd/internal/changes"
	"github.com/meshd/meshd/internal/retry"
	"github.com/meshd/meshd/proxy"
)

const (
	// settleTime is how long servers that have returned may need to hear from every live node, and to expire the others' leases.
	settleTime = 30 * time.Second
	// suspectTime is how long a failed call keeps probes running. By then, a lost connection to the servers has been noticed.
	suspectTime = 10 * time.Second
	// publishGap coalesces the changes that a burst of responses causes.
	publishGap = 20 * time.Millisecond
)

// Config configures a Tracker.
type Config struct {
	Log *slog.Logger
	// Dial connects to another proxy.
	Dial func(ctx context.Context, network, address string) (net.Conn, error)
	// AskAgent queries the local agent. If it is nil, the agent counts as down.
	AskAgent func(context.Context, proxy.RoleQuery) (proxy.RoleStatus, error)
	// Store may be nil.
	Store Store
}

// hostPlan is the agent's plan and the host's certificates. It is immutable.
type hostPlan struct {
	proxy.Config

	leaves []*ca.Leaf
}

func (p *hostPlan) leaf(id spiffe.ID) *ca.Leaf {
	index := slices.IndexFunc(p.leaves, func(leaf *ca.Leaf) bool { return leaf.ID() == id })
	if index < 0 {
		return nil
	}

	return p.leaves[index]
}

// Tracker sends and serves the role probes of one proxy. While the plan can be trusted, it has no connections or timers. It is safe
// for concurrent use.
type Tracker struct {
	cfg       Config
	plan      atomic.Pointer[hostPlan]
	probers   atomic.Int64
	status    chan cachedStatus // holds one value, except while a goroutine uses it
	evaluated changes.Signal
	changed   changes.Signal // a verdict has changed
	revision  atomic.Uint64  // counts those changes

	mu          sync.Mutex
	groups      map[groupKey]*group
	detached    bool
	agentHung   bool
	onlineSince time.Time // zero while offline
	loaded      bool
	saved       map[Record]bool
}

// NewTracker returns a Tracker with an empty plan.
func (cfg Config) NewTracker() *Tracker {
	t := &Tracker{cfg: cfg, status: make(chan cachedStatus, 1), groups: map[groupKey]*group{}}
	t.plan.Store(&hostPlan{})
	t.status <- cachedStatus{}

	return t
}

// Update replaces the plan and the certificates.
func (t *Tracker) Update(plan proxy.Config, leaves []*ca.Leaf) {
	t.mu.Lock()
	defer t.mu.Unlock()

	t.load()
	t.plan.Store(&hostPlan{Config: plan, leaves: leaves})

	groups := map[groupKey]*group{}

	for i := range plan.Clusters {
		cluster := &plan.Clusters[i]
		if cluster.Roles == nil || cluster.Denied != "" {
			continue
		}

		key := groupKey{cluster.Roles.Source, cluster.Service}
		if groups[key] == nil {
			groups[key] = updateGroup(t.groups[key], cluster.Roles)
		}

		groups[key].noteReturning(cluster.Roles.Candidates)
	}

	t.groups = groups
	t.evaluate()
}

// updateGroup gives a group, which may be nil, the instances of a new plan.
func updateGroup(g *group, planned *proxy.ClusterRoles) *group {
	if g == nil {
		g = newGroup()
	}

	members := make(map[memberKey]*member, len(planned.Candidates))

	for _, candidate := range planned.Candidates {
		key := keyOf(candidate.RoleMember)
		if known, ok := g.members[key]; ok {
			members[key] = known.withRecord(candidate.RoleMember)
		} else {
			members[key] = newMember(candidate.RoleMember)
		}
	}

	g.declared, g.members = planned.Declared, members
	g.returning = map[memberKey]bool{}
	g.inPeers = planned.InPeers.Claimed
	maps.DeleteFunc(g.takenOver, func(role string, _ bool) bool { return !slices.Contains(g.inPeers, role) })

	return g
}

// SetFollowing records whether the proxy runs the latest plan of an attached agent.
func (t *Tracker) SetFollowing(following bool) {
	t.mu.Lock()
	defer t.mu.Unlock()

	t.detached = !following
	t.agentHung = t.agentHung && !following
	t.evaluate()
}

// Suspect reports a call that reached no instance. That can be the first sign of a hung agent, or of servers that have gone silent.
func (t *Tracker) Suspect(source, service spiffe.ID) {
	if t.plan.Load().Roles == nil {
		return
	}

	t.mu.Lock()
	defer t.mu.Unlock()

	g := t.groups[groupKey{source, service}]
	if g == nil {
		return
	}

	g.suspectUntil = time.Now().Add(suspectTime)
	if g.verdicts == nil {
		t.evaluate()
	}
}

// evaluate brings all verdicts up to date. t.mu must be held.
func (t *Tracker) evaluate() {
	view := t.updateView()

	for key, g := range t.groups {
		before, takenOver := g.verdicts, maps.Clone(g.takenOver)
		g.verdicts = g.decide(view)

		if !maps.Equal(before, g.verdicts) || !maps.Equal(takenOver, g.takenOver) {
			t.logChanges(key, g, before)
			t.revision.Add(1)
			t.changed.Announce()
		}
	}

	t.evaluated.Announce()
}

func (t *Tracker) updateView() viewState {
	host := t.plan.Load().Roles
	if t.detached || host != nil && (host.Offline || t.agentHung) {
		t.onlineSince = time.Time{}
		return viewOffline
	}

	if t.onlineSince.IsZero() {
		t.onlineSince = time.Now()
	}

	if time.Since(t.onlineSince) < settleTime {
		return viewRecovering
	}

	return viewSettled
}

// logChanges is an operator's only record of a failover while the servers are down.
func (t *Tracker) logChanges(key groupKey, g *group, before map[memberKey]verdict) {
	for at, now := range g.verdicts {
		was, known := before[at]
		if !known || was.claimed == now.claimed && was.serves == now.serves {
			continue
		}

		t.cfg.Log.Info("instance role changed",
			slog.String("source", serviceName(key.source).Short()), slog.String("service", serviceName(key.service).Short()),
			slog.String("node", at.node), slog.String("instance", at.instance),
			slog.String("claims", now.claimed), slog.String("serves", now.serves), slog.Bool("superseded", g.members[at].Superseded))
	}
}

// Run sends probes whenever they are needed, until ctx is done. It calls publish, from one goroutine, after Resolved has changed.
func (t *Tracker) Run(ctx context.Context, publish func(context.Context)) {
	var tasks sync.WaitGroup
	defer tasks.Wait()

	follow := func(source changes.Source, react func(context.Context)) {
		tasks.Go(func() { _ = changes.Follow(react, source)(ctx) }) // it always returns nil
	}

	running := map[*member]context.CancelFunc{}

	follow(t.evaluated.Next, func(ctx context.Context) { t.reconcileProbers(ctx, running, &tasks) })
	follow(t.evaluated.Next, t.save)
	follow(t.changed.Next, func(ctx context.Context) {
		if t.revision.Load() > 0 {
			publish(ctx)
			retry.Sleep(ctx, publishGap)
		}
	})

	t.pollAgent(ctx)
}

// reconcileProbers runs one prober for each member of a group that needs probes.
func (t *Tracker) reconcileProbers(ctx context.Context, running map[*member]context.CancelFunc, tasks *sync.WaitGroup) {
	t.mu.Lock()
	defer t.mu.Unlock()

	obsolete := maps.Clone(running)

	var delay time.Duration

	for key, g := range t.groups {
		for at := range g.verdicts {
			m := g.members[at]
			delete(obsolete, m)

			if running[m] == nil {
				running[m] = t.startProber(ctx, key, m, delay, tasks)
				delay += probeSpacing
			}
		}
	}

	for m, cancel := range obsolete {
		cancel()
		delete(running, m)
	}

	t.probers.Store(int64(len(running)))
}

func (t *Tracker) startProber(ctx context.Context, key groupKey, m *member, delay time.Duration, tasks *sync.WaitGroup) context.CancelFunc {
	ctx, cancel := context.WithCancel(ctx)
	p := &prober{tracker: t, group: key, target: m.planned}

	tasks.Go(func() { p.run(ctx, delay, func(claim Claim) { t.observe(m, claim) }) })

	return cancel
}

func (t *Tracker) observe(m *member, claim Claim) {
	t.mu.Lock()
	defer t.mu.Unlock()

	before := *m
	m.observe(claim)

	if *m != before {
		t.evaluate()
	}
}

// pollAgent queries the agent while probes are running, and once more afterward. That passes the verdicts to its DNS server, detects a
// hung agent, and re-evaluates the rules that depend on time.
func (t *Tracker) pollAgent(ctx context.Context) {
	wasProbing := false

	for ctx.Err() == nil {
		changed := t.changed.Next()
		probing := len(t.resolvedRoles()) > 0

		var due <-chan time.Time

		if probing || wasProbing {
			_, responded := t.askAgent(ctx)

			t.mu.Lock()
			t.agentHung = probing && !responded
			t.evaluate()
			t.mu.Unlock()

			due = time.After(probeInterval)

			retry.Sleep(ctx, publishGap)
		}

		wasProbing = probing

		select {
		case <-ctx.Done():
		case <-changed:
		case <-due:
		}
	}
}
