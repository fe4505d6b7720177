package dataplane

import (
	"cmp"
	"fmt"
	"maps"
	"reflect"
	"slices"
	"strings"
	"time"

	"github.com/meshd/meshd/ca"
	"github.com/meshd/meshd/ca/spiffe"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/listdiff"
	"github.com/meshd/meshd/proxy"
	"github.com/meshd/meshd/proxy/flow"
	"github.com/meshd/meshd/proxy/internal/appdial"
)

// A compilation's work is counted in endpoints.
const (
	maxQuickWork = 1000 // roughly a millisecond
	workPerUnit  = 20
)

// compileOptions say what a compilation may assume.
type compileOptions struct {
	// all treats every entry of the plan as changed.
	all bool
	// endpointsOnly promises that the agent has changed nothing but endpoints. The compiler clears it if that can affect open
	// connections after all.
	endpointsOnly bool
	// beforeSlowWork is as in Updater. It may be nil.
	beforeSlowWork func()
}

// compiler derives the snapshot s from before. It finds the plan entries that differ, and recompiles the units that depend on them.
// s starts as a shallow copy, so a map must be cloned before it is modified.
type compiler struct {
	compileOptions
	plane     *Plane
	s, before *snapshot
	now       time.Time
	work      int

	dirty    map[any]*unit     // the units to compile or remove, by ID
	current  *unit             // the one being compiled
	created  map[any]*resource // those that the graph doesn't have yet
	renamed  map[string]string // the previous names of the listeners that this plan repoints
	override *proxy.Cluster    // replaces the cluster with its name; see keepHTTP

	// These describe the result.
	touched  map[string]bool          // the clusters that s doesn't share with before
	inbounds map[string]*inboundRoute // the entries of s.inbounds that were compiled
	leaves   map[spiffe.ID]*ca.Leaf   // the certificates that have changed; nil if removed
	retired  []*appdial.App
}

// compile compiles a valid plan. Unless it returns an error, the caller must activate the result, because the graph now describes it.
// p.mu must be held.
func (p *Plane) compile(cfg proxy.Config, keys []*ca.Leaf, options compileOptions) (*compiler, error) {
	before := p.plan.current()
	c := &compiler{
		compileOptions: options, plane: p, s: new(*before), before: before, now: time.Now(),
		dirty: map[any]*unit{}, created: map[any]*resource{}, renamed: map[string]string{},
		touched: map[string]bool{}, inbounds: map[string]*inboundRoute{}, leaves: map[spiffe.ID]*ca.Leaf{},
	}
	c.s.config, c.s.keys = cfg, keys

	c.updateSettings()
	c.updateLeaves()
	c.updateClusters()
	c.updateListeners()
	c.updateGateways()

	if c.endpointsOnly && len(c.touched)+len(c.dirty) == 0 {
		return c, nil
	}

	if err := c.compileUnits(); err != nil {
		return nil, fmt.Errorf("proxy configuration %s: %w", cfg.Position, err)
	}

	c.commit()

	return c, nil
}

// changedEntries returns the old and the new versions of the entries that differ between two lists. Process the old ones first: if the
// lists aren't sorted by name, they can include unchanged entries.
func changedEntries[T any](c *compiler, before, after []T, name func(*T) string) (removed, added []*T) {
	collect := func(before, after []T) {
		for old, current := range listdiff.Sorted(before, after, func(a, b *T) int { return strings.Compare(name(a), name(b)) }) {
			if old != nil {
				removed = append(removed, old)
			}

			if current != nil {
				added = append(added, current)
			}
		}
	}

	if c.all {
		collect(before, nil)
		before = nil
	}

	collect(before, after)

	return removed, added
}

// spend counts upcoming work, and calls beforeSlowWork once there is a lot.
func (c *compiler) spend(work int) {
	c.work += work
	if c.beforeSlowWork != nil && (c.all || c.work > maxQuickWork) {
		c.beforeSlowWork()
		c.beforeSlowWork = nil
	}
}

