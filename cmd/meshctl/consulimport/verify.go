package consulimport

import (
	"cmp"
	"fmt"
	"maps"
	"regexp"
	"slices"
	"strings"
	"time"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/catalog/peers"
	"github.com/meshd/meshd/catalog/traffic"
	"github.com/meshd/meshd/intentions"
	"github.com/meshd/meshd/internal/platform/consul"
)

// A ruleSet reproduces the decisions of Consul and its Envoy proxies. It shares no code with package intentions.
type ruleSet struct {
	intentions     map[pair]*intention
	allowByDefault bool
}

type pair struct{ source, destination catalog.Name }

func (p pair) compare(o pair) int {
	return cmp.Or(p.destination.Compare(o.destination), p.source.Compare(o.source))
}

type intention struct {
	from, entry consul.Object // entry contains the JWT field
	allow, jwt  bool
	permissions []permission
}

type permission struct {
	match
	from       consul.Object
	allow, jwt bool
}

type match struct {
	methods []string
	path    condition
	headers []condition
}

// A condition matches a path, header or query parameter. If kind is empty, any value matches.
type condition struct {
	name, kind, text string
	fold, invert     bool
	regex            *regexp.Regexp
}

func (c condition) meets(value string) bool {
	text := c.text
	if c.fold {
		value, text = strings.ToLower(value), strings.ToLower(text)
	}
	switch c.kind {
	case "Exact":
		return value == text
	case "Prefix":
		return strings.HasPrefix(value, text)
	case "Suffix":
		return strings.HasSuffix(value, text)
	case "Regex":
		return c.regex != nil && c.regex.MatchString(value)
	default:
		return strings.Contains(value, text)
	}
}

func (m match) matches(r Request) bool {
	return (len(m.methods) == 0 || slices.Contains(m.methods, r.Method)) && m.path.meets(r.Path) &&
		!slices.ContainsFunc(m.headers, func(c condition) bool {
			if value, present := r.Headers[strings.ToLower(c.name)]; present {
				return c.meets(value) == c.invert
			}
			return c.kind != "" || !c.invert
		})
}

// covering returns the patterns that match a name, most specific first.
func covering(n catalog.Name) [3]catalog.Name {
	return [3]catalog.Name{n, {Namespace: n.Namespace, Name: "*"}, {Namespace: "*", Name: "*"}}
}

// find returns the intention with the highest precedence, or nil. The destination is compared first.
func (s ruleSet) find(p pair) *intention {
	for _, destination := range covering(p.destination) {
		for _, source := range covering(p.source) {
			if i := s.intentions[pair{source, destination}]; i != nil {
				return i
			}
		}
	}
	return nil
}

// The possible decisions for a request.
const (
	Allow        = "allow"
	Deny         = "deny"
	AllowWithJWT = "allow with a JWT"
)

func (s ruleSet) decide(i *intention, r Request) string {
	allow, jwt := s.allowByDefault, i != nil && i.jwt
	if i != nil && (len(i.permissions) == 0 || r.Method == "") {
		allow = i.allow
	} else if i != nil {
		if at := slices.IndexFunc(i.permissions, func(p permission) bool { return p.matches(r) }); at >= 0 {
			allow, jwt = i.permissions[at].allow, jwt || i.permissions[at].jwt
		}
	}
	if allow && jwt {
		return AllowWithJWT
	}
	return string(actionOf(allow))
}

// A Decision records how Consul and the mesh each decide one request.
type Decision struct {
	// Peer is the peer mesh that the source is in, if any.
	Peer        string       `json:"peer,omitempty"`
	Source      catalog.Name `json:"source"`
	Destination catalog.Name `json:"destination"`
	Port        string       `json:"port"`
	Request     Request      `json:"request"`
	Consul      string       `json:"consul"`
	Mesh        string       `json:"mesh"`
}

// Other represents all services in a namespace that neither Consul nor the mesh names.
const Other = "any-other-service"

// Verify compares Consul with the manifests in specs and the service files in r.Definitions. Its authorization
// decisions are the same as Decide's, but it evaluates only one source from each group of equivalent sources.
// The differences whose names are in accept are listed only as accepted.
func (r *Result) Verify(specs []any, accept ...string) (Verdict, error) {
	c, err := r.compare(specs)
	if err != nil {
		return Verdict{}, err
	}
	v := Verdict{Differences: []Decision{}, Calls: []Unknown{}}
	accepted := newAcceptance(accept)

	for _, name := range r.choices {
		accepted.accepts(name)
	}
	sources, err := c.compareDecisions(accepted, &v)
	if err != nil {
		return v, err
	}
	for _, remote := range r.remoteComparisons(c) {
		if _, err := remote.compareDecisions(accepted, &v); err != nil {
			return v, err
		}
	}
	if err := r.compareOutcomes(c, sources, specs, accepted, &v); err != nil {
		return v, err
	}
	v.Unknowns = slices.DeleteFunc(v.Unknowns, func(u Unknown) bool { return accepted.accepts(u.Name) })
	v.Accepted, v.NotFound = accepted.names(true), accepted.names(false)
	v.Match = !v.Failed() && len(v.Accepted) == 0
	return v, nil
}

