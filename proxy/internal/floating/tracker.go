package floating

import (
	"context"
	"errors"
	"log/slog"
	"maps"
	"net"
	"net/netip"
	"slices"
	"sync"
	"time"

	"github.com/meshd/meshd/ca/spiffe"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/changes"
)

// idleTimeout is how long watches outlast the last connection to their addresses, at least.
const idleTimeout = time.Minute

// ErrVacant means that an address floats, and no instance has it.
var ErrVacant = errors.New("no instance has the floating address")

// Instance identifies an instance within its service.
type Instance struct{ Node, ID string }

// Key identifies one port of a service, as one local service calls it.
type Key struct {
	Source, Service spiffe.ID
	PortName        string
	Port            uint16
}

// Group is a set of addresses, and the instances that could hold them.
type Group struct {
	Instances []Instance
	// Recorded has the instance that the adoption names for each address. It is zero if that instance isn't registered.
	Recorded map[netip.Addr]Instance
	// Floating is true for the addresses that the adoption records as floating.
	Floating map[netip.Addr]bool
}

// serviceAddress is an adopted IP address of a service, for all of its ports and callers.
type serviceAddress struct {
	service spiffe.ID
	ip      netip.Addr
}

// Config configures a Tracker. All fields but Store are required.
type Config struct {
	Log *slog.Logger
	// Dial opens a connection that has negotiated ALPN with an instance that has proved the service's identity. It returns
	// ErrUnsupported for Envoy.
	Dial func(context.Context, Key, Instance) (net.Conn, error)
	// Warn receives the current warnings whenever they change. It must not block.
	Warn func([]catalog.Problem)
	// Store keeps the addresses that are known to float. If it is nil, the next process doesn't know them.
	Store Store
}

// Tracker follows the floating addresses that a proxy's callers use. Without calls, it has no connections or timers. It is safe for
// concurrent use.
type Tracker struct {
	cfg   Config
	tasks sync.WaitGroup

	mu         sync.Mutex
	groups     map[Key]*group
	evidence   map[serviceAddress]*evidence // outlasts the groups, which come and go with the plan
	trustEpoch uint64
	warnings   []catalog.Problem
	closed     bool

	saved  map[Record]bool // what the store is known to contain
	saving bool
	called bool // Acquire has been called
}

// group is the state of a Group. Tracker.mu guards it.
type group struct {
	key       Key
	members   members
	addresses map[netip.Addr]*address
	decided   changes.Signal

	users    int // leases, and calls that wait for one
	lastUsed time.Time
	started  time.Time
	timer    *time.Timer // nil without watches
}

// NewTracker returns a Tracker without groups.
func (cfg Config) NewTracker() *Tracker {
	return &Tracker{cfg: cfg, evidence: map[serviceAddress]*evidence{}, saved: map[Record]bool{}}
}

// Update replaces the groups. A new trustEpoch reopens the watches, so that their certificates are verified again.
func (t *Tracker) Update(planned map[Key]Group, trustEpoch uint64) {
	t.mu.Lock()
	defer t.mu.Unlock()

	if t.groups == nil {
		t.restore()
	}

	before, trustChanged := t.groups, trustEpoch != t.trustEpoch
	t.groups, t.trustEpoch = make(map[Key]*group, len(planned)), trustEpoch

	t.updateEvidence(planned)
	t.saveSoon()

	for key, plan := range planned {
		g := before[key]
		if g == nil {
			g = &group{key: key, members: members{}}
		}

		t.groups[key] = g
		g.setInstances(plan.Instances)

		if addressesChanged := g.setAddresses(plan.Recorded, t.evidence); g.timer != nil {
			if addressesChanged || trustChanged {
				g.closeWatches()
				g.started = time.Now()
			}

			t.openWatches(g)
		}
	}

	for key, g := range before {
		switch {
		case t.groups[key] != nil:
		case g.users > 0: // open connections follow their addresses again once instances return
			g.setInstances(nil)
			t.groups[key] = g
		default:
			g.stop()
		}
	}

	t.publishWarnings()
}

// updateEvidence applies the adoptions' records. One port is enough, because withdrawn ports have no record.
func (t *Tracker) updateEvidence(planned map[Key]Group) {
	declared := map[serviceAddress]bool{}

	for key, plan := range planned {
		for ip := range plan.Recorded {
			adopted := serviceAddress{key.Service, ip}
			declared[adopted] = declared[adopted] || plan.Floating[ip]
		}
	}

	for adopted, floats := range declared {
		if t.evidence[adopted] == nil {
			t.evidence[adopted] = &evidence{}
		}

		t.evidence[adopted].declare(floats)
	}
}

func (g *group) setInstances(instances []Instance) {
	maps.DeleteFunc(g.members, func(instance Instance, m *member) bool {
		removed := !slices.Contains(instances, instance)
		if removed {
			m.closeWatch()
		}

		return removed
	})

	for _, instance := range instances {
		if g.members[instance] == nil {
			g.members[instance] = &member{}
		}
	}
}

// setAddresses reports whether an address is new, so that the watches don't cover it.
func (g *group) setAddresses(recorded map[netip.Addr]Instance, known map[serviceAddress]*evidence) (added bool) {
	before := g.addresses
	g.addresses = make(map[netip.Addr]*address, len(recorded))

	for ip, instance := range recorded {
		a := before[ip]
		if a == nil {
			a, added = &address{ip: ip, leases: map[*Lease]bool{}}, true
		}

		a.recorded, a.evidence = instance, known[serviceAddress{g.key.Service, ip}]
		g.addresses[ip] = a
	}

	return added
}

