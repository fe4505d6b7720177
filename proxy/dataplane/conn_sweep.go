package dataplane

import (
	"context"
	"slices"
	"time"

	"github.com/meshd/meshd/proxy"
	"github.com/meshd/meshd/proxy/flow"
	"github.com/meshd/meshd/proxy/internal/link"
	"github.com/meshd/meshd/proxy/internal/pacing"
	"github.com/meshd/meshd/proxy/sock"
)

// idleLinkInterval is how often sweeps close the idle inbound links that can't be reused. Each session checks that again.
const idleLinkInterval = 5 * time.Second

// sweepSchedule is the state that one sweep leaves for the next. With the zero value, the next sweep skips nothing.
type sweepSchedule struct {
	last          time.Time // by the wall clock
	nextFull      time.Time
	nextIdleLinks time.Time
}

// connSweep is one pass of time-based checks over the connections and links that aren't dormant.
type connSweep struct {
	conns *connTable
	held  *pacing.Mutex
	now   time.Time
	plan  *snapshot
	nodes nodeStates
	full  bool // nothing is skipped
}

func (w *connSweep) run(ctx context.Context) {
	schedule := &w.conns.schedule
	w.full = !w.now.Before(schedule.nextFull) || w.now.Before(schedule.last)
	schedule.last = w.now.Round(0)

	if w.full {
		schedule.nextFull = nextPolicyExpiry(w.now, w.plan.config.Policies)
	}

	// A host probe can finish at any moment. Judging the links first ensures that the sessions of a lost link are lost too.
	dialed := w.conns.dialed.Select(func(d *link.Conn) bool { return w.full || d.Liveness.SkippableFor(w.now) == 0 })
	lostDialed := w.lostAmong(slices.Concat(dialed, w.conns.external.All()))
	lostAccepted := slices.DeleteFunc(w.conns.multiplexedLinks.All(), func(l *multiplexedLink) bool {
		return !w.nodes.acceptedLost(w.now, l.auth)
	})

	// Sessions come first, so that each is closed with a reason before its link is.
	w.full = w.full || len(lostDialed)+len(lostAccepted) > 0
	w.visitConnections(ctx)
	w.visitDialed(dialed)
	w.conns.reviewMultiplexedLinks(w.now, w.plan, false, nil)

	for _, d := range lostDialed {
		d.Cut(string(ReasonLost))
	}

	for _, l := range lostAccepted {
		l.auth.AnnounceCut(string(ReasonLost))
		sock.Reset(l.socket)
	}

	if w.full || !w.now.Before(schedule.nextIdleLinks) {
		schedule.nextIdleLinks = w.now.Add(idleLinkInterval)
		if unfinished := w.conns.reviewIdleLinks(w.now, w.plan); unfinished {
			schedule.nextIdleLinks = time.Time{}
		}
	}
}

func (w *connSweep) lostAmong(links []*link.Conn) (lost []*link.Conn) {
	for d := range pacing.Each(links, w.held) {
		if w.nodes.dialedLost(w.now, d) {
			lost = append(lost, d)
		}
	}

	return lost
}

func (w *connSweep) visitConnections(ctx context.Context) {
	nearLimit := w.plan.clustersNearLimit()
	renewals := renewalRound{now: w.now, trust: w.plan.trust()}

	due := w.conns.live.Select(func(c *connection) bool {
		return w.full || !c.dormant(w.now) || len(nearLimit) > 0 && c.dormancy.awaitsServer
	})

	for c := range pacing.Each(due, w.held) {
		if !w.conns.live.Has(c) { // it ended during a pause
			continue
		}

		w.conns.reviewConnection(ctx, c, w.now, w.plan, false, nil)

		auth := c.pollLink()
		renewing := c.direction == flow.Inbound && renewals.offer(auth)

		if c.lost(w.now, &w.nodes) {
			c.abort(ctx, ReasonLost)
		}

		c.reclaim(ctx, w.now, nearLimit)
		c.scheduleVisit(w.now, w.plan, renewing)
	}
}

func (w *connSweep) visitDialed(links []*link.Conn) {
	renewals := renewalRound{now: w.now, trust: w.plan.trust()}

	for d := range pacing.Each(links, w.held) {
		w.plan.reviewDialed(d, w.now, false, nil)

		if !d.Pooled() && renewals.offer(d.Auth) {
			d.Liveness.Wake()
		}
	}
}

// nextPolicyExpiry returns when the next intention or observe mode expires, or an hour from now if that is sooner.
func nextPolicyExpiry(now time.Time, policies []proxy.Policy) time.Time {
	next := now.Add(time.Hour).Round(0)
	consider := func(expiry *time.Time) {
		if expiry != nil && expiry.After(now) {
			next = earlier(next, *expiry)
		}
	}

	for i := range policies {
		consider(&policies[i].Facts.ObserveUntil)

		for j := range policies[i].Intentions {
			consider(policies[i].Intentions[j].Expires)
		}
	}

	return next
}
