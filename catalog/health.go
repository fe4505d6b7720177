package catalog

import (
	"slices"
	"time"
)

// Health is the status of a health check, or the combined status of an instance's checks.
type Health string

// Health values. HealthUnknown, like the zero value, means that nothing has been reported for the instance yet.
const (
	HealthPassing  Health = "passing"
	HealthWarning  Health = "warning"
	HealthCritical Health = "critical"
	HealthUnknown  Health = "unknown"
)

// Usable reports whether an instance with this health may receive traffic, which is true for passing and warning. Unrecognized
// values are not usable.
func (h Health) Usable() bool { return h == HealthPassing || h == HealthWarning }

// severity orders health values from best to worst.
func (h Health) severity() int {
	switch h {
	case HealthPassing:
		return 0
	case HealthWarning:
		return 1
	case HealthCritical:
		return 3
	case HealthUnknown:
		return 2
	default:
		return 2
	}
}

// WorstHealth returns the worst status among an instance's checks, in the order critical, unknown, warning, passing. An
// instance without checks is passing.
func WorstHealth(checks []CheckState) Health {
	worst := HealthPassing
	for _, c := range checks {
		if c.Health.severity() > worst.severity() {
			worst = c.Health
			if worst.severity() == HealthUnknown.severity() {
				worst = HealthUnknown
			}
		}
	}
	return worst
}

// An InstanceStatus is the health and drain state of an instance, as reported by its agent. It is stored
// separately from the instance, and only when it changes.
type InstanceStatus struct {
	Health Health       `json:"health"`
	Checks []CheckState `json:"checks,omitempty"`
	// Drain means that the instance receives no new traffic.
	Drain bool `json:"drain,omitzero"`
}

// A CheckState is the result of a health check as of its most recent status change.
type CheckState struct {
	Name   string `json:"name"`
	Health Health `json:"health"`
	// Output is the check's output at the status change, truncated to 4 KiB.
	Output string    `json:"output,omitempty"`
	Since  time.Time `json:"since"`
	// Code optionally identifies why the check is failing. The implicit listening check reports "stopped" once the application has
	// stopped listening, and "never" before it has started.
	Code string `json:"code,omitempty"`
}

// An Endpoint is an instance together with its current status.
type Endpoint struct {
	Instance Instance
	Status   InstanceStatus
	// Stale means that the instance's node has lost its lease.
	Stale bool
	// Quarantined means that the node went silent together with most others, so the servers don't know whether it is down.
	Quarantined bool
}

// A Tier ranks endpoints for load balancing. Traffic goes to the best tier that has any endpoints.
type Tier uint8

// Tier values. The zero value is TierRefused, so an endpoint in an unknown state gets no traffic.
const (
	// TierRefused endpoints get no new work: critical, unknown or draining.
	TierRefused Tier = iota
	// TierStale endpoints were usable when their node last reported. They are used if nothing better exists, because a lost lease
	// more often means that the control plane is unreachable than that the host is down.
	TierStale
	// TierServing endpoints are usable and their node holds its lease.
	TierServing
)

// String returns "refused", "stale" or "serving".
func (t Tier) String() string {
	switch t {
	case TierServing:
		return "serving"
	case TierStale:
		return "stale"
	case TierRefused:
		return "refused"
	default:
		return "refused"
	}
}

// Tier returns the tier of the endpoint.
func (e Endpoint) Tier() Tier {
	switch {
	case e.Status.Drain || !e.Status.Health.Usable():
		return TierRefused
	case e.Stale:
		return TierStale
	default:
		return TierServing
	}
}

// SelectEndpoints splits a service's endpoints into use, the best nonempty tier, and spare, the usable endpoints of a lower
// tier for when all of use fail. Refused endpoints are in neither. Both are sorted by InstanceKey, so the result doesn't depend
// on the input order. all is not modified.
func SelectEndpoints(all []Endpoint) (use, spare []Endpoint) {
	var serving, stale []Endpoint
	for _, e := range all {
		switch e.Tier() {
		case TierServing:
			serving = append(serving, e)
		case TierStale:
			stale = append(stale, e)
		case TierRefused:
		}
	}
	byKey := func(a, b Endpoint) int { return a.Instance.Key().Compare(b.Instance.Key()) }
	slices.SortFunc(serving, byKey)
	slices.SortFunc(stale, byKey)
	if len(serving) == 0 {
		return stale, nil
	}
	return serving, stale
}