// Acquire returns a lease on the instance that gets a new connection to an address. It blocks for a few seconds at most while that is
// undecided, and fails with ErrVacant or ctx's error. The lease is nil if the address isn't in the group.
func (t *Tracker) Acquire(ctx context.Context, key Key, ip netip.Addr) (*Lease, error) {
	t.mu.Lock()
	defer t.mu.Unlock()

	// In a reload, the previous process keeps serving, and learning, after this one has got its first plan.
	if !t.called {
		t.called = true
		t.restore()
	}

	for ctx.Err() == nil {
		g := t.groups[key]
		if t.closed || g == nil || g.addresses[ip] == nil {
			return nil, nil
		}

		g.users++
		g.lastUsed = time.Now()

		if g.timer == nil {
			t.start(g) //nolint:contextcheck // watches outlive the call
		}

		if a := g.addresses[ip]; a.undecidedUntil.IsZero() {
			if a.doubt == vacant {
				g.users--
				return nil, ErrVacant
			}

			lease := &Lease{Instance: a.holder, tracker: t, group: g, address: a}
			a.leases[lease] = true

			return lease, nil
		}

		decided := g.decided.Next()
		t.mu.Unlock()

		select {
		case <-decided:
		case <-ctx.Done():
		}

		t.mu.Lock()
		g.users--
	}

	return nil, ctx.Err()
}

// Close closes all watches, and waits for them.
func (t *Tracker) Close() {
	t.mu.Lock()
	t.closed = true

	for _, g := range t.groups {
		g.stop()
	}

	t.mu.Unlock()
	t.tasks.Wait()
}

func (t *Tracker) start(g *group) {
	g.started = time.Now()
	g.timer = time.AfterFunc(idleTimeout, func() { t.wake(g) })
	t.openWatches(g)
}

// wake handles a group's deadlines.
func (t *Tracker) wake(g *group) {
	t.mu.Lock()
	defer t.mu.Unlock()

	switch {
	case g.timer == nil:
	case g.users == 0 && time.Since(g.lastUsed) >= idleTimeout:
		g.stop()
		t.publishWarnings()
	default:
		t.evaluate(g)
	}
}

func (g *group) stop() {
	if g.timer == nil {
		return
	}

	g.timer.Stop()
	g.timer = nil
	g.closeWatches()
	g.decided.Announce()

	for _, a := range g.addresses {
		a.doubt, a.conflictSince, a.vacantSince = noDoubt, time.Time{}, time.Time{}
	}
}

func (g *group) closeWatches() {
	for _, m := range g.members {
		m.closeWatch()
	}
}

func (m *member) closeWatch() {
	if m.cancel != nil {
		m.cancel()
	}

	*m = member{held: m.held}
}

// openWatches opens the missing watches.
func (t *Tracker) openWatches(g *group) {
	asked := slices.SortedFunc(maps.Keys(g.addresses), netip.Addr.Compare)

	for instance, m := range g.members {
		if m.cancel != nil {
			continue
		}

		ctx, cancel := context.WithCancel(context.Background())
		m.cancel, m.doubts = cancel, make(chan struct{}, 1)

		w := watch{
			log:    t.cfg.Log.With(slog.String("node", instance.Node), slog.String("instance", instance.ID)),
			dial:   func(ctx context.Context) (net.Conn, error) { return t.cfg.Dial(ctx, g.key, instance) },
			report: func(held []netip.Addr, err error) { t.observe(ctx, g, m, held, err) },
			asked:  asked, doubts: m.doubts,
		}

		t.tasks.Go(func() { w.run(ctx) })
	}

	t.evaluate(g)
}

// observe records a response or a failure of the watch that runs under ctx.
func (t *Tracker) observe(ctx context.Context, g *group, m *member, held []netip.Addr, err error) {
	t.mu.Lock()
	defer t.mu.Unlock()

	if ctx.Err() != nil {
		return
	}

	// A watch is silent while nothing changes, and so is a dead host. When an address moves, the other instances must show which it is.
	if err == nil && (!slices.Equal(held, m.held) || !m.live && len(held) > 0) {
		m.held = held
		g.doubtOthers(m)
	}

	m.probed, m.live, m.unsupported = true, err == nil, errors.Is(err, ErrUnsupported)
	t.evaluate(g)
}

func (g *group) doubtOthers(except *member) {
	for _, m := range g.members {
		if m != except {
			m.ping()
		}
	}
}

func (m *member) ping() {
	select {
	case m.doubts <- struct{}{}:
	default:
	}
}

// evaluate brings the holders of a watched group up to date, and schedules its next deadline.
func (t *Tracker) evaluate(g *group) {
	now := time.Now()
	next := now.Add(idleTimeout)
	doubtChanged := false

	for _, a := range g.addresses {
		holder, doubt := a.holder, a.doubt

		for _, lease := range a.decide(g.members, g.started, now) {
			lease.revoke()
		}

		if holder != a.holder && holder != (Instance{}) && a.holder != (Instance{}) {
			t.cfg.Log.Info("adopted address moved", slog.String("address", a.ip.String()), slog.String("service", serviceName(g.key).Short()),
				slog.String("from", holder.Node), slog.String("to", a.holder.Node))
		}

		if !a.undecidedUntil.IsZero() && a.undecidedUntil.Before(next) {
			next = a.undecidedUntil
		}

		doubtChanged = doubtChanged || doubt != a.doubt
	}

	if idleAt := g.lastUsed.Add(idleTimeout); idleAt.After(now) && idleAt.Before(next) {
		next = idleAt
	}

	g.timer.Reset(next.Sub(now))
	g.decided.Announce()
	t.saveSoon()

	if doubtChanged {
		t.publishWarnings()
	}
}
