package consulimport

import (
	"cmp"
	"maps"
	"net/url"
	"slices"
	"strings"

	"github.com/hashicorp/consul/api"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/platform/consul"
)

// A consulModel reproduces where Consul sends calls: its discovery chains and its catalog. It reads the input again,
// and shares only parsing and naming with the translator, so that a translation bug shows up as a difference.
type consulModel struct {
	federation federation
	names      *translator // only maps names

	routers   map[catalog.Name][]modelRoute
	splitters map[catalog.Name][]modelSplit
	resolvers map[catalog.Name]modelResolver
	members   map[catalog.Name][]*member
	gaps      []gap
	// providers are the jwt-provider entries, by name.
	providers map[string]any

	// entries are the config entries, by kind.
	entries map[string]map[catalog.Name]consul.Object
	// calls are the known upstreams in all datacenters.
	calls []upstreamCall
	// exports has the cluster peers of each exported service or pattern.
	exports map[catalog.Name]map[string]bool

	flattened map[catalog.Name][]modelSplit // memoizes splits
}

// A chainTarget is a service or one of its subsets.
type chainTarget struct {
	service catalog.Name
	subset  string
	remote  bool // in another datacenter, partition or peer
	// datacenter and clusterPeer are set if a config entry names them. datacenter can be the imported one.
	datacenter, clusterPeer string
}

type modelRoute struct {
	match
	query   []condition
	to      chainTarget
	rewrite string
	// set and remove modify the request's headers.
	set    map[string]string
	remove []string
}

type modelSplit struct {
	to      chainTarget
	percent float64
}

type modelResolver struct {
	redirect      *chainTarget
	defaultSubset string
	subsets       map[string]func(*api.ServiceEntry) bool
	failover      map[string][]chainTarget // by subset, or "*"
	// examples are registrations that meet all or a part of each subset's filter.
	examples []api.AgentService
}

// newConsulModel reads the documents that t has classified. It must run before t filters the hosts.
func newConsulModel(t *translator) *consulModel {
	m := &consulModel{
		federation: t.federation,
		names: &translator{
			contested: t.contested, spellings: map[string]map[string]bool{}, named: map[catalog.Name]string{},
		},
		routers:   map[catalog.Name][]modelRoute{},
		splitters: map[catalog.Name][]modelSplit{},
		resolvers: map[catalog.Name]modelResolver{},
		members:   map[catalog.Name][]*member{},
		flattened: map[catalog.Name][]modelSplit{},

		exports: map[catalog.Name]map[string]bool{},
		entries: t.entries,
	}
	m.readRemoteCalls(t.remote)
	for _, entry := range t.entries[api.ExportedServices] {
		m.readExports(entry.Anew())
	}
	for name, entry := range t.entries[api.ServiceRouter] {
		for _, route := range entry.Anew().Objects("Routes") {
			m.routers[name] = append(m.routers[name], m.readRoute(name, route))
		}
	}
	for name, entry := range t.entries[api.ServiceSplitter] {
		for _, o := range entry.Anew().Objects("Splits") {
			m.splitters[name] = append(m.splitters[name], modelSplit{m.readTarget(name, o), o.Number("Weight", 100)})
		}
	}
	for name, entry := range t.entries[api.ServiceResolver] {
		m.resolvers[name] = m.readResolver(name, entry.Anew())
	}
	for _, entry := range t.entries[api.JWTProvider] {
		m.providers = withEntry(m.providers, entry.Text("Name"), valueOf(entry, ""))
	}
	for name, entry := range t.entries[api.ServiceDefaults] {
		m.readEnvoySettings(name, api.ServiceDefaults+"/"+name.Short(), entry.Anew())
	}
	for name, entry := range t.entries[api.ProxyDefaults] {
		m.readEnvoySettings(name, api.ProxyDefaults+"/global", entry.Anew())
	}
	for _, folder := range slices.Sorted(maps.Keys(t.hosts)) {
		m.readCatalog(folder, t.hosts[folder])
	}
	return m
}

