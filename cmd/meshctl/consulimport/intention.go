package consulimport

import (
	"cmp"
	"maps"
	"regexp"
	"slices"
	"strings"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/intentions"
	"github.com/meshd/meshd/internal/platform/consul"
	"github.com/meshd/meshd/internal/regex"
)

// pattern parses the source or destination of an intention.
func (t *translator) pattern(o consul.Object, field, namespace string) catalog.Name {
	name := o.Text(field)
	if name == "" || name != "*" && strings.Contains(name+namespace, "*") {
		o.Fail(field, "invalid name %q: expected a service name, or \"*\" by itself", name)
	}
	return t.name(namespace, name)
}

func (t *translator) intentionsEntry(o consul.Object, destination catalog.Name) {
	sources := o.Objects("Sources")
	if o.Skip("JWT"); len(sources) == 0 {
		o.Fail("Sources", "missing: specify at least one source")
	}
	for _, s := range sources {
		if s.Has("SamenessGroup") || s.Elsewhere("Partition") {
			dropSource(s, "sources in sameness groups and partitions are not imported: set up peering between the meshes, then specify the source as PEER:SERVICE")
			continue
		}
		t.readIntention(s, pair{t.pattern(s, "Name", cmp.Or(s.Text("Namespace"), o.Text("Namespace"))), destination}, o)
	}
}

// legacyIntention reads an intention in the format of /v1/connect/intentions.
func (t *translator) legacyIntention(o consul.Object) {
	if o.Has("SourceSamenessGroup") || o.Elsewhere("SourcePartition") || o.Elsewhere("DestinationPartition") {
		dropSource(o, "sameness groups and partitions are not imported: see docs/guide/peering.md")
		return
	}
	o.Skip("JWT")
	t.readIntention(o, pair{t.pattern(o, "SourceName", o.Text("SourceNS")), t.pattern(o, "DestinationName", o.Text("DestinationNS"))}, o)
}

func (t *translator) readIntention(o consul.Object, key pair, entry consul.Object) {
	jwt := entry.Has("JWT")
	skipBookkeeping(o)
	o.Skip("Type", "SourceType", "Description", "Meta", "LegacyMeta", "DefaultAddr", "DefaultPort")
	i := &intention{from: o, entry: entry, jwt: jwt}
	for _, p := range o.Objects("Permissions") {
		p.Skip("JWT")
		i.permissions = append(i.permissions, permission{from: p, allow: readAction(p), jwt: p.Has("JWT"), match: readMatch(p.Object("HTTP"))})
	}
	switch {
	case len(i.permissions) == 0:
		i.allow = readAction(o)
	case o.Has("Action") || key.destination.Name == "*":
		o.Fail("Permissions", "cannot be combined with Action or with a wildcard destination")
	}
	rules := t.rules.intentions
	if peer := cmp.Or(o.Text("Peer"), o.Text("SourcePeer")); peer != "" {
		if t.peerRules[peer] == nil {
			t.peerRules[peer] = map[pair]*intention{}
		}
		rules = t.peerRules[peer]
	}
	if earlier := rules[key]; earlier != nil && (!earlier.from.Equal(o) || earlier.jwt != jwt) {
		o.Fail("", "duplicate intention from %s to %s, and Consul keeps only one: remove one of them", key.source.Short(), key.destination.Short())
	}
	rules[key] = i
}

func readAction(o consul.Object) (allow bool) {
	action := intentions.Action(o.Text("Action"))
	if action != intentions.Allow && action != intentions.Deny {
		o.Fail("Action", "unknown action %q: must be allow or deny", action)
	}
	return action == intentions.Allow
}

func actionOf(allow bool) intentions.Action {
	if allow {
		return intentions.Allow
	}
	return intentions.Deny
}

func readMatch(o consul.Object) match {
	m := match{path: readCondition(o, "Path"), headers: readConditions(o.Objects("Header"))}
	m.path.fold = o.Bool("CaseInsensitive") && m.path.kind != "Regex"
	for _, method := range o.Texts("Methods") {
		if method = strings.ToUpper(method); !slices.Contains(m.methods, method) {
			m.methods = append(m.methods, method)
		}
	}
	return m
}

func readConditions(all []consul.Object) (conditions []condition) {
	for _, o := range all {
		c := readCondition(o, "")
		if o.Bool("Present") == (c.kind != "") {
			o.Fail("", "specify exactly one of Present, Exact, Prefix, Suffix, Contains and Regex")
		}
		c.name, c.invert, c.fold = o.Text("Name"), o.Bool("Invert"), o.Bool("IgnoreCase") && c.kind != "Regex"
		conditions = append(conditions, c)
	}
	return conditions
}

func readCondition(o consul.Object, prefix string) (c condition) {
	for _, kind := range []string{"Exact", "Prefix", "Suffix", "Contains", "Regex"} {
		if text := o.Text(prefix + kind); text != "" {
			if c.kind != "" {
				o.Fail(prefix+kind, "cannot be combined with %s: remove one", prefix+c.kind)
			}
			c.kind, c.text = kind, text
		}
	}
	if c.kind == "Regex" {
		if parsed, err := regex.ParseTransient(c.text); err == nil { // Consul accepts malformed expressions
			c.regex, _ = parsed.Whole()
		}
	}
	return c
}

// expression returns the condition as a regular expression that matches the entire value.
func (c condition) expression() string {
	text := regexp.QuoteMeta(c.text)
	if c.fold {
		text = "(?i:" + text + ")"
	}
	return map[string]string{"Exact": text, "Prefix": text + ".*", "Suffix": ".*" + text, "Contains": ".*" + text + ".*", "Regex": c.text}[c.kind]
}

