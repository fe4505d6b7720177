package catalog

import (
	"fmt"
	"slices"
	"strconv"
	"strings"

	"github.com/meshd/meshd/ca/spiffe"
)

// A Policy is an access policy: a named list of permissions for API tokens. A token without policies has no
// permissions. Rules can only grant access, never revoke it, so the meaning of one rule never depends on
// another.
type Policy struct {
	Name        string       `json:"name"`
	Description string       `json:"description,omitempty"`
	Rules       []PolicyRule `json:"rules"`
	// Groups are the OIDC groups whose members are granted the policy.
	Groups []string `json:"groups,omitempty"`
}

// A PolicyRule grants verbs on the resources that match all of its fields.
type PolicyRule struct {
	// Kinds are values from PolicyKinds, or "*" by itself for all kinds, including any added in later versions.
	Kinds []string `json:"kinds" keyword:"lower"`
	// Namespace is a namespace name or "*". It applies only to namespaced kinds, such as services and
	// instances. For intentions, it matches the destination's namespace.
	Namespace string `json:"namespace,omitempty"`
	// Name is an exact name such as "api", a prefix such as "api-*", or "*". It matches the service for
	// instances, the destination for intentions, the node for join tokens, and the accessor for tokens. The
	// operator, snapshot and audit kinds have no names.
	Name string `json:"name,omitempty"`
	// Verbs are "read", "write", which includes read, and, for services, "tap".
	Verbs []string `json:"verbs" keyword:"lower"`
}

// A Role is a named set of access policies.
type Role struct {
	Name        string   `json:"name"`
	Description string   `json:"description,omitempty"`
	Policies    []string `json:"policies"`
	// Groups are the OIDC groups whose members are granted the role.
	Groups []string `json:"groups,omitempty"`
}

// The verbs of rules.
const (
	VerbRead  = "read"
	VerbWrite = "write"
	VerbTap   = "tap"
)

// Names of the built-in policies. They always exist and can't be changed.
const (
	PolicyAdmin    = "admin"
	PolicyReadOnly = "read-only"
)

// BuiltinPolicies returns the policies that exist in every cluster: one that grants everything, and one that grants read access
// to everything except secrets.
func BuiltinPolicies() []Policy {
	return []Policy{
		{
			Name: PolicyAdmin, Description: "full access (built in)",
			Rules: []PolicyRule{{Kinds: []string{"*"}, Namespace: "*", Name: "*", Verbs: []string{VerbRead, VerbWrite, VerbTap}}},
		},
		{
			Name: PolicyReadOnly, Description: "read access to everything except tokens, snapshots, the audit log and live requests (built in)",
			Rules: readOnlyRules(),
		},
	}
}

// IsBuiltinPolicy reports whether a policy of that name is built in.
func IsBuiltinPolicy(name string) bool { return name == PolicyAdmin || name == PolicyReadOnly }

// Limits of policies and roles.
const (
	maxRules        = 64
	maxRolePolicies = 32
	maxDescription  = 256
)

// Validate reports every problem with the spec; see FieldErrors.
func (p Policy) Validate() error {
	var out Problems
	out.label("name", p.Name)
	out.description("description", p.Description)
	out.groups(p.Groups)
	if len(p.Rules) > maxRules {
		out.Add("rules", "has %d rules, but at most %d are allowed: split the policy", len(p.Rules), maxRules)
	}
	for i, r := range p.Rules {
		out.Under(fmt.Sprintf("rules[%d]", i), r.Validate())
	}
	return out.Err()
}

// Validate reports every problem with the rule; see FieldErrors.
func (r PolicyRule) Validate() error {
	var p Problems
	if len(r.Kinds) == 0 {
		p.Add("kinds", "missing: specify one or more of %s, or \"*\"", strings.Join(PolicyKinds(), ", "))
	}
	for i, kind := range r.Kinds {
		at := fmt.Sprintf("kinds[%d]", i)
		switch {
		case slices.Contains(r.Kinds[:i], kind):
			p.Add(at, "%q is listed twice: remove one", kind)
		case kind == "*" && len(r.Kinds) > 1:
			p.Add(at, "\"*\" already covers every kind: remove either \"*\" or the other kinds")
		case kind == "*" && (r.Namespace != "*" || r.Name != "*"):
			p.Add(at, "\"*\" requires namespace = \"*\" and name = \"*\": for a narrower rule, list the kinds explicitly")
		case kind != "*" && !slices.Contains(PolicyKinds(), kind):
			p.Add(at, "unknown kind %q%s: must be one of %s, or \"*\"", kind, didYouMean(kind, PolicyKinds()), strings.Join(PolicyKinds(), ", "))
		case kind != "*":
			r.checkScope(&p, kind)
		}
	}
	checkPart(&p, "namespace", r.Namespace, false)
	if _, err := spiffe.ParseTrustDomain(r.Name); err != nil || !slices.Equal(r.Kinds, []string{"federation"}) {
		checkPart(&p, "name", r.Name, true)
	}
	r.checkVerbs(&p)
	return p.Err()
}