func (m *consulModel) isRemote(datacenter string) bool {
	return datacenter != "" && !strings.EqualFold(datacenter, m.federation.local)
}

func (m *consulModel) readTarget(own catalog.Name, o consul.Object) chainTarget {
	to := chainTarget{service: own, subset: o.Text("ServiceSubset")}
	if o.Has("Service") {
		to.service.Name = m.names.label("service", o.Text("Service"))
	}
	if o.Has("Namespace") {
		to.service.Namespace = m.names.label("namespace", o.Text("Namespace"))
	}
	to.datacenter, to.clusterPeer = strings.ToLower(o.Text("Datacenter")), o.Text("Peer")
	to.remote = m.isRemote(to.datacenter) || o.Has("Peer", "SamenessGroup") || o.Elsewhere("Partition")
	return to
}

func (m *consulModel) readRoute(own catalog.Name, o consul.Object) modelRoute {
	http, destination := o.Object("Match").Object("HTTP"), o.Object("Destination")
	headers := destination.Object("RequestHeaders")
	route := modelRoute{
		match:   readMatch(http),
		query:   readConditions(http.Objects("QueryParam")),
		to:      m.readTarget(own, destination),
		rewrite: destination.Text("PrefixRewrite"),
		set:     map[string]string{},
		remove:  headers.Texts("Remove"),
	}
	if text := rewriteDifference(http.Text("PathPrefix"), route.rewrite); text != "" {
		m.addGap(api.ServiceRouter+"/"+own.Short(), "PrefixRewrite", consul.Difference{
			Kind: "rewrite", Value: []string{http.Text("PathPrefix"), route.rewrite}, Text: text,
			Remedy: "end both the prefix and its replacement with a slash, or neither",
		})
	}
	maps.Copy(route.set, headers.Map("Set"))
	maps.Copy(route.set, headers.Map("Add"))
	for i, header := range route.headers {
		if header.name == ":authority" {
			route.headers[i].name = hostHeader
		}
	}
	return route
}

func (m *consulModel) readResolver(own catalog.Name, o consul.Object) modelResolver {
	resolver := modelResolver{
		defaultSubset: o.Text("DefaultSubset"),
		subsets:       map[string]func(*api.ServiceEntry) bool{},
		failover:      map[string][]chainTarget{},
	}
	if o.Has("Redirect") {
		resolver.redirect = new(m.readTarget(own, o.Object("Redirect")))
	}

	subsets := o.Object("Subsets")
	for _, name := range subsets.Keys() {
		filter := subsets.Object(name).Text("Filter")
		resolver.subsets[name], _ = consul.Filter[*api.ServiceEntry](filter) // an invalid filter fails the import
		examples, complete := filterExamples(filter)
		resolver.examples = append(resolver.examples, examples...)
		if !complete {
			m.addGap(api.ServiceResolver+"/"+own.Short(), "Subsets."+name+".Filter", consul.Difference{
				Kind: "subset-filter", Value: filter,
				Text:   "depends on more than exact tags and metadata, so it may select other instances in Consul",
				Remedy: "select the subset by tags or metadata",
			})
		}
	}

	failovers := o.Object("Failover")
	for _, subset := range failovers.Keys() {
		failover := failovers.Object(subset)
		var targets []chainTarget
		for _, one := range failover.Objects("Targets") {
			targets = append(targets, m.readTarget(own, one))
		}
		for _, datacenter := range failover.Texts("Datacenters") {
			to := m.readTarget(own, failover)
			to.datacenter, to.remote = strings.ToLower(datacenter), m.isRemote(datacenter)
			targets = append(targets, to)
		}
		if len(targets) == 0 {
			targets = append(targets, m.readTarget(own, failover))
		}
		resolver.failover[subset] = targets
	}
	return resolver
}

// routes returns the routes of a service, followed by the catch-all that Consul adds.
func (m *consulModel) routes(name catalog.Name) []modelRoute {
	return append(slices.Clip(m.routers[name]), modelRoute{to: chainTarget{service: name}})
}

