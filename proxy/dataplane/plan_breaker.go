package dataplane

import (
	"cmp"
	"errors"
	"fmt"
	"sync"
	"sync/atomic"
	"time"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/proxy"
	"github.com/meshd/meshd/proxy/balance"
	"github.com/meshd/meshd/proxy/flow"
	"github.com/meshd/meshd/proxy/internal/link"
	"github.com/meshd/meshd/proxy/multiplex"
)

// defaultLimit is a cluster's default limit on connections, requests and pending connections. It is the highest that an operator can
// set, because only they know how many WebSockets or long polls are too many.
const defaultLimit = 1_000_000

// errPendingLimit is the link.ErrOverflow of the circuit breaker, as opposed to an endpoint's queue.
var errPendingLimit = fmt.Errorf("%w", link.ErrOverflow)

// The names of the limits, in metrics and errors.
const (
	capConnections = "connections"
	capPending     = "pending"
	capRequests    = "requests"
	capPerInstance = "requests_per_instance"
	capRetries     = "retries"
)

// load counts a cluster's in-flight work. It survives plan changes.
type load struct {
	sessions, pending, requests atomic.Int64
	budget                      balance.Budget
	bulk                        multiplex.BulkMeter
	waiters                     waitSlots
	// responded is set once a TCP session has had data from the application, and endedSilently once one has ended without any.
	responded, endedSilently atomic.Bool
	// oneWaySessions counts the TCP sessions whose client closed first, right after it wrote. It stops once responded is set.
	oneWaySessions atomic.Int64
	// unshared is set once requests have also counted as connections.
	unshared atomic.Bool
	// nearLimit maps each limit that has reached 80% to the time this was logged, or to nil if it hasn't been logged yet.
	nearLimit sync.Map
}

// circuitBreaker is a cluster's load and its limits under one plan.
type circuitBreaker struct {
	*load
	limits      catalog.Limits
	perInstance int // requests
	allowance   balance.Allowance
	ejection    balance.Ejection
}

func newBreaker(cl *proxy.Cluster, l *load) circuitBreaker {
	settings := cl.Traffic.Settings.WithDefaults()
	e, budget := settings.Ejection, settings.RetryBudget
	b := circuitBreaker{
		load: l,
		limits: catalog.Limits{
			Connections: cmp.Or(cl.Limits.Connections, defaultLimit),
			Pending:     cmp.Or(cl.Limits.Pending, defaultLimit),
			Requests:    cmp.Or(cl.Limits.Requests, defaultLimit),
		},
		allowance: balance.NewAllowance(float64(budget.Percent), float64(budget.MinPerSecond), cl.Callers),
		ejection: balance.Ejection{
			Disabled: !*e.Enabled, Failures: e.Failures, SuccessPercent: e.SuccessPercent, MinRequests: e.MinRequests,
			Margin: e.Margin, MaxPercent: e.MaxPercent, MinBackoff: e.Backoff.Min, MaxBackoff: e.Backoff.Max,
		},
	}
	share := b.limits.Requests
	if len(cl.Endpoints) > 1 { // one that hangs must leave room for the others
		share = (share + 1) / 2
	}
	b.perInstance = cmp.Or(settings.Limits.RequestsPerInstance, share)
	return b
}

// take increments n unless that would exceed limit. Release with n.Add(-1).
func (l *load) take(n *atomic.Int64, limit int, name string) bool {
	used := n.Add(1)
	if used > int64(limit) {
		n.Add(-1)
		return false
	}
	l.note(used, limit, name)
	return true
}

// note records that a limit is at least 80% used.
func (l *load) note(used int64, limit int, name string) {
	if used*5 < int64(limit)*4 {
		return
	}
	if _, known := l.nearLimit.Load(name); !known {
		l.nearLimit.LoadOrStore(name, nil)
	}
}

// takeSession is take for a TCP session. over names the limit that is reached, if one is.
func (b *circuitBreaker) takeSession() (over string) {
	if b.take(&b.sessions, b.limits.Connections, capConnections) {
		return ""
	}
	return capConnections
}

// takeRequest is takeSession for an HTTP request. A request that doesn't share a connection also counts as a connection.
func (b *circuitBreaker) takeRequest(shares bool) (over string) {
	if !shares && !b.unshared.Load() {
		b.unshared.Store(true)
	}
	limit, over := b.limits.Requests, capRequests
	if !shares && b.limits.Connections < limit {
		limit, over = b.limits.Connections, capConnections
	}
	if b.take(&b.requests, limit, over) {
		return ""
	}
	return over
}

// mayRetry takes a retry from the budget, and reports false if none is left.
func (b *circuitBreaker) mayRetry(now time.Time) bool { return b.budget.Withdraw(now, b.allowance) }

// limitError is the cause of a call that a circuit breaker rejected.
type limitError struct{ flow.Limit }

// Error names the limit and where it is set.
func (e *limitError) Error() string {
	if e.Origin == flow.LimitOfPolicy {
		return "the service policy's limit on " + e.Name
	}

	return "the upstream's limit on " + e.Name
}

// describeLimit returns the value and origin of one of the destination's circuit breaker limits. The lower of the service policy's and
// the upstream's value applies, so a value that differs from the policy's must be the upstream's.
func (d *destination) describeLimit(name string) flow.Limit {
	policy, effective := d.cluster.Traffic.Settings.Limits, d.cluster.Limits

	var inPolicy, configured int

	switch {
	case name == capConnections:
		inPolicy, configured = policy.Connections, effective.Connections
	case name == capPending:
		inPolicy, configured = policy.Pending, effective.Pending
	case name == capPerInstance && policy.RequestsPerInstance != 0:
		inPolicy, configured = policy.RequestsPerInstance, policy.RequestsPerInstance
	default: // the limit per instance is derived from this one
		name, inPolicy, configured = capRequests, policy.Requests, effective.Requests
	}

	limit := flow.Limit{Origin: flow.LimitOfUpstream, Name: name, Value: configured, Service: d.cluster.Service}

	switch configured {
	case 0:
		limit.Origin, limit.Value = flow.LimitByDefault, defaultLimit
	case inPolicy:
		limit.Origin = flow.LimitOfPolicy
	}

	return limit
}

// limitOf returns the limit behind the error of a call that was rejected for overload. c may be nil.
func limitOf(err error, c *connection) flow.Limit {
	tripped, ok := errors.AsType[*limitError](err)
	if !ok {
		return flow.Limit{Origin: flow.LimitOfProxy}
	}

	limit := tripped.Limit
	if limit.Origin == flow.LimitOfUpstream && c != nil && c.ingress != nil { // a gateway has no upstream block, but lower defaults
		limit.Origin = flow.LimitByDefault
	}

	return limit
}