// updateSettings applies the host-wide settings. Those that nearly every unit depends on recompile everything.
func (c *compiler) updateSettings() {
	s, before := c.s, c.before
	a, b := &s.config, &before.config
	sameSource := func(x, y proxy.Gateway) bool { return x.Source == y.Source }

	s.inheritTrustEpoch(before)

	c.all = c.all || s.trustEpoch != before.trustEpoch || a.TrustDomain != b.TrustDomain || a.Zone != b.Zone || a.Limits != b.Limits ||
		a.Position.Generation != b.Position.Generation || !reflect.DeepEqual(a.Peers, b.Peers) ||
		!slices.EqualFunc(a.Gateways, b.Gateways, sameSource)

	if c.all {
		c.endpointsOnly = false
		s.remainingRoots = a.Bundle.Without(a.TrustDomain, a.Leaving)

		for id := range c.plane.graph.units {
			c.schedule(id, nil)
		}
	}

	if a.Limits != b.Limits {
		c.plane.applyLimits(s)
	}

	if c.all || !listdiff.Identical(a.Policies, b.Policies) || !listdiff.Equal(&a.Tracing, &b.Tracing) {
		s.tracer = compileTracer(*a)
	}
}

func (c *compiler) updateLeaves() {
	removed, added := changedEntries(c, c.before.keys, c.s.keys, func(leaf **ca.Leaf) string { return (*leaf).ID().String() })

	for _, leaf := range removed {
		c.leaves[(*leaf).ID()] = nil
	}

	for _, leaf := range added {
		c.leaves[(*leaf).ID()] = *leaf
	}

	maps.DeleteFunc(c.leaves, func(id spiffe.ID, leaf *ca.Leaf) bool { return leaf == c.before.leaves[id] })

	if len(c.leaves) > 0 {
		c.s.leaves = maps.Clone(c.before.leaves)
	}

	for id, leaf := range c.leaves {
		if leaf == nil {
			delete(c.s.leaves, id)
		} else {
			c.s.leaves[id] = leaf
		}

		c.invalidate(id)
		c.scheduleService(flow.Service(id))
	}
}

func (c *compiler) updateGateways() {
	if c.all || !listdiff.EqualLists(c.before.config.Gateways, c.s.config.Gateways) {
		c.schedule(gatewaysID{}, (*compiler).ingress)
	}
}

// compileUnits replaces the dirty units in the snapshot.
func (c *compiler) compileUnits() error {
	s := c.s
	s.replaced = make(chan struct{})

	for id := range c.dirty {
		switch id.(type) {
		case catalog.Name, directoryID: // the endpoints of an authorizer, or of a floating address
			c.endpointsOnly = false
		}
	}

	c.endpointsOnly = c.endpointsOnly && len(s.pending) == 0
	if !c.endpointsOnly {
		c.invalidate(everyPlanInput{})
		s.rememberExpiries(c.before, c.leaves, c.now)

		if err := c.updateServices(); err != nil {
			return err
		}

		s.directories = maps.Clone(s.directories)
	}

	c.spend(workPerUnit * len(c.dirty))
	s.upstreams = c.before.ownRoutes()

	for id, u := range c.dirty {
		switch id := id.(type) {
		case routeID:
			delete(s.upstreams, string(id))
		case directoryID:
			delete(s.directories, string(id))
		}

		if u.build == nil {
			continue
		}

		c.current = u
		if err := u.build(c); err != nil {
			return err
		}
	}

	s.followRepoints(c.now)

	return nil
}

// commit updates the graph, and drops the state that no unit uses anymore.
func (c *compiler) commit() {
	pruned := map[*compiledCluster]bool{}

	for _, r := range c.plane.graph.replace(c.dirty) {
		if app, ok := r.value.(*appdial.App); ok {
			delete(c.s.apps, app)
			c.retired = append(c.retired, app)
		}

		if version, ok := r.key.(balancerVersion); ok && c.s.clusters[version.cluster].balancer(version) != nil {
			cluster := c.editCluster(version.cluster)
			delete(cluster.balancers, version)
			pruned[cluster] = true
		}
	}

	for cluster := range pruned {
		cluster.reindex()
	}
}

// retire closes the idle connections of the pools that the new snapshot doesn't have. Requests in progress end normally.
func (c *compiler) retire() {
	if c.before.egressHosts != c.s.egressHosts {
		c.before.egressHosts.Each((*appdial.App).Retire)
	}

	for name := range c.touched {
		cmp.Or(c.before.clusters[name], &compiledCluster{}).retire(c.s.clusters[name])
	}

	for _, app := range c.retired {
		app.Retire()
	}
}