// rule converts the conditions to a mesh HTTP rule.
func (m match) rule() intentions.Rule {
	r := intentions.Rule{Methods: m.methods, Headers: headerMatches(m.headers)}
	switch literal := !m.path.fold && !strings.Contains(m.path.text, "*"); {
	case literal && m.path.kind == "Exact":
		r.Path = m.path.text
	case literal && m.path.kind == "Prefix":
		r.PathPrefix = m.path.text
	default:
		r.PathRegex = m.path.expression()
	}
	return r
}

func headerMatches(conditions []condition) (all []intentions.HeaderMatch) {
	for _, c := range conditions {
		h := intentions.HeaderMatch{Name: c.name, Invert: c.invert, Present: c.kind == ""}
		if field := map[string]*string{"Exact": &h.Exact, "Prefix": &h.Prefix, "Suffix": &h.Suffix}[c.kind]; field != nil && !c.fold {
			*field = c.text
		} else {
			h.Regex = c.expression()
		}
		if c.invert && !h.Present { // an absent header fails an inverted condition in Envoy, but matches it in the mesh
			all = append(all, intentions.HeaderMatch{Name: c.name, Present: true})
		}
		all = append(all, h)
	}
	return all
}

func written(pattern catalog.Name) string {
	if pattern.Namespace == "*" {
		return "*"
	}
	return pattern.Short()
}

// intentions translates each intention without changing its key, since both systems use the same precedence.
func (t *translator) intentions() {
	for _, key := range slices.SortedFunc(maps.Keys(t.rules.intentions), pair.compare) {
		t.emitForDatacenters(key.destination, t.translateIntention(key, t.rules.intentions[key]))
	}
	for _, peer := range t.federation.clusterPeers {
		for _, key := range slices.SortedFunc(maps.Keys(t.peerRules[peer]), pair.compare) {
			out := t.translateIntention(key, t.peerRules[peer][key])
			out.Source = catalog.WithPeer(peerName(peer), out.Source)
			t.emit("intention", key.destination, out)
		}
	}
	// Without namespaces, Consul's "*" means "default/*". A broader default would let the mesh's other namespaces bypass a deny for "*".
	all := catalog.Name{Namespace: catalog.DefaultNamespace, Name: "*"}
	if len(t.namespaces()) > 0 {
		all.Namespace = "*"
	}
	if t.rules.allowByDefault && t.rules.find(pair{all, all}) == nil {
		t.emitForDatacenters(all, intentions.Intention{Source: written(all), Destination: written(all), Action: intentions.Allow, Reason: "Consul's default policy"})
		t.Notes = append(t.Notes, Note{Where: "default policy", Effect: Changed, Text: "the default allow policy was converted to a wildcard intention, which also covers services that are already in the mesh"})
	}
}

// emitForDatacenters emits an intention, and a copy for the callers in each other datacenter. Consul's intentions apply
// to all of them, but a source in the mesh never matches a peer unless it names it.
func (t *translator) emitForDatacenters(destination catalog.Name, i intentions.Intention) {
	t.emit("intention", destination, i)
	for _, peer := range t.federation.peerMeshes(t.federation.datacenters) {
		remote := i
		remote.Source = catalog.WithPeer(peer, i.Source)
		t.emit("intention", destination, remote)
	}
}

func (t *translator) translateIntention(key pair, i *intention) intentions.Intention {
	out := intentions.Intention{Source: written(key.source), Destination: written(key.destination), Reason: oneLine(i.from.Text("Description"))}
	if out.Rules = t.translatePermissions(i); len(out.Rules) == 0 {
		out.Action = actionOf(i.allow)
	}
	if tokens := t.tokens(i.entry); len(tokens) == 1 && out.Action != intentions.Deny && key.destination.Name != "*" {
		out.JWT = tokens[0]
	}
	doubt := ""
	if err := out.Validate(); err != nil {
		doubt = oneLine(err.Error())
	} else if unknown := i.from.Unread(); len(unknown) > 0 {
		doubt = strings.Join(unknown, ", ") + " is not recognized"
	} else if i.jwt && out.JWT == nil && out.Action != intentions.Deny {
		doubt = "its JWT requirement uses a provider that was not imported, multiple providers, or a wildcard destination"
	}
	if doubt != "" {
		out.Action, out.Rules, out.JWT = intentions.Deny, nil, nil
		i.from.Change("", "%s → %s was converted to a deny: %s", out.Source, out.Destination, doubt)
	}
	t.noteWiderDeny(i, out.Rules)
	if i.from.Has("Meta", "LegacyMeta") {
		i.from.Drop("Meta", "intentions in the mesh support only a reason, not metadata")
	}
	if len(i.permissions) > 0 || out.JWT != nil {
		t.needHTTP[key.destination] = true
	}
	return out
}

func (t *translator) translatePermissions(i *intention) (rules []intentions.Rule) {
	for _, p := range i.permissions {
		r := p.rule()
		r.Action = actionOf(p.allow && !p.jwt)
		switch tokens := t.tokens(p.from); {
		case p.allow && len(tokens) > 0: // r follows the token rules, so that no later rule allows the request without a token
			for _, token := range tokens {
				with := r
				with.Action, with.JWT = intentions.Allow, token
				rules = append(rules, with)
			}
		case p.jwt:
			p.from.Change("JWT", "the rule denies every matching request, because its JWT condition was not imported")
		}
		rules = append(rules, r)
	}
	if len(rules) > 0 && t.rules.allowByDefault {
		rules = append(rules, intentions.Rule{Action: intentions.Allow})
		i.from.Change("Permissions", "a final rule was added to allow unmatched requests, as Consul's default policy does")
	}
	return rules
}
