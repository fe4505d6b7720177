package catalog

import "slices"

// FeatureLevel is the level of the data model that this build understands.
//
// A release that adds a field that older members would ignore increments the level. Servers reject writes of such a field until
// every server, and every agent and proxy that must enforce it, has reported a level that includes it
// (NodeStatus.FeatureLevel). Stored data is parsed leniently, so an older member tolerates a newer field; the level keeps it
// from ignoring one that matters.
//
// Level 10 has temporary access in intentions, expiring exceptions to a deny that covers a datacenter, routes to peer meshes,
// and roles that span them.
const FeatureLevel = 10

// MinFeatureLevel is the FeatureLevel of the previous release, 0.7.0. Agents, proxies, servers and peer meshes that report a lower
// level are refused. It is also the level of a new cluster, and of any cluster whose stored level is lower.
const MinFeatureLevel = 9

// MinVersion is the release whose feature level is MinFeatureLevel.
const MinVersion = "0.7.0"

// UpgradeAdvice ends the message that refuses a member below MinFeatureLevel.
const UpgradeAdvice = "upgrade it to " + MinVersion + " first, one minor version at a time; see docs/operations/upgrade.md"

// A scope is the set of fields by which a policy rule selects the resources of a kind.
type scope uint8

const (
	scopeSingle     scope = iota // none: a rule covers the whole kind
	scopeNamed                   // name
	scopeNamespaced              // namespace and name
)

// A policyKind is a kind that access policies can name.
type policyKind struct {
	name  string
	scope scope
	// readOnly is true if the built-in read-only policy may read the kind. Leave it unset for secrets.
	readOnly bool
}

// policyKinds lists the kinds that access policies can name. Only admins can access a kind without
// a row. Users see the order, so add new rows at the end.
var policyKinds = []policyKind{
	{name: "namespace", scope: scopeNamed, readOnly: true},
	{name: "node", scope: scopeNamed, readOnly: true},
	{name: "service", scope: scopeNamespaced, readOnly: true},
	{name: "instance", scope: scopeNamespaced, readOnly: true},
	{name: "intention", scope: scopeNamespaced, readOnly: true},
	{name: "gateway", scope: scopeNamespaced, readOnly: true},
	{name: "label", scope: scopeNamed, readOnly: true},
	{name: "jwt_provider", scope: scopeNamed, readOnly: true},
	{name: "set", scope: scopeNamed, readOnly: true},
	{name: "policy", scope: scopeNamed, readOnly: true},
	{name: "role", scope: scopeNamed, readOnly: true},
	{name: "token", scope: scopeNamed},
	{name: "join_token", scope: scopeNamed},
	{name: "join_rule", scope: scopeNamed, readOnly: true},
	{name: "federation", scope: scopeNamed, readOnly: true},
	{name: "egress", scope: scopeSingle, readOnly: true},
	{name: "peer", scope: scopeNamed, readOnly: true},
	{name: "export", scope: scopeNamespaced, readOnly: true},
	{name: "operator", scope: scopeSingle, readOnly: true},
	{name: "snapshot", scope: scopeSingle},
	{name: "audit", scope: scopeSingle},
}

// PolicyKinds returns the kinds that policy rules can name.
func PolicyKinds() []string {
	names := make([]string, len(policyKinds))
	for i, k := range policyKinds {
		names[i] = k.name
	}
	return names
}

// ScopeOfKind reports whether the rules for a kind have a namespace and a name. An
// unknown kind, such as "*", has both.
func ScopeOfKind(kind string) (namespace, name bool) {
	for _, k := range policyKinds {
		if k.name == kind {
			return k.scope == scopeNamespaced, k.scope != scopeSingle
		}
	}
	return true, true
}

// readOnlyRules returns the rules of the built-in policy read-only, one for each scope.
func readOnlyRules() []PolicyRule {
	kinds := map[scope][]string{}
	for _, k := range policyKinds {
		if k.readOnly {
			kinds[k.scope] = append(kinds[k.scope], k.name)
		}
	}
	slices.Reverse(kinds[scopeSingle]) // released versions list operator before egress
	return []PolicyRule{
		{Kinds: kinds[scopeNamespaced], Namespace: "*", Name: "*", Verbs: []string{VerbRead}},
		{Kinds: kinds[scopeNamed], Name: "*", Verbs: []string{VerbRead}},
		{Kinds: kinds[scopeSingle], Verbs: []string{VerbRead}},
	}
}
