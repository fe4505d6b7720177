package explain

import (
	"fmt"
	"slices"
	"strings"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/catalog/traffic"
	"github.com/meshd/meshd/intentions"
	"github.com/meshd/meshd/proxy/envoy"
	"github.com/meshd/meshd/server/state"
)

// EnvoyIntention warns of what the Envoys of an intention's destinations deny beyond it.
func EnvoyIntention(s *state.Snapshot, k intentions.Key, i intentions.Intention) []string {
	return onEnvoys(s, envoy.IntentionGaps(i), k.CoversDestination)
}

// EnvoyTraffic warns of what the Envoys of a service and of its callers do otherwise than a route
// and a policy say. Either may be zero.
func EnvoyTraffic(s *state.Snapshot, service catalog.Name, r traffic.Route, p traffic.ServicePolicy) []string {
	ofCallers := slices.Concat(envoy.RouteGaps(r.Rules, len(r.OverrideFrom) > 0), envoy.SettingsGaps(p.Settings))
	for _, port := range p.Ports {
		ofCallers = append(ofCallers, envoy.SettingsGaps(port.Settings)...)
	}
	ofCallee := envoy.CalleeGaps(traffic.Callee{RateLimits: slices.Concat(r.RateLimits(), p.RateLimits())}, p.Admission())
	// The servers don't keep who has an upstream, so every Envoy may be a caller's.
	return slices.Concat(
		onEnvoys(s, ofCallee, func(n catalog.Name) bool { return n == service }),
		onEnvoys(s, slices.Compact(ofCallers), nil),
	)
}

// onEnvoys adds to each gap the nodes that run Envoy and, unless concerned is nil, such a service.
// Without any, there is no warning.
func onEnvoys(s *state.Snapshot, gaps []string, concerned func(catalog.Name) bool) (warnings []string) {
	const most = 3
	if len(gaps) == 0 {
		return nil
	}
	var nodes []string
	for node, status := range state.NodeStatuses.All(s) {
		if status.Value.Proxy == catalog.ProgramEnvoy && (concerned == nil || runsAny(s, node, concerned)) {
			nodes = append(nodes, node)
		}
	}
	if len(nodes) == 0 {
		return nil
	}
	if len(nodes) > most {
		nodes = append(nodes[:most], fmt.Sprintf("and %d more", len(nodes)-most))
	}
	for _, gap := range gaps {
		warnings = append(warnings, fmt.Sprintf("%s (on %s)", gap, strings.Join(nodes, ", ")))
	}
	return warnings
}

func runsAny(s *state.Snapshot, node string, concerned func(catalog.Name) bool) bool {
	for _, instance := range s.InstancesOn(node) {
		if concerned(instance.Value.Ref()) {
			return true
		}
	}
	return false
}
