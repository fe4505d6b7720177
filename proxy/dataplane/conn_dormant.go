package dataplane

import (
	"cmp"
	"sync"
	"time"

	"github.com/meshd/meshd/proxy/flow"
	"github.com/meshd/meshd/proxy/internal/dormancy"
	"github.com/meshd/meshd/proxy/internal/liveness"
)

const (
	// dormantAfter is how long a connection must be unused before sweeps skip it. It must not be less than refusalGrace.
	dormantAfter = refusalGrace
	// maxHTTPDormancy is the longest time between two visits to an HTTP connection.
	maxHTTPDormancy = 20 * time.Second
)

// dormancyState lets sweeps skip an idle connection for which no time-based rule is about to apply.
type dormancyState struct {
	entry dormancy.Entry[*connection]

	// Only sweeps use the remaining fields.
	awaitsServer  bool // the client may be waiting for a response
	moveRequested bool
	slowKeepAlive bool
}

// wake makes the next sweep visit the connection.
func (c *connection) wake() { c.dormancy.entry.Wake() }

func (c *connection) halfClosed() bool {
	return c.usage.ClientEnded.Load() || c.usage.ServerEnded.Load()
}

// unused reports whether a connection has been without data for dormantAfter, and isn't half-closed. It takes no lock.
func (c *connection) unused(now time.Time) bool {
	idle, _ := c.lastWrite(now)

	return idle > dormantAfter && !c.halfClosed()
}

// moveIfUnused moves an idle TCP session to fresh goroutines, once. That frees the stacks that its setup has enlarged.
func (c *connection) moveIfUnused(now time.Time, tasks *sync.WaitGroup) {
	if c.dormancy.moveRequested || !c.usage.Open.Load() || c.movableSession == nil || !c.unused(now) {
		return
	}

	c.dormancy.moveRequested = true
	c.movableSession.Move(tasks)
}

// scheduleVisit decides how long sweeps skip a connection that has just been visited.
func (w *connSweep) scheduleVisit(c *connection) {
	c.mu.Lock()
	defer c.mu.Unlock()

	recentlyUsed := !c.unused(w.now) || w.now.Sub(c.lastRequest) <= dormantAfter
	if recentlyUsed || c.inTransitionLocked() || c.requestsNeedSweepsLocked(w.plan) {
		return
	}

	idle, clientWroteLast := c.lastWrite(w.now)
	c.dormancy.awaitsServer = clientWroteLast || c.requests != nil

	wait := c.untilNextRuleLocked(w.now, w.plan, w.nodes, idle)
	if wait > 0 {
		w.conns.live.Sleep(&c.dormancy.entry, w.now.Add(wait), func() bool { return c.unused(w.now) })
	}
}

// inTransitionLocked reports whether the connection is still being set up, or is in a grace period. c.mu must be held.
func (c *connection) inTransitionLocked() bool {
	established := c.http != nil || c.usage.Open.Load()
	losingSwap := c.swap != nil && !c.swap.unlisted.IsZero()

	return !established || losingSwap || !c.left.IsZero() || c.retirement > 0
}

// requestsNeedSweepsLocked reports whether a request in progress depends on every sweep. c.mu must be held.
func (c *connection) requestsNeedSweepsLocked(s *snapshot) bool {
	for r := c.requests; r != nil && c.ingress != nil; r = r.after {
		if !r.passed.Load() || !r.ingress.left.IsZero() {
			return true
		}
	}

	if c.requests == nil || c.inbound == nil {
		return false
	}

	auth := c.authLocked()
	unread := auth.Renewable() && !auth.Multiplexed && !c.shared && c.requests.ex.Upgrade == "" // see pollLink
	checksTokens := len(s.policy(c.inbound.destination).spec.Facts.Issuers) > 0

	return unread || checksTokens
}

// untilNextRuleLocked returns how long no time-based rule can apply to a connection that stays idle. The result may be negative.
// Intentions expire for all connections at once; see nextPolicyExpiry. c.mu must be held.
func (c *connection) untilNextRuleLocked(now time.Time, s *snapshot, nodes *nodeStates, idle time.Duration) time.Duration {
	wait := liveness.MaxSessionPoll
	if c.http != nil || !c.spliced {
		wait = maxHTTPDormancy
	}

	if limit := cmp.Or(c.idle, s.limits.StreamIdle); limit > 0 && c.http == nil {
		wait = min(wait, limit-idle)
	}

	if c.maxAge > 0 {
		wait = min(wait, c.maxAge-now.Sub(c.started))
	}

	auth := c.authLocked()
	if auth == nil {
		return wait
	}

	if c.direction == flow.Inbound && !auth.Multiplexed { // other links have their own table
		skippable := auth.Liveness.SkippableFor(time.Now())
		if c.http == nil && c.spliced {
			skippable = auth.Liveness.SessionSkippableFor(time.Now(), nodes.acceptedPolicy(auth))
		}

		wait = min(wait, skippable)
	}

	return min(wait, auth.Proof().FirstExpiry().Sub(now)-closeLead-sweepInterval)
}
