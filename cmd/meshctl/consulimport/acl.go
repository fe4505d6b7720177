package consulimport

import (
	"cmp"
	"maps"
	"slices"
	"strings"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/platform/consul"
)

// isRules reports whether o is an ACL rules file rather than an agent configuration, which also has service and acl blocks.
func isRules(o consul.Object) bool {
	return slices.ContainsFunc(o.Keys(), func(key string) bool {
		inner := o.Object(key)
		return strings.HasSuffix(key, "_prefix") || slices.Contains([]string{"operator", "acl", "mesh", "keyring", "peering"}, key) && !inner.Exists() ||
			(key == "namespace" || key == "partition") && inner.Exists() ||
			slices.ContainsFunc(inner.Keys(), func(name string) bool { return name != "meta" && inner.Object(name).Has("policy") })
	})
}

// A level is the access that a rule grants. Zero is deny.
type level int

const levelRead, levelWrite level = 1, 2

func (l level) verbs() []string {
	return []string{[]string{"", catalog.VerbRead, catalog.VerbWrite}[l]}
}

func readLevel(o consul.Object, field string) (l level) {
	all := o.Texts(field) // among duplicate rules, deny takes precedence, then write
	for _, text := range all {
		at := slices.Index([]string{"deny", "read", "write"}, text)
		if l = max(l, level(at)); at < 0 {
			o.Fail(field, "unknown access level %q: must be read, write or deny", text)
		}
	}
	if slices.Contains(all, "deny") {
		o.Change(field, "access policies in the mesh only grant permissions, so this deny does not override other policies on the same token")
		return 0
	}
	return l
}

// A grant is a Consul ACL rule for one name or a name prefix.
type grant struct {
	from   consul.Object
	name   string
	prefix bool
	level  level
}

func (g grant) covers(name string) bool {
	return g.name == name || g.prefix && strings.HasPrefix(name, g.name)
}

// within reports whether g overrides the broader grant wide.
func (g grant) within(wide grant) bool {
	return wide.prefix && wide.covers(g.name) && (!g.prefix || g.name != wide.name)
}

func (g grant) weakens(o grant) bool {
	return g.level < o.level && (g.within(o) || g.level == 0 && g.name == o.name && g.prefix == o.prefix)
}

func readGrants(o consul.Object, resource string, read func(consul.Object) level) (all []grant) {
	for _, suffix := range []string{"", "_prefix"} {
		blocks := o.Object(resource + suffix)
		for _, name := range blocks.Keys() {
			all = append(all, grant{blocks.Object(name), name, suffix != "", read(blocks.Object(name))})
		}
	}
	return all
}

// allow converts grants to policy rules. In Consul, a narrower rule can revoke a permission, but in the mesh it can't. A prefix
// therefore gets only the access that applies to all of its names, and known names get the rest individually.
func (t *translator) allow(resource string, grants []grant, rule catalog.PolicyRule) (rules []catalog.PolicyRule) {
	add := func(name string, l level) {
		if rule.Name, rule.Verbs = name, l.verbs(); l > 0 {
			rules = append(rules, rule)
		}
	}
	known := t.known(resource)
	for _, g := range grants {
		if !g.prefix {
			if g.name != "" && !strings.HasSuffix(g.name, "-sidecar-proxy") {
				add(t.label(resource, g.name), g.level)
			}
			continue
		}
		least := g.level
		for _, other := range grants {
			if other.within(g) {
				least = min(least, other.level)
			}
		}
		renamedInto := func(name string) bool { return !g.covers(name) && g.covers(t.label(resource, name)) }
		if catalog.CheckLabel(g.name+"x") != nil || slices.ContainsFunc(known.renamed, renamedInto) {
			least = 0
		}
		if add(g.name+"*", least); least == g.level {
			continue
		}
		g.from.Change("", "the prefix has exceptions or covers renamed names, so it was expanded into rules for the currently known %ss", resource)
		for _, name := range known.all {
			if g.covers(name) && !slices.ContainsFunc(grants, func(o grant) bool { return o.within(g) && o.covers(name) }) {
				add(t.label(resource, name), g.level)
			}
		}
	}
	return rules
}

