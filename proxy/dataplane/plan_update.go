package dataplane

import (
	"context"
	"maps"
	"os"
	"reflect"
	"slices"
	"time"

	"github.com/meshd/meshd/ca"
	"github.com/meshd/meshd/proxy"
	"github.com/meshd/meshd/proxy/internal/delta"
)

// maxQuickEndpoints is roughly how many endpoints can be recompiled in a millisecond.
const maxQuickEndpoints = 1000

// compileMode says whether a compilation may rely on the previous plan.
type compileMode int

const (
	compileAll compileMode = iota
	compileChanges
)

// Updater applies a series of immutable plans to a Plane, and recompiles only what changed.
type Updater struct {
	Plane *Plane
	// BeforeSlowWork is called before work that may compute for milliseconds. Required.
	BeforeSlowWork func()
}

// Apply is like Plane.Apply, but the caller must never modify the plan. Unless the change's scope is delta.General, the plan must be
// valid, and the keys and sockets must be the same as in the previous call.
func (u Updater) Apply(ctx context.Context, plan proxy.Config, change delta.Change, keys []*ca.Leaf, sockets map[string]*os.File) (Applied, error) {
	if change.Scope != delta.General && u.patch(plan, change.Clusters, keys) { //nolint:contextcheck,nolintlint // servers outlive the call
		return Applied{Open: u.Plane.conns.live.Len()}, nil
	}

	u.BeforeSlowWork()

	return applyPlan(ctx, u.Plane, plan, keys, sockets, compileChanges)
}

// patch applies a new revision and new endpoints, or returns false if that takes a compilation. Neither can deny anything, so it doesn't
// review connections or wake an idle plane.
func (u Updater) patch(plan proxy.Config, changed []proxy.Cluster, keys []*ca.Leaf) bool {
	p := u.Plane

	p.mu.Lock()
	defer p.mu.Unlock()

	if p.stopped {
		return false
	}

	p.roles.Update(plan, keys)

	before := p.plan.current()
	next := new(*before)
	next.config = p.roles.Resolved()

	for i := range next.config.Clusters {
		cluster := &next.config.Clusters[i]
		if cluster.Roles != nil && !reflect.DeepEqual(cluster, before.clusterSpec(cluster.Name)) {
			return false // a role probe has a new result
		}
	}

	if len(changed) > 0 && !u.patchRoutes(next, before, changed) {
		return false
	}

	now := time.Now()
	p.planned = plan
	p.plan.appliedAt.Store(now.UnixNano())
	p.telemetry.metrics.PlanAdvanced(plan.Position.Revision, now)
	p.plan.snapshot.Store(next)

	if next.replaced != before.replaced {
		close(before.replaced)
	}

	for _, cluster := range changed {
		before.clusters[cluster.Name].retire(next.clusters[cluster.Name])
	}

	return true
}

// patchRoutes recompiles the routes to the changed clusters in next, which is a shallow copy of before. These routes need the same
// balancers from other clusters as before, so the shared clusters aren't modified.
func (u Updater) patchRoutes(next, before *snapshot, changed []proxy.Cluster) bool {
	names, endpoints := make(clusterSet, len(changed)), 0
	for _, cluster := range changed {
		names[cluster.Name] = true
		endpoints += len(cluster.Endpoints)
	}

	if len(before.pending) > 0 || names.affectsAdmission(before) || before.changesCandidates(names) {
		return false
	}

	if endpoints > maxQuickEndpoints || len(next.config.Gateways) > 0 {
		u.BeforeSlowWork()
	}

	next.replaced = make(chan struct{})
	next.upstreams = maps.Clone(before.upstreams)
	next.clusters = maps.Clone(before.clusters)
	next.ports = maps.Clone(before.ports)
	next.priorities = maps.Clone(before.priorities)

	c := routeCompiler{plane: u.Plane, s: next, before: before}
	for _, cluster := range changed {
		c.addCluster(cluster)
	}

	c.ingress()

	for key, old := range before.upstreams {
		if !names.affects(old) {
			continue
		}

		route, err := c.route(old.source, c.cluster(old.cluster.Name))
		if err != nil || old.forHTTP != nil {
			return false
		}

		if old.guard != nil {
			u.Plane.guards.protect(route, old.guard.workloads)
		}

		route.httpUntil = old.httpUntil
		next.upstreams[key] = route
	}

	return true
}

// clusterSet is a set of cluster names.
type clusterSet map[string]bool

// affects reports whether a route, which may be nil, can lead to one of the clusters.
func (set clusterSet) affects(route *upstreamRoute) bool {
	if route == nil {
		return false
	}

	return set[route.cluster.Name] ||
		slices.ContainsFunc(route.cluster.Failover, func(name string) bool { return set[name] }) ||
		slices.ContainsFunc(route.choices, func(d *destination) bool { return set[d.cluster.Name] })
}

// affectsAdmission reports whether a port calls one of the clusters to admit requests, or holds requests until the snapshot is replaced.
func (set clusterSet) affectsAdmission(s *snapshot) bool {
	for _, in := range s.inbounds {
		a := in.admission

		switch {
		case a == nil:
		case a.limiter != nil && set.affects(a.limiter.route):
			return true
		case a.authorizer != nil && (a.authorizer.unknown() || set.affects(a.authorizer.route)):
			return true
		}
	}

	return false
}
