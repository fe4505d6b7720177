package dataplane

import (
	"context"
	"fmt"
	"log/slog"
	"os"
	"slices"
	"time"

	"github.com/meshd/meshd/ca"
	"github.com/meshd/meshd/proxy"
	"github.com/meshd/meshd/proxy/internal/delta"
)

// Apply applies a complete plan, or returns an error and changes nothing. keys holds all of the process's leaf certificates.
// sockets holds the listening sockets by listener name; Apply duplicates them. Once it returns, the plan governs new connections and
// requests, and existing ones that it denies are closed. A listener without a socket waits for one. A listener that was removed is
// closed, but its connections continue unless they are denied. An ingress gateway's continue for up to proxy.LingerTime.
func (p *Plane) Apply(ctx context.Context, plan proxy.Config, keys []*ca.Leaf, sockets map[string]*os.File) (Applied, error) {
	if err := plan.Validate(); err != nil {
		return Applied{}, fmt.Errorf("proxy configuration %s: %w", plan.Position, err)
	}

	// The next plan is compared with these lists, and the caller may edit its own.
	plan.Listeners, plan.Inbounds = slices.Clone(plan.Listeners), slices.Clone(plan.Inbounds)
	plan.Clusters, plan.Policies = slices.Clone(plan.Clusters), slices.Clone(plan.Policies)

	return applyPlan(ctx, p, plan, slices.Clone(keys), sockets, compileOptions{all: true})
}

// Updater applies a series of immutable plans to a Plane, and recompiles only what changed.
type Updater struct {
	Plane *Plane
	// BeforeSlowWork is called before work that may compute for milliseconds. It must not call the Plane.
	BeforeSlowWork func()
}

// Apply is like Plane.Apply, but the plan must be valid, keys must have one certificate per identity, and the caller must never modify
// either. It is fastest if their lists are sorted by name. Unless the change's scope is delta.General, the keys and sockets must be the
// same as in the previous call.
func (u Updater) Apply(ctx context.Context, plan proxy.Config, change delta.Change, keys []*ca.Leaf, sockets map[string]*os.File) (Applied, error) {
	return applyPlan(ctx, u.Plane, plan, keys, sockets, compileOptions{endpointsOnly: change.Scope != delta.General, beforeSlowWork: u.BeforeSlowWork})
}

func applyPlan(
	ctx context.Context, p *Plane, plan proxy.Config, keys []*ca.Leaf, sockets map[string]*os.File, options compileOptions,
) (Applied, error) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.stopped {
		return Applied{}, ErrStopped
	}
	p.roles.Update(plan, keys)
	c, err := p.compile(p.roles.Resolved(), keys, options) //nolint:contextcheck // new servers outlive the call
	if err != nil {
		p.roles.Update(p.planned, p.plan.current().keys)
		return Applied{}, err
	}
	p.planned = plan
	next, now := c.s, time.Now()
	p.plan.appliedAt.Store(now.UnixNano())
	p.telemetry.metrics.PlanApplied(plan.TrustDomain, plan.Position.Revision, now, c.leaves)

	// Endpoints can't deny anything, so they need no review, and don't wake an idle plane.
	if c.endpointsOnly {
		p.plan.snapshot.Store(next)
		if next.replaced != c.before.replaced {
			close(c.before.replaced)
		}
		c.retire()
		return Applied{Open: p.conns.live.Len()}, nil
	}

	p.telemetry.access.SetTarget(plan.AccessLog)
	p.telemetry.outbox.Switch(plan.Tracing != nil)
	p.telemetry.routes.enabled.Store(plan.RouteMetrics)
	p.appDialer.Networks.Update(plan.Inbounds, sockets)
	p.meshGateway.Apply(plan, next.certificate, next.limits.Connections)
	p.outages.review(ctx, next, now) // first, so that the plan's first rejection finds its revision
	closed := p.replace(ctx, now, c)
	if p.series.Crowded() && !p.shutdown.draining.Load() {
		p.series.Release(now, next.plannedServices())
	}
	p.listeners.update(ctx, plan.Listeners, sockets)
	p.holds.update(next, &p.listeners)
	p.activity.touch()
	open := p.conns.live.Len()
	level := slog.LevelDebug
	if closed > 0 {
		level = slog.LevelInfo
	}
	p.log.LogAttrs(ctx, level, "configuration applied", slog.String("position", plan.Position.String()),
		slog.Int("closed", closed), slog.Int("open", open))
	return Applied{Closed: closed, Open: open}, nil
}

// replace activates a compiled snapshot, and returns the number of connections and streams that were closed as a result. p.mu must be
// held.
func (p *Plane) replace(ctx context.Context, now time.Time, c *compiler) int {
	next := c.s
	p.rateLimits.attach(c.inbounds, next.departures)
	next.attachDepartures(p.filters)          //nolint:contextcheck // as below
	next.attachFilters(c.inbounds, p.filters) //nolint:contextcheck // a filter outlives the plan that starts it
	p.plan.snapshot.Store(next)
	p.floating.tracker.Update(next.floatingGroups(), next.trustEpoch) //nolint:contextcheck // watches outlive the plan
	close(c.before.replaced)
	c.spend(p.conns.live.Len() + p.conns.dialed.Len())
	closed := p.conns.review(ctx, now, next, !c.before.config.Bundle.SameRoots(next.config.Bundle))
	c.retire()
	return closed
}