// knownNames lists Consul's service or node names in sorted order, and the subset that the import renames.
type knownNames struct{ all, renamed []string }

func (t *translator) known(kind string) knownNames {
	names, cached := t.knownNames[kind]
	if cached {
		return names
	}
	for key, spellings := range t.contested {
		if strings.HasPrefix(key, kind+" ") {
			names.all = slices.AppendSeq(names.all, maps.Keys(spellings))
		}
	}
	slices.Sort(names.all)
	names.renamed = slices.DeleteFunc(slices.Clone(names.all), func(name string) bool { return consul.Label(name) == name })
	t.knownNames[kind] = names
	return names
}

func policyLevel(o consul.Object) level { return readLevel(o, "policy") }

func intentionsLevel(o consul.Object) level {
	if o.Has("intentions") {
		return readLevel(o, "intentions")
	}
	return min(policyLevel(o), levelRead)
}

func nodeLevel(o consul.Object) level {
	if policyLevel(o) == levelWrite {
		o.Change("policy", "reduced to read, because write access to a node in the mesh controls which services the node can run")
	}
	return min(policyLevel(o), levelRead)
}

func (t *translator) policyRules(o consul.Object, namespace string) []catalog.PolicyRule {
	rules := slices.Concat(
		t.allow("service", readGrants(o, "service", policyLevel), catalog.PolicyRule{Kinds: []string{"service", "instance"}, Namespace: namespace}),
		t.allow("service", readGrants(o, "service", intentionsLevel), catalog.PolicyRule{Kinds: []string{"intention"}, Namespace: namespace}),
		t.allow("node", readGrants(o, "node", nodeLevel), catalog.PolicyRule{Kinds: []string{"node"}}),
	)
	if l := readLevel(o, "operator"); l > 0 {
		rules = append(rules, catalog.PolicyRule{Kinds: []string{"operator"}, Verbs: l.verbs()})
	}
	return rules
}

const onlySomewhere = "it is limited to specific datacenters, but access policies in the mesh apply everywhere"

// builtinPolicies maps Consul's built-in policies to the mesh's.
var builtinPolicies = map[string]string{"global-management": catalog.PolicyAdmin, "builtin/global-read-only": catalog.PolicyReadOnly}

func (t *translator) acls() {
	imported, written := map[string]string{}, map[string]consul.Object{} // by Consul's name and ID
	for _, d := range t.policies {
		name, rules := cmp.Or(d.Text("Name"), d.name), d.Object
		if builtinPolicies[name] != "" {
			d.Skip(d.Keys()...)
			continue
		}
		if d.Has("Rules") {
			parsed, err := consul.Parse([]byte(d.Text("Rules")))
			if err != nil || len(parsed) != 1 {
				d.Fail("Rules", "cannot be parsed: %v", err)
				continue
			}
			rules = parsed[0]
			t.documents = append(t.documents, document{Object: rules, where: d.where, class: classACL})
		}
		written[name], written[cmp.Or(d.Text("ID"), name)] = rules, rules
		if d.Has("Datacenters") {
			d.Drop("", onlySomewhere)
			rules.Skip(rules.Keys()...)
			continue
		}
		namespace := catalog.DefaultNamespace
		if d.Has("Rules") {
			namespace = t.name(d.Text("Namespace"), "*").Namespace
		}
		if imported[name] != "" {
			d.Fail("", "another policy is also named %q: rename one", name)
		}
		imported[name] = t.emitPolicy(d.Object, name, t.policyRules(rules, namespace))
		imported[cmp.Or(d.Text("ID"), name)] = imported[name]
	}
	for _, d := range t.roles {
		t.role(d, imported, written)
	}
}

