package explain

import (
	"encoding/json"
	"fmt"
	"slices"
	"strings"

	"github.com/meshd/meshd/ca/spiffe"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/catalog/traffic"
	"github.com/meshd/meshd/intentions"
	"github.com/meshd/meshd/internal/abbrev"
	"github.com/meshd/meshd/proxy/envoy"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/state"
)

// EnvoyIntention warns about traffic that an intention allows but its destinations' Envoy proxies deny.
func EnvoyIntention(s *state.Snapshot, k intentions.Key, i intentions.Intention) []string {
	return onEnvoys(s, envoy.IntentionGaps(i), k.CoversDestination)
}

// EnvoyTraffic warns where the Envoy proxies of a service and its callers deviate from a route and a policy. Either may be zero.
func EnvoyTraffic(s *state.Snapshot, service catalog.Name, r traffic.Route, p traffic.ServicePolicy) []string {
	ofCallers := slices.Concat(envoy.RouteGaps(r.Rules, len(r.OverrideFrom) > 0), envoy.SettingsGaps(p.Settings))
	ofCallers = append(ofCallers, envoy.SubsetRuleGaps(p.SubsetRules)...)
	for _, port := range p.Ports {
		ofCallers = append(ofCallers, envoy.SettingsGaps(port.Settings)...)
	}
	ofCallee := envoy.CalleeGaps(traffic.Callee{RateLimits: slices.Concat(r.RateLimits(), p.RateLimits())}, p.Admission())
	ofCallee = append(ofCallee, envoy.RoleGaps(p.Roles)...)
	// The servers don't store each service's upstreams, so any Envoy may belong to a caller.
	return slices.Concat(
		onEnvoys(s, ofCallee, func(n catalog.Name) bool { return n == service }),
		onEnvoys(s, slices.Compact(ofCallers), nil),
	)
}

// EnvoyRevocation warns about the effect that revoking a deleted node's certificates has on the hosts that run Envoy.
func EnvoyRevocation(s *state.Snapshot) []string {
	const effect = "Envoy closes all connections to the ports that the deleted nodes' services may call"

	return onEnvoys(s, []string{effect}, nil)
}

// addEnvoys explains what the destination's Envoy proxies reject even though the intentions allow it. q is as for addAdmission.
func (e *explanation) addEnvoys(q *Question) {
	specs := state.Specs(q.State)(q.Destination)
	port := specs.PortName(q.Port)
	callee, _ := specs.Callee(port)
	closed := envoy.CalleeGaps(callee, specs.Policy.Admission().For(port))
	if p, ok := specs.Service.Port(port); ok && p.Protocol == catalog.ProtocolUDP {
		closed = append(closed, "Envoy does not proxy UDP, so it keeps the port closed")
	}
	if len(egressGateways(q.State, q.Destination)) > 0 {
		closed = append(closed, "Envoy cannot act as an egress gateway, so it keeps the port closed")
	}
	var decider intentions.Intention
	var partly []string
	if item := e.Access.Intention; item != nil && json.Unmarshal(item.Spec, &decider) == nil {
		decider = decider.At(q.Now)
		partly = envoy.IntentionGaps(decider)
		if enforced, decides := decider.Enforced(); decides && len(partly) > 0 && !q.passesEnvoy(enforced) {
			closed, partly = append(closed, partly...), nil
		}
	}
	instances := q.instancesOf(traffic.Target{Service: q.Destination, Port: port})
	mark := client.FactWarn
	if len(closed) > 0 && len(instances) > 0 && !slices.ContainsFunc(instances, q.behindMeshProxy) {
		mark, e.Verdict = client.FactFail, "ALLOWED, but it cannot be served now"
	}
	isDestination := func(n catalog.Name) bool { return n == q.Destination }
	for _, text := range onEnvoys(q.State, closed, isDestination) {
		e.fact(mark, "%s", text)
	}
	for _, text := range onEnvoys(q.State, append(partly, envoy.RoleGaps(specs.Policy.Roles)...), isDestination) {
		e.fact(client.FactWarn, "%s", text)
	}
}

// passesEnvoy reports whether an intention that allows the request still does so without the
// conditions that Envoy can't check.
func (q *Question) passesEnvoy(i intentions.Intention) bool {
	rules := envoy.Rules(i)
	if len(rules) == 0 {
		return false
	}
	// Only the rules matter here, so any caller will do, and labels and peers aren't needed.
	request, self := q.Request, q.Destination.String()
	request.Source = spiffe.Service(q.TrustDomain, q.Destination.Namespace, q.Destination.Name)
	policy, err := intentions.Compile(q.TrustDomain, q.Destination, []intentions.Intention{{Source: self, Destination: self, Rules: rules}})
	return err != nil || policy.Decide(request).Allowed // when in doubt, keep the warnings
}

// behindMeshProxy reports whether the host of an instance, written as NODE/ID, runs mesh-proxy.
func (q *Question) behindMeshProxy(instance string) bool {
	node, _, _ := strings.Cut(instance, "/")
	status, _ := state.NodeStatuses.Get(q.State, node)
	return status.Value.Proxy != catalog.ProgramEnvoy
}

// onEnvoys returns a warning for each gap, listing the nodes that run Envoy and, if concerned isn't nil, a matching service. It returns no
// warnings if there are no such nodes.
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
	for _, gap := range gaps {
		warnings = append(warnings, fmt.Sprintf("%s (on %s)", gap, abbrev.List(nodes, most)))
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
