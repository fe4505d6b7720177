package consulimport

import (
	"slices"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/catalog/manifest"
	"github.com/meshd/meshd/catalog/traffic"
)

// retryBudgetPercent is the largest retry budget that the mesh allows.
const retryBudgetPercent = 100

// raiseRetryBudgets raises the budget of each service that a route retries. Envoy limits only concurrent retries, so
// the mesh's default budget would return errors that Consul's callers never saw.
func (t *translator) raiseRetryBudgets() {
	retried := map[catalog.Name]bool{}

	for _, resource := range t.Resources {
		if route, ok := resource.Value.(traffic.Route); ok {
			for _, name := range t.retriedServices(route) {
				retried[name] = true
			}
		}
	}

	for _, name := range sortedNames(retried) {
		t.editPolicy(name, func(p *traffic.ServicePolicy) { p.RetryBudget.Percent = retryBudgetPercent })
	}
}

// retriedServices returns the services that can receive a route's retries, including its failover targets.
func (t *translator) retriedServices(route traffic.Route) []catalog.Name {
	route.Rules = slices.DeleteFunc(slices.Clone(route.Rules), func(r traffic.Rule) bool { return r.Retry.Attempts == 0 })
	if len(route.Rules) == 0 {
		return nil
	}

	names := route.Others()
	if slices.ContainsFunc(route.Rules, usesOwnPolicy) {
		names = append(names, route.Ref())
	}

	if at := t.policyIndex(route.Ref()); at >= 0 {
		policy, _ := t.Resources[at].Value.(traffic.ServicePolicy)
		names = append(names, policy.Others()...)
	}

	return names
}

// usesOwnPolicy reports whether the called service's policy applies to some of a rule's calls.
func usesOwnPolicy(rule traffic.Rule) bool {
	applies := func(d traffic.Destination) bool { return d.Service == "" || d.Peer() != "" }

	return len(rule.To) == 0 || slices.ContainsFunc(rule.To, applies)
}

// policyIndex returns the index of a service's policy in Resources, or -1 if it has none.
func (t *translator) policyIndex(name catalog.Name) int {
	return slices.IndexFunc(t.Resources, func(r manifest.Resource) bool {
		return r.Kind == "service_policy" && r.Name == name.Short()
	})
}

// editPolicy changes a service's policy, which it creates if necessary.
func (t *translator) editPolicy(name catalog.Name, edit func(*traffic.ServicePolicy)) {
	at := t.policyIndex(name)
	if at < 0 {
		at = len(t.Resources)
		t.emit("service_policy", name, traffic.ServicePolicy{Namespace: ownNamespace(name), Name: name.Name})
	}

	policy, _ := t.Resources[at].Value.(traffic.ServicePolicy)
	edit(&policy)
	t.Resources[at].Value = policy
}
