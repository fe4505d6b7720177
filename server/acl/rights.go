package acl

import (
	"slices"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/grant"
)

// anything is the pattern that covers every name.
const anything = "*"

// A Book holds the compiled access policies and roles of one state snapshot. It is immutable and safe for concurrent use.
// Create one with NewBook.
type Book struct {
	policies map[string]*compiled
	roles    map[string][]string
	groups   map[string][]string // each group's policies, including those of its roles
}

// NewBook compiles policies and roles. Built-in policies can't be overridden by name. Callers must omit unreadable policies; a missing policy
// allows nothing.
func NewBook(policies []catalog.Policy, roles []catalog.Role) *Book {
	b := &Book{policies: make(map[string]*compiled, len(policies)), roles: make(map[string][]string, len(roles))}
	b.groups = map[string][]string{}
	for _, p := range slices.Concat(policies, catalog.BuiltinPolicies()) {
		b.policies[p.Name] = compile(p)
	}
	for name, p := range b.policies {
		for _, group := range p.Groups {
			b.groups[group] = append(b.groups[group], name)
		}
	}
	for _, r := range roles {
		b.roles[r.Name] = r.Policies
		for _, group := range r.Groups {
			b.groups[group] = append(b.groups[group], r.Policies...)
		}
	}
	return b
}

// PoliciesOf returns the sorted names of the policies granted to members of any of the groups.
func (b *Book) PoliciesOf(groups ...string) []string {
	var names []string
	for _, group := range groups {
		names = append(names, b.groups[group]...)
	}
	slices.Sort(names)
	return slices.Compact(names)
}

// Rights returns the combined permissions of the given policies and roles. Unknown names allow nothing.
func (b *Book) Rights(policies, roles []string) *Rights {
	r := &Rights{book: b, parts: make([]*compiled, 0, len(policies)+len(roles))}
	for _, name := range policies {
		r.add(name)
	}
	for _, role := range roles {
		for _, name := range b.roles[role] {
			r.add(name)
		}
	}
	return r
}

// Rights is a caller's set of permissions. A nil Rights allows nothing. It is immutable and safe for concurrent use.
type Rights struct {
	book  *Book
	parts []*compiled
}

func (r *Rights) add(policy string) {
	if p, ok := r.book.policies[policy]; ok && !slices.Contains(r.parts, p) {
		r.parts = append(r.parts, p)
	}
}

// Includes reports whether r includes a policy, directly or through a role.
func (r *Rights) Includes(policy string) bool {
	return r != nil && slices.Contains(r.parts, r.book.policies[policy])
}

// SameBook reports whether r and o come from the same Book, in which case they are equivalent for the same token.
func (r *Rights) SameBook(o *Rights) bool {
	if r == nil || o == nil {
		return r == o
	}
	return r.book == o.book
}

// A ruleGrant is a grant and the index of its rule in the policy.
type ruleGrant struct {
	grant.Grant

	rule int
}

// compiled is a policy with its grants indexed by kind. The key "*" applies to every kind.
type compiled struct {
	catalog.Policy

	grants map[Resource][]ruleGrant
}

func compile(p catalog.Policy) *compiled {
	c := &compiled{Policy: p, grants: make(map[Resource][]ruleGrant)}
	for i, rule := range p.Rules {
		if rule.Validate() != nil {
			continue // an invalid or unrecognized rule allows nothing
		}
		for _, kind := range rule.Kinds {
			g := ruleGrant{Grant: grant.Of(rule, kind), rule: i}
			c.grants[Resource(kind)] = append(c.grants[Resource(kind)], g)
		}
	}
	return c
}

// find returns the first policy that allows a request, and its grant; nil if there
// is none.
func (r *Rights) find(what Request) (*compiled, *ruleGrant) {
	if r == nil {
		return nil, nil
	}
	for _, p := range r.parts {
		for _, kind := range [...]Resource{what.Resource, anything} {
			for i := range p.grants[kind] {
				if g := &p.grants[kind][i]; g.allows(what) {
					return p, g
				}
			}
		}
	}
	return nil, nil
}

func (r *Rights) rules() []catalog.PolicyRule {
	all := []catalog.PolicyRule{}
	if r == nil {
		return all
	}
	for _, p := range r.parts {
		for _, rule := range p.Rules {
			if rule.Validate() == nil {
				all = append(all, rule)
			}
		}
	}
	return all
}

func (g *ruleGrant) allows(r Request) bool {
	verb := string(r.Verb)
	readsIntention := r.Resource == Intention && r.Verb == Read // its source counts too, and may be in another namespace

	if r.Some {
		return g.HasVerb(verb) && (r.Namespace == "" || grant.Match(g.Namespace, r.Namespace) || readsIntention)
	}

	return g.Allows(verb, r.Namespace, r.Name) || readsIntention && r.Source != "" && g.Allows(verb, r.SourceNamespace, r.Source)
}

// covers reports whether, for each kind and verb in rule, one of r's rules covers everything that it names.
func (r *Rights) covers(rule catalog.PolicyRule) bool {
	if r == nil || rule.Validate() != nil {
		return false
	}
	for _, kind := range rule.Kinds {
		want := grant.Of(rule, kind)
		for _, verb := range want.Verbs {
			if policy, _ := r.find(Request{Verb: Verb(verb), Resource: Resource(kind), Namespace: want.Namespace, Name: want.Name}); policy == nil {
				return false
			}
		}
	}
	return true
}
