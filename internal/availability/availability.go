// Package availability decides whether an instance can serve. The servers and meshctl both use it, so their counts and warnings agree.
package availability

import (
	"cmp"
	"fmt"

	"github.com/meshd/meshd/server/client"
)

// A State says whether an instance can serve and, if not, what prevents it.
type State uint8

// The states. If several apply to an instance, it has the first.
const (
	// Draining means that an operator or a platform has taken the instance out of use.
	Draining State = iota
	// Fallback means that the node is unreachable, and the instance was last reported healthy. Callers use it if no instance is Serving.
	Fallback
	// Unreachable means that the node is unreachable, and the instance was not last reported healthy.
	Unreachable
	// Down means that the host can't deliver calls, for example because its proxy has stopped.
	Down
	// Unhealthy means that a health check is failing, or has no result yet.
	Unhealthy
	// Serving means that nothing is known to prevent the instance from serving.
	Serving
)

// Routable reports whether an instance in this state can take calls, at least as a last resort.
func (s State) Routable() bool { return s == Serving || s == Fallback }

// Of returns an instance's state, and the reason for any state other than Serving.
func Of(status client.InstanceStatus) (state State, reason string) {
	switch {
	case status.Drain:
		return Draining, "it is draining"
	case status.Stale && status.Health.Usable():
		return Fallback, "the node is unreachable"
	case status.Stale:
		return Unreachable, "the node is unreachable"
	case status.Down != "":
		return Down, status.Down
	case status.Health.Usable():
		return Serving, ""
	}

	for _, check := range status.Checks {
		if !check.Health.Usable() {
			return Unhealthy, fmt.Sprintf("health check %s reports: %s", check.Name, cmp.Or(check.Output, string(check.Health)))
		}
	}

	return Unhealthy, "it is " + string(status.Health)
}

// StateOf is like Of, without the reason.
func StateOf(status client.InstanceStatus) State {
	state, _ := Of(status)

	return state
}
