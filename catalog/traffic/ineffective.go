package traffic

import (
	"slices"
	"strings"

	"github.com/meshd/meshd/catalog"
)

// CheckReachable reports the rules that can never match, whose requests would go where an earlier rule sends them. It is separate from
// Validate, because stored routes can have such rules. See catalog.FieldErrors for the error.
func CheckReachable(rules []Rule) error {
	var p catalog.Problems

	for i := range rules {
		if first := firstShadow(rules[:i], &rules[i]); first >= 0 {
			p.Add(index("rules", i), "is never reached, because rules[%d] matches the same requests first: move it before that rule, or remove it", first)
		}
	}

	return p.Err()
}

// Reachable returns the rules that CheckReachable accepts. They route every request as all of the rules do.
func Reachable(rules []Rule) []Rule {
	var kept []Rule

	for i := range rules {
		if firstShadow(kept, &rules[i]) < 0 {
			kept = append(kept, rules[i])
		}
	}

	return kept
}

func firstShadow(earlier []Rule, rule *Rule) int {
	return slices.IndexFunc(earlier, func(o Rule) bool { return o.shadows(rule) })
}

// CheckAuthorizedPaths reports the authorizer's paths that look like a prefix, as they would be in a gateway's access rules, but match
// only one path. It is separate from Validate, because stored policies can have such paths.
func (p ServicePolicy) CheckAuthorizedPaths() error {
	if p.ExtAuthz == nil {
		return nil
	}

	var problems catalog.Problems

	for i, path := range p.ExtAuthz.Paths {
		if exact := strings.TrimRight(path, "/"); exact != "" && exact != path {
			problems.Add(index("ext_authz.paths", i), "requests for paths under %q would skip the authorizer: use %q to include them, or %q for only that path",
				path, path+"*", exact)
		}
	}

	return problems.Err()
}
