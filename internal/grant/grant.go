// Package grant matches the rules of access policies. The servers authorize requests with it, and the agent and meshctl apply it to the
// rules that the servers report for a token.
package grant

import (
	"slices"
	"strings"

	"github.com/meshd/meshd/catalog"
)

// anything is the pattern that covers every kind, namespace or name.
const anything = "*"

// A Grant is what one rule allows for one resource kind.
type Grant struct {
	Verbs []string
	// Namespace and Name are patterns.
	Namespace, Name string
}

// Of returns what a valid rule allows for one of its kinds. Fields that don't apply to the kind match everything.
func Of(rule catalog.PolicyRule, kind string) Grant {
	g := Grant{Verbs: rule.Verbs, Namespace: rule.Namespace, Name: rule.Name}

	namespaced, named := catalog.ScopeOfKind(kind)
	if !namespaced {
		g.Namespace = anything
	}
	if !named {
		g.Name = anything
	}

	return g
}

// HasVerb reports whether the grant allows a verb on any resource. Write implies read.
func (g Grant) HasVerb(verb string) bool {
	return slices.Contains(g.Verbs, verb) || verb == catalog.VerbRead && slices.Contains(g.Verbs, catalog.VerbWrite)
}

// Allows reports whether the grant allows a verb on a resource, or on everything that a pattern names.
func (g Grant) Allows(verb, namespace, name string) bool {
	return Match(g.Namespace, namespace) && Match(g.Name, name) && g.HasVerb(verb)
}

// Any reports whether a valid rule has a grant for the kind that satisfies test.
func Any(rules []catalog.PolicyRule, kind string, test func(Grant) bool) bool {
	for _, rule := range rules {
		for _, listed := range rule.Kinds {
			if (listed == kind || listed == anything) && test(Of(rule, listed)) && rule.Validate() == nil {
				return true
			}
		}
	}

	return false
}

// Match reports whether a rule's pattern covers a name or another pattern: "*" covers everything, "api-*" anything that starts with "api-",
// and "" only "".
func Match(pattern, name string) bool {
	if prefix, starred := strings.CutSuffix(pattern, anything); starred {
		return strings.HasPrefix(name, prefix)
	}

	return pattern == name
}
