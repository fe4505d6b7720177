package meshgateway

import (
	"time"

	"github.com/meshd/meshd/ca/spiffe"
	"github.com/meshd/meshd/proxy/internal/liveness"
)

// rejoinTime is how long a remote gateway may take to have idle links again after an outage: an attempt that hangs, and a pause.
const rejoinTime = 3 * linkTimeout

// innerConn is the side of a relayed connection that is inside this mesh.
type innerConn struct {
	liveness *liveness.Link
	address  string
	source   spiffe.ID // the local caller, or the remote gateway
	target   Target    // zero if it leads to the caller
	since    time.Time
}

// lost applies the rule of package liveness to both sides of a busy link. The proxies at each end can't do that, because their own TCP
// connections are healthy. heard has the remote gateways with idle links. Gateway.mu must be held.
func (l *link) lost(now time.Time, plan *plan, heard map[string]time.Time) bool {
	gatewayDown := l.gatewayDown(now, heard)
	if l.liveness.Check(now) && l.liveness.Lost(now, liveness.Policy{Timeout: plan.unreachableTimeout, NodeDown: gatewayDown}) {
		return true
	}

	inner := l.inner
	if inner == nil || !inner.liveness.Check(now) {
		return false
	}

	policy := liveness.Policy{Timeout: plan.unreachableTimeout}
	if inner.target != (Target{}) {
		instance, isExported := plan.targets[inner.target]
		policy.NodeDown = !isExported || instance.stale
		policy.Address = inner.address
	}

	return inner.liveness.Lost(now, policy)
}

// mayRecover reports whether a lack of links looks like a network outage. It doesn't if there has never been a link, which suggests
// a configuration error, or if all remote gateways refuse connections. Gateway.mu must be held.
func (p *peer) mayRecover() bool {
	for _, d := range p.dialers {
		if !d.refused {
			return p.linked
		}
	}

	return p.linked && len(p.dialers) == 0
}

// gatewayDown reports whether the remote gateway counts as stale or removed. A peer mesh doesn't share the state of its gateways' nodes,
// so that is the case if it has no idle links, and either its address was withdrawn or the other gateways still respond.
func (l *link) gatewayDown(now time.Time, heard map[string]time.Time) bool {
	_, responds := heard[l.node]
	withdrawn := l.dialer != nil && l.peer.dialers[l.dialer.address] == nil

	if responds || !withdrawn && len(heard) == 0 {
		l.missingSince = time.Time{}
		return false
	}

	if l.missingSince.IsZero() {
		l.missingSince = now
	}

	return now.Sub(l.missingSince) > rejoinTime
}
