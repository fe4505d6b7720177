package dns

import (
	"slices"
	"strings"

	"github.com/meshd/meshd/ca/spiffe"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/proxy"
	"github.com/meshd/meshd/proxy/egress"
)

// egressAllows reports whether a lowercase name may be forwarded for a network in which the restricted services are subject to egress
// rules. A query for any other name would carry data to a destination that the rules deny.
func (s *Server) egressAllows(restricted []catalog.Name, name string) bool {
	if len(restricted) == 0 {
		return true
	}
	if strings.Contains(name, `\`) { // an escaped dot would match a rule for another zone
		return false
	}
	plan := s.host.Plan()
	rule := egress.Compile(plan.Egress).Covering(strings.TrimSuffix(name, "."))
	if rule == nil || !rule.Direct { // only a gateway has the intentions of its rules
		return rule != nil
	}
	at := slices.IndexFunc(plan.Policies, func(p proxy.Policy) bool { return p.Service == rule.Destination })
	if at < 0 {
		return false
	}
	policy, err := plan.Policies[at].Compile(plan.TrustDomain)
	return err == nil && slices.ContainsFunc(restricted, func(caller catalog.Name) bool {
		return policy.MayAllow(spiffe.Service(plan.TrustDomain, caller.Namespace, caller.Name))
	})
}
