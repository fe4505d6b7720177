package dataplane

import (
	"cmp"
	"sync/atomic"
	"time"

	"github.com/meshd/meshd/proxy/flow"
)

const (
	// dormantAfter is how long a connection must be unused before sweeps skip it. It must not be less than refusalGrace.
	dormantAfter = refusalGrace
	// maxDormancy is the longest time between two visits to a connection.
	maxDormancy = 20 * time.Second
)

// dormancy lets sweeps skip an idle connection for which no time-based rule is about to apply.
type dormancy struct {
	// until is in Unix nanoseconds, because certificates expire by the wall clock. connection.mu guards writes.
	until atomic.Int64
	// awaitsServer is set if the client may be waiting for a response. Only sweeps use it.
	awaitsServer bool
}

// wake makes the next sweep visit the connection.
func (d *dormancy) wake() {
	if d.until.Load() != 0 {
		d.until.Store(0)
	}
}

// dormant reports whether a sweep may skip the connection. It takes no lock.
func (c *connection) dormant(now time.Time) bool {
	if now.UnixNano() >= c.dormancy.until.Load() || c.usage.ClientEnded.Load() || c.usage.ServerEnded.Load() {
		return false
	}

	idle, _ := c.lastWrite(now)

	return idle > dormantAfter
}

// scheduleVisit decides how long sweeps skip a connection that has just been visited.
func (c *connection) scheduleVisit(now time.Time, s *snapshot, renewing bool) {
	c.mu.Lock()
	defer c.mu.Unlock()

	idle, clientWroteLast := c.lastWrite(now)
	recentlyUsed := idle <= dormantAfter || now.Sub(c.lastRequest) <= dormantAfter
	if recentlyUsed || renewing || c.inTransitionLocked() || c.requestsNeedSweepsLocked(s) {
		c.dormancy.wake()
		return
	}

	c.dormancy.awaitsServer = clientWroteLast || c.requests != nil
	c.dormancy.until.Store(now.Add(c.untilNextRuleLocked(now, s, idle)).UnixNano())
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
	checksTokens := len(s.policies[c.inbound.destination].spec.Facts.Issuers) > 0

	return unread || checksTokens
}

// untilNextRuleLocked returns how long no time-based rule can apply to a connection that stays idle. The result may be negative.
// Intentions expire for all connections at once; see nextPolicyExpiry. c.mu must be held.
func (c *connection) untilNextRuleLocked(now time.Time, s *snapshot, idle time.Duration) time.Duration {
	wait := maxDormancy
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
		wait = min(wait, auth.Liveness.SkippableFor(time.Now()))
	}

	return min(wait, auth.Proof().FirstExpiry().Sub(now)-closeLead-sweepInterval)
}
