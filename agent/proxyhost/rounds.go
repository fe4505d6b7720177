package proxyhost

import (
	"context"
	"reflect"
	"slices"
	"time"

	"github.com/meshd/meshd/agent/identity"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/changes"
	"github.com/meshd/meshd/internal/listdiff"
	"github.com/meshd/meshd/internal/retry"
	"github.com/meshd/meshd/proxy/feed"
)

// planProxy keeps the plan, the certificates and the sockets of the host's proxy up to date, until ctx ends.
func (m *Manager) planProxy(ctx context.Context) error {
	p := newPlanner(m)
	defer p.sockets.close()

	var again changes.Signal

	timer := time.AfterFunc(SocketRetry, again.Announce)
	defer timer.Stop()

	triggers := append(slices.Clone(m.cfg.Triggers), again.Next)

	return changes.Follow(func(ctx context.Context) {
		if !p.quickRound(ctx) {
			p.fullRound(ctx, triggers, timer)
		}

		retry.Sleep(ctx, PlanGap)
	}, append(slices.Clone(triggers), m.cfg.View.Changed, m.cfg.Feed.Changed)...)(ctx)
}

// quickRound passes a newer view on to the proxy, without visiting the host's services, certificates and sockets. It returns false if
// they may have changed, which takes a fullRound.
func (p *planner) quickRound(ctx context.Context) bool {
	// The snapshot is read first, so that any trigger that came with it has fired.
	seen := p.m.cfg.View.Snapshot()
	if !p.settled || slices.ContainsFunc(p.triggers, fired) || !reflect.DeepEqual(p.processes, p.m.processes()) {
		return false
	}

	before := p.m.State()
	listeners, inbounds := p.config.Listeners, p.config.Inbounds

	p.inputs.View = seen
	p.inputs.Listing = p.m.cfg.Listing(seen)
	p.makePlan(ctx)

	if !sameSockets(listeners, p.config.Listeners) || !listdiff.Identical(inbounds, p.config.Inbounds) {
		return false
	}

	p.passPlan(ctx, nil)

	after := p.m.State()
	if !slices.Equal(before.Problems, after.Problems) || !sameContent(before.Config, after.Config) {
		p.m.planned.Announce()
	}

	return before.Refused == after.Refused
}

// fullRound reads all inputs, and updates the certificates, the sockets and the plan. It resets timer if it must be repeated.
func (p *planner) fullRound(ctx context.Context, triggers []changes.Source, timer *time.Timer) {
	m := p.m
	before := m.State().Config

	p.triggers = nil
	for _, next := range triggers {
		p.triggers = append(p.triggers, next())
	}

	p.processes = m.processes()
	services := m.cfg.Services()
	p.step = m.cfg.Identity.Step()

	p.makePlanUnlessSuspended(ctx, services)
	p.noteServices(services)
	held := p.holdBack(services)
	arrived, waits := p.arriving(services)

	p.passKeys(ctx)
	failed := p.passSockets(ctx, services)
	p.passPlan(ctx, held)

	p.announce(arrived)
	m.cfg.Identity.ReportStep(p.step, identity.Proxy{Plan: p.fed, Leaves: p.leaves, Status: m.cfg.Feed.Status})

	// The next round releases the sockets and certificates that only the previous plan needed.
	after := m.State().Config
	released := listdiff.Identical(before.Listeners, after.Listeners) && listdiff.Identical(before.Inbounds, after.Inbounds)
	p.settled = released && len(held) == 0 && !waits && !p.suspended && p.step.ID == ""

	// Users and symlinks to executables change without notification.
	named := false
	for i := range services.Definitions {
		w := &services.Definitions[i].Workload
		named = named || w.User != "" || w.Path != ""
	}

	if failed && p.sockets.justFailed() {
		timer.Reset(PlanGap)
	} else if failed || len(held) > 0 || waits || named {
		timer.Reset(SocketRetry)
	}

	m.planned.Announce()
}

func fired(trigger <-chan struct{}) bool {
	select {
	case <-trigger:
		return true
	default:
		return false
	}
}

// processes returns the status of the proxy's processes, without the fields that change with every plan.
func (m *Manager) processes() []feed.ProxyStatus {
	all := slices.Clone(m.cfg.Feed.Status())

	for i := range all {
		s := &all[i]
		s.Wanted, s.Applied, s.RefusedPosition = catalog.Position{}, catalog.Position{}, catalog.Position{}
		s.Current, s.Origin = false, feed.Origin{}
		s.Open, s.Closed = 0, 0
	}

	return all
}
