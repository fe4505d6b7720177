package explain

import (
	"encoding/json"
	"slices"
	"strings"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/catalog/traffic"
	"github.com/meshd/meshd/server/state"
)

// whyRuleIsEmpty explains why a target that a subset rule defines has no instances. It returns "" for other targets,
// and if the instances are unhealthy.
func (q *Question) whyRuleIsEmpty(t traffic.Target) string {
	name, _, _ := strings.Cut(t.Subset, "@") // without the suffix that a rollout adds
	specs := state.Specs(q.State)(t.Service)
	membership := specs.Membership(t.Port)
	isMember := func(e catalog.Endpoint) bool { return membership.Has(e.Instance, name) }

	for _, rule := range specs.Policy.SubsetRules {
		if rule.Name == name && !slices.ContainsFunc(endpointsOf(q.State, t.Service), isMember) {
			conditions, _ := json.Marshal(rule) // strings and booleans can always be encoded
			return "no instance matches the subset rule " + string(conditions)
		}
	}

	return ""
}