// compareDecisions adds the decisions for the comparison's callers to v, and returns how it grouped those callers.
func (c *comparison) compareDecisions(accepted acceptance, v *Verdict) (*partition, error) {
	sources, err := c.partition()
	if err != nil {
		return nil, err
	}
	v.Pairs += len(c.names) * len(c.names)
	for _, destination := range c.names {
		named := sources.named[destination]
		weights := sources.representatives(named)
		different, evidence := map[catalog.Name]Decision{}, map[catalog.Name][]string{}
		allowsMore := map[catalog.Name]bool{}
		err := c.decide(destination, sortedNames(weights), func(d Decision) {
			v.Requests += weights[d.Source]
			if d.Consul == d.Mesh {
				return
			}
			evidence[d.Source] = append(evidence[d.Source], fmt.Sprintln(d.Port, d.Request, d.Consul, d.Mesh))
			allowsMore[d.Source] = allowsMore[d.Source] || d.Consul == Deny || d.Mesh == Allow
			switch earlier, seen := different[d.Source]; {
			case !seen:
				different[d.Source] = d
			case d.Mesh == Allow && earlier.Mesh == Deny:
				different[d.Source] = d // the worse of the two
			}
		})
		if err != nil {
			return nil, err
		}
		for _, source := range sortedNames(different) {
			difference := c.decisionDifference(sources.group(source, destination, named), evidence[source])
			difference.Unsafe = allowsMore[source]

			if v.record(difference, accepted) {
				v.Different += weights[source]
			} else {
				delete(different, source)
			}
		}
		for source, d := range expand(sources, named, different, maxDifferences-len(v.Differences)) {
			d.Source = source
			v.Differences = append(v.Differences, d)
		}
	}
	return sources, nil
}

func (c *comparison) decisionDifference(callers callerGroup, evidence []string) Unknown {
	if callers.peer = c.peer; c.peer != "" {
		return callers.difference("decision", evidence, "the intentions and exports decide differently",
			"change the exports, or the intentions for "+c.peer+", in the mesh directory or in Consul")
	}
	return callers.difference("decision", evidence,
		"the intentions decide differently", "change the intentions in the mesh directory or in Consul")
}

// Decide calls each for every pair of services and every destination port: once for a connection and, if either system has HTTP
// rules, for requests that match and miss the conditions of both.
func (r *Result) Decide(specs []any, each func(Decision)) error {
	c, err := r.compare(specs)
	if err != nil {
		return err
	}
	for _, callers := range append([]*comparison{c}, r.remoteComparisons(c)...) {
		for _, destination := range c.names {
			if err := callers.decide(destination, c.names, each); err != nil {
				return err
			}
		}
	}
	return nil
}

// A membership is an entry in a label's list of services.
type membership struct{ label, written string }

// mesh is the configuration that the manifests describe.
type mesh struct {
	intentions map[catalog.Name]map[catalog.Name][]intentions.Intention // by destination and source
	ports      map[catalog.Name][]string                                // for every service that either system names
	labels     map[catalog.Name][]membership                            // by service or pattern
	observed   map[string]time.Time                                     // by namespace
	exports    map[catalog.Name]peers.Export                            // by service or pattern
}

func indexMesh(names []catalog.Name, specs []any) (mesh, error) {
	m := mesh{
		intentions: map[catalog.Name]map[catalog.Name][]intentions.Intention{}, ports: map[catalog.Name][]string{},
		labels: map[catalog.Name][]membership{}, observed: map[string]time.Time{}, exports: map[catalog.Name]peers.Export{},
	}
	names = append(slices.Clone(names), catalog.Name{Namespace: catalog.DefaultNamespace, Name: Other})
	for _, spec := range specs {
		switch s := spec.(type) {
		case intentions.Intention:
			key, err := intentions.ParseKey(s.Source, s.Destination)
			if err != nil {
				return m, err
			}
			p := pairOf(key)
			source, destination := p.source, p.destination
			if key.Label() != "" { // its rules are probed with every source
				source = catalog.Name{Namespace: "*", Name: "*"}
			}
			put(m.intentions, destination, source, append(m.intentions[destination][source], s))
			names = append(names, source, destination)
		case intentions.Label:
			for _, service := range s.Services {
				if key, err := intentions.ParseKey(service, "*"); err == nil {
					member := catalog.Name{Namespace: key.SourceNamespace, Name: key.Source}
					names, m.labels[member] = append(names, member), append(m.labels[member], membership{s.Name, service})
				}
			}
		case traffic.Route:
			names = append(append(names, s.Ref()), routeSources(s)...)
		case traffic.ServicePolicy:
			names = append(names, s.Ref())
		case peers.Export:
			names, m.exports[s.Ref()] = append(names, s.Ref()), s
		case catalog.Namespace:
			if s.Observe != nil {
				m.observed[s.Name] = s.Observe.Until
			}
		case catalog.Service:
			for _, p := range s.Ports {
				m.ports[s.Ref()] = append(m.ports[s.Ref()], p.Name)
			}
		}
	}
	for _, n := range slices.AppendSeq(names, maps.Keys(m.ports)) {
		for _, n := range []catalog.Name{n, {Namespace: n.Namespace, Name: Other}} {
			if n.Namespace != "*" && n.Name != "*" && m.ports[n] == nil {
				m.ports[n] = []string{catalog.DefaultPort}
			}
		}
	}
	return m, nil
}
