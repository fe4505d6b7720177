package dataplane

import (
	"context"
	"slices"
	"sync"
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

	plan  <-chan struct{} // snapshot.replaced of the plan that nodes describes; a new revision alone keeps it
	nodes *nodeStates
}

// connSweep is one pass of time-based checks over the connections and links that aren't dormant.
type connSweep struct {
	conns *connTable
	held  *pacing.Mutex
	tasks *sync.WaitGroup
	now   time.Time
	plan  *snapshot
	nodes *nodeStates
	full  bool // nothing is skipped
}

// run performs the sweep. planned is the agent's plan that w.plan was compiled from.
func (w *connSweep) run(ctx context.Context, planned *proxy.Config) {
	schedule := &w.conns.schedule
	w.full = !w.now.Before(schedule.nextFull) || w.now.Before(schedule.last)
	schedule.last = w.now.Round(0)

	// An Updater changes endpoints without a review.
	planChanged := schedule.plan != w.plan.replaced
	if planChanged {
		schedule.plan, schedule.nodes = w.plan.replaced, &nodeStates{config: planned}
	}

	w.nodes = schedule.nodes

	if w.full {
		schedule.nextFull = nextPolicyExpiry(w.now, w.plan.config.Policies)
		w.conns.dialed.WakeAll()
	} else if planChanged {
		w.wakeLinksToDownNodes()
	}

	// A host probe can finish at any moment. Judging the links first ensures that the sessions of a lost link are lost too.
	dialed := w.conns.dialed.Due(w.now)
	lostDialed := w.lostAmong(slices.Concat(dialed, w.conns.external.All()))
	lostAccepted := slices.DeleteFunc(w.conns.multiplexedLinks.All(), func(l *multiplexedLink) bool {
		return !w.nodes.acceptedLost(w.now, l.auth)
	})

	if len(lostDialed)+len(lostAccepted) > 0 {
		spared := w.linksWithMessages()
		lostDialed = slices.DeleteFunc(lostDialed, func(d *link.Conn) bool { return spared[d.Auth] })
		lostAccepted = slices.DeleteFunc(lostAccepted, func(l *multiplexedLink) bool { return spared[l.auth] })
	}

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

// wakeLinksToDownNodes ends the slow polling of the links to stale or removed nodes.
func (w *connSweep) wakeLinksToDownNodes() {
	for d := range pacing.Each(w.conns.dialed.All(), w.held) {
		if !d.InSession() { // it is never polled slowly, and looking up its node could index the whole plan
			continue
		}

		if down, _ := w.nodes.nextHopDown(d); down {
			d.Wake()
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

// linksWithMessages returns the links of the sessions for which messageInTransit holds.
func (w *connSweep) linksWithMessages() map[*link.Auth]bool {
	links := map[*link.Auth]bool{}

	for _, c := range w.conns.live.All() {
		if c.messageInTransit(w.now) && c.auth() != nil {
			links[c.auth()] = true
		}
	}

	return links
}

func (w *connSweep) visitConnections(ctx context.Context) {
	nearLimit := w.plan.clustersNearLimit()
	renewals := renewalRound{now: w.now, trust: w.plan.trust()}

	if w.full {
		w.conns.live.WakeAll()
	} else if len(nearLimit) > 0 {
		w.wakeWaitingClients()
	}

	for c := range pacing.Each(w.conns.live.Due(w.now), w.held) {
		if !w.conns.live.Has(&c.dormancy.entry) { // it ended during a pause
			continue
		}

		w.conns.reviewConnection(ctx, c, w.now, w.plan, false, nil)

		auth := c.pollLink()
		if c.lost(w.now, w.nodes) { // before the offer, which a silent link must not get
			c.abort(ctx, ReasonLost)
		}

		renewing := c.direction == flow.Inbound && renewals.offer(auth)

		c.reclaim(ctx, w.now, nearLimit)
		c.adjustKeepAlive(w.now)
		c.moveIfUnused(w.now, w.tasks)

		if !renewing {
			w.scheduleVisit(c)
		}
	}
}

// wakeWaitingClients wakes the connections that closeIfAbandoned may close when room is urgently needed.
func (w *connSweep) wakeWaitingClients() {
	for _, c := range w.conns.live.All() {
		if c.dormancy.awaitsServer {
			c.wake()
		}
	}
}

func (w *connSweep) visitDialed(links []*link.Conn) {
	renewals := renewalRound{now: w.now, trust: w.plan.trust()}

	for d := range pacing.Each(links, w.held) {
		w.plan.reviewDialed(d, w.now, false, nil)

		if !d.Pooled() && renewals.offer(d.Auth) {
			d.Liveness.Wake()
		}

		w.scheduleDialed(d)
	}
}

// scheduleDialed decides how long sweeps skip a link that has just been visited.
func (w *connSweep) scheduleDialed(d *link.Conn) {
	wait := d.Liveness.SkippableFor(w.now)
	if wait == 0 {
		return
	}

	inSession := d.InSession()
	if inSession && !d.Auth.Proof().Expired(w.now) { // see reviewDialed
		wait = d.Liveness.SessionSkippableFor(w.now, w.nodes.dialedPolicy(d))
	}

	d.Sleep(w.now, w.now.Add(wait), inSession)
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
			intention := &policies[i].Intentions[j]
			consider(intention.Expires)

			for k := range intention.Temporary {
				consider(&intention.Temporary[k].Expires)
			}
		}
	}

	return next
}
