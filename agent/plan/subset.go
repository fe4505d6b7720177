package plan

import (
	"slices"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/catalog/traffic"
)

// itemFullPolicy is the key of a service policy that has subset rules or failover rules. A 0.7.0 server leaves those
// out of the item "policy".
const itemFullPolicy = "full-policy"

// readServicePolicy returns the most complete version of a service's policy that this agent can read.
func readServicePolicy(b *builder, r records) traffic.ServicePolicy {
	if full := spec[traffic.ServicePolicy](b, r, itemFullPolicy); full.HasRules() {
		return full
	}

	return spec[traffic.ServicePolicy](b, r, "policy")
}

// nonMembers returns the value of proxy.Cluster.NonMembers.
func nonMembers(specs traffic.Specs, port catalog.ServicePort, instances []catalog.Endpoint) map[string][]string {
	hasSessions := port.Protocol == catalog.ProtocolTCP || port.Protocol == catalog.ProtocolAuto
	if len(specs.Policy.SubsetRules) == 0 || !hasSessions {
		return nil
	}

	// Open sessions stay on a version that a rollout has retired.
	if specs.Shift != nil {
		shift := *specs.Shift
		shift.Retired = nil
		specs.Shift = &shift
	}

	membership := specs.Membership(port.Name)
	outside := map[string][]string{}

	for _, e := range instances {
		subsets := membership.Subsets(e.Instance)

		for _, rule := range specs.Policy.SubsetRules {
			// A rollout may send the subset's calls to another version than the one that the rule names.
			member := slices.Contains(subsets, rule.Name) || slices.Contains(subsets, rule.Name+traffic.SuffixAny)
			if !member && !rule.KeepSessions {
				outside[rule.Name] = append(outside[rule.Name], e.Instance.Node+"/"+e.Instance.ID)
			}
		}
	}

	if len(outside) == 0 {
		return nil
	}

	return outside
}