// emitPolicy emits an access policy and returns its name in the mesh, or "" if it is dropped.
func (t *translator) emitPolicy(from consul.Object, name string, rules []catalog.PolicyRule) string {
	if catalog.IsBuiltinPolicy(consul.Label(name)) {
		name = "consul-" + name
		from.Change("", "renamed to %s, because the mesh has a built-in policy with the same name", consul.Label(name))
	}
	p := catalog.Policy{Name: t.label("policy", name), Description: oneLine(from.Text("Description")), Rules: rules}
	if err := p.Validate(); err != nil {
		from.Drop("", "policy %s: %s", name, oneLine(err.Error()))
		return ""
	} else if len(rules) == 0 {
		from.Drop("", "policy %s grants no permissions that exist in the mesh", name)
		return ""
	}
	t.emit("policy", catalog.Name{Name: p.Name}, p)
	return p.Name
}

// narrows reports whether a rule in one of the policies revokes access that another grants. Consul merges a role's rules,
// whereas the mesh takes the union of the permissions.
func narrows(policies []consul.Object) bool {
	for _, about := range []struct {
		resource string
		read     func(consul.Object) level
	}{{"service", policyLevel}, {"service", intentionsLevel}, {"node", nodeLevel}} {
		var earlier []grant
		for _, p := range policies {
			own := readGrants(p.Anew(), about.resource, about.read)
			for _, g := range own {
				if slices.ContainsFunc(earlier, func(o grant) bool { return g.weakens(o) || o.weakens(g) }) {
					return true
				}
			}
			earlier = append(earlier, own...)
		}
	}
	return slices.ContainsFunc(policies, func(p consul.Object) bool { return len(policies) > 1 && p.Anew().Text("operator") == "deny" })
}

// asRules returns the ACL rules equivalent to a service identity or built-in policy.
func asRules(everything, service string) consul.Object {
	all := object{"": object{"policy": everything}}
	return consul.NewObject(object{"service_prefix": all, "node_prefix": all, "service": object{service: object{"policy": "write"}}})
}

func (t *translator) role(d document, imported map[string]string, written map[string]consul.Object) {
	role := catalog.Role{Name: t.label("role", cmp.Or(d.Text("Name"), d.name)), Description: oneLine(d.Text("Description"))}
	var merged []consul.Object
	for _, link := range d.Objects("Policies") {
		name := cmp.Or(link.Text("Name"), link.Text("ID"))
		if merged = append(merged, written[name]); builtinPolicies[name] != "" {
			merged[len(merged)-1] = asRules("write", "")
		}
		if policy := cmp.Or(builtinPolicies[name], imported[name]); policy != "" {
			role.Policies = append(role.Policies, policy)
		} else {
			link.Drop("", "policy %q was not imported", name)
		}
	}
	var rules []catalog.PolicyRule
	kinds := []string{"service", "instance"}
	for _, identity := range d.Objects("ServiceIdentities") {
		if identity.Has("Datacenters") {
			identity.Drop("", onlySomewhere)
			continue
		}
		rules = append(rules, catalog.PolicyRule{Kinds: kinds, Namespace: catalog.DefaultNamespace, Name: t.label("service", identity.Text("ServiceName")), Verbs: levelWrite.verbs()})
		merged = append(merged, asRules("read", identity.Text("ServiceName")))
	}
	if narrows(merged) {
		d.Drop("", "role %s: one of its policies denies access that another grants; write a single policy for this role", role.Name)
		return
	}
	if len(rules) > 0 {
		role.Policies = append(role.Policies, t.emitPolicy(d.Object, role.Name+"-identities", append(rules,
			catalog.PolicyRule{Kinds: kinds, Namespace: catalog.DefaultNamespace, Name: "*", Verbs: levelRead.verbs()},
			catalog.PolicyRule{Kinds: []string{"node"}, Name: "*", Verbs: levelRead.verbs()})))
	}
	if err := role.Validate(); err != nil {
		d.Drop("", "role %s: %s", role.Name, oneLine(err.Error()))
		return
	}
	t.emit("role", catalog.Name{Name: role.Name}, role)
}