func (r modelRoute) accepts(req Request) bool {
	if !r.matches(req) {
		return false
	}
	query, _ := url.ParseQuery(req.Query) // probes are well-formed
	return !slices.ContainsFunc(r.query, func(c condition) bool {
		return !query.Has(c.name) || !c.meets(query.Get(c.name))
	})
}

// forward returns a matching request as the destination's sidecar receives it.
func (r modelRoute) forward(req Request) Request {
	if r.rewrite != "" {
		req.Path = r.rewrite + req.Path[min(len(r.path.text), len(req.Path)):]
	}
	return req.withHeaders(r.remove, r.set)
}

// A leg is one share of a route's traffic. It goes to the first of its targets that has a healthy instance.
type leg struct {
	percent float64
	targets []chainTarget
}

// legs follows the splitters, redirects and failover behind a route's destination.
func (m *consulModel) legs(to chainTarget) (legs []leg) {
	for _, split := range m.splits(to) {
		first := m.resolve(split.to)
		failover := m.resolvers[first.service].failover
		backups, specific := failover[first.subset]
		if !specific {
			backups = failover["*"]
		}
		targets := []chainTarget{first}
		for _, backup := range backups {
			targets = append(targets, m.resolve(first.redirectedTo(backup)))
		}
		legs = append(legs, leg{split.percent, targets})
	}
	return legs
}

// splits flattens nested splitters, and omits the splits that get no traffic.
func (m *consulModel) splits(to chainTarget) []modelSplit {
	if to.subset != "" || to.remote || m.splitters[to.service] == nil {
		return []modelSplit{{to, 100}}
	}
	if flat, known := m.flattened[to.service]; known {
		return flat
	}
	m.flattened[to.service] = nil // ends a loop

	var flat []modelSplit
	for _, outer := range m.splitters[to.service] {
		nested := []modelSplit{{outer.to, 100}}
		if outer.to.service != to.service {
			nested = m.splits(outer.to)
		}
		for _, inner := range nested {
			inner.percent *= outer.percent / 100
			if at := slices.IndexFunc(flat, func(s modelSplit) bool { return s.to == inner.to }); at >= 0 {
				flat[at].percent += inner.percent
			} else if inner.percent > 0 {
				flat = append(flat, inner)
			}
		}
	}
	m.flattened[to.service] = flat
	return flat
}

// redirectedTo applies a redirect or failover. The subset carries over only within one service.
func (t chainTarget) redirectedTo(next chainTarget) chainTarget {
	if next.service.Name == t.service.Name {
		next.subset = cmp.Or(next.subset, t.subset)
	}
	returns := next.datacenter != "" && t.datacenter != "" // a redirect can name the imported datacenter again
	next.remote = next.remote || t.remote && !returns
	next.datacenter, next.clusterPeer = cmp.Or(next.datacenter, t.datacenter), cmp.Or(next.clusterPeer, t.clusterPeer)
	return next
}

// resolve follows redirects, and applies the default subset.
func (m *consulModel) resolve(to chainTarget) chainTarget {
	for seen := map[chainTarget]bool{}; !seen[to]; {
		seen[to] = true
		if redirect := m.resolvers[to.service].redirect; redirect != nil {
			to = to.redirectedTo(*redirect)
		}
	}
	to.subset = cmp.Or(to.subset, m.resolvers[to.service].defaultSubset)
	return to
}

// selects reports whether Consul sends a target's calls to an instance of its service.
func (m *consulModel) selects(to chainTarget, instance *member) bool {
	filter := m.resolvers[to.service].subsets[to.subset]
	return instance.hasPort && !instance.bypassed && (to.subset == "" || filter != nil && filter(&instance.entry))
}

// withHeaders returns a copy of an HTTP request with some headers removed, and then others set.
func (r Request) withHeaders(remove []string, sets ...map[string]string) Request {
	r.Headers = maps.Collect(maps.All(r.Headers))
	for _, name := range remove {
		delete(r.Headers, strings.ToLower(name))
	}
	for _, set := range sets {
		for name, value := range set {
			r.Headers[strings.ToLower(name)] = value
		}
	}
	return r
}