// checkScope checks that the rule has a namespace and a name exactly if the kind does.
func (r PolicyRule) checkScope(p *Problems, kind string) {
	namespaced, named := ScopeOfKind(kind)
	switch {
	case namespaced && r.Namespace == "":
		p.Add("namespace", "missing: specify the namespace of the %ss, or \"*\" for all namespaces", kind)
	case !namespaced && r.Namespace != "":
		p.Add("namespace", "%s is not namespaced: move it to a separate rule without a namespace", kind)
	}
	switch {
	case named && r.Name == "":
		p.Add("name", "missing: specify a name, \"prefix*\", or \"*\" for all names")
	case !named && r.Name != "":
		p.Add("name", "%s cannot be selected by name: move it to a separate rule without a name", kind)
	}
}

// checkPart checks a name, or a pattern.
func checkPart(p *Problems, field, s string, prefix bool) {
	if s == "" || s == "*" {
		return
	}
	base, starred := strings.CutSuffix(s, "*")
	if !starred {
		if err := CheckLabel(s); err != nil {
			p.Add(field, "%v", err)
		}
		return
	}
	if !prefix {
		p.Add(field, "%q: partial wildcards are not supported; specify an exact name, or \"*\" for all", s)
		return
	}
	if err := CheckLabel(strings.TrimRight(base, "-") + "x"); err != nil {
		p.Add(field, "%q: the wildcard must follow a valid name prefix, as in \"api-*\": %v", s, err)
	}
}

func (r PolicyRule) checkVerbs(p *Problems) {
	known := []string{VerbRead, VerbWrite, VerbTap}
	if len(r.Verbs) == 0 {
		p.Add("verbs", "missing: specify one or more of %s", strings.Join(known, ", "))
	}
	for i, verb := range r.Verbs {
		at := fmt.Sprintf("verbs[%d]", i)
		switch {
		case slices.Contains(r.Verbs[:i], verb):
			p.Add(at, "%q is listed twice: remove one", verb)
		case !slices.Contains(known, verb):
			p.Add(at, "unknown verb %q%s: must be one of %s", verb, didYouMean(verb, known), strings.Join(known, ", "))
		case verb == VerbTap && slices.ContainsFunc(r.Kinds, func(k string) bool { return k != "service" && k != "*" }):
			p.Add(at, "only services can be tapped: grant tap in a separate rule that lists only the service kind")
		}
	}
}

// String returns the rule as it is written in HCL.
func (r PolicyRule) String() string {
	s := "{ kinds = " + listText(r.Kinds)
	if r.Namespace != "" {
		s += ", namespace = " + strconv.Quote(r.Namespace)
	}
	if r.Name != "" {
		s += ", name = " + strconv.Quote(r.Name)
	}
	return s + ", verbs = " + listText(r.Verbs) + " }"
}

func listText(words []string) string {
	quoted := make([]string, len(words))
	for i, w := range words {
		quoted[i] = strconv.Quote(w)
	}
	return "[" + strings.Join(quoted, ", ") + "]"
}

// Validate reports every problem with the spec; see FieldErrors. It doesn't check that the policies exist.
func (r Role) Validate() error {
	var p Problems
	p.label("name", r.Name)
	p.description("description", r.Description)
	p.groups(r.Groups)
	if len(r.Policies) == 0 {
		p.Add("policies", "missing: a role needs at least one policy")
	}
	p.atMost(maxRolePolicies, "policies", len(r.Policies), "policies")
	for i, name := range r.Policies {
		at := fmt.Sprintf("policies[%d]", i)
		p.label(at, name)
		if slices.Contains(r.Policies[:i], name) {
			p.Add(at, "%q is listed twice: remove one", name)
		}
	}
	return p.Err()
}

// groups validates OIDC group names.
func (p *Problems) groups(groups []string) {
	const most = 64
	p.atMost(most, "groups", len(groups), "groups")
	for i, group := range groups[:min(len(groups), most)] {
		at := fmt.Sprintf("groups[%d]", i)
		p.description(at, group)
		if group == "" || group != strings.TrimSpace(group) || strings.Contains(group, "*") {
			p.Add(at, "invalid group %q: specify the exact group name; wildcards are not supported", group)
		} else if slices.Contains(groups[:i], group) {
			p.Add(at, "%q is listed twice: remove one", group)
		}
	}
}

// description validates a human-readable description.
func (p *Problems) description(path, s string) {
	switch {
	case len(s) > maxDescription:
		p.Add(path, "has %d bytes, but at most %d are allowed", len(s), maxDescription)
	case !printable(s):
		p.Add(path, "control characters and invalid UTF-8 are not allowed: remove them")
	}
}

// CheckDescription returns an error if s is not a valid description.
func CheckDescription(s string) error {
	var p Problems
	p.description("", s)
	return p.Err()
}
