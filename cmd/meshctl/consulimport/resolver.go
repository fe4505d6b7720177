package consulimport

import (
	"maps"
	"slices"

	"github.com/hashicorp/consul/api"
	"github.com/hashicorp/go-bexpr"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/catalog/traffic"
	"github.com/meshd/meshd/internal/platform/consul"
)

// servicePolicy translates a service resolver, except for its redirect, which becomes part of the routes.
func (t *translator) servicePolicy(name catalog.Name, o consul.Object) {
	p := traffic.ServicePolicy{Namespace: ownNamespace(name), Name: name.Name}
	p.Timeouts.Connect, p.Timeouts.Request = timeout(o, "ConnectTimeout"), timeout(o, "RequestTimeout")
	p.DefaultSubset, p.Subsets = o.Text("DefaultSubset"), map[string]map[string]string{}
	subsets := o.Object("Subsets")
	for _, subset := range subsets.Keys() {
		p.Subsets[subset] = t.subset(name, subset, subsets.Object(subset))
	}
	p.Failover = t.failover(name, o.Object("Failover"))
	balance(o.Object("LoadBalancer"), &p.Settings)
	p.Zones = map[string]traffic.Zones{"failover": traffic.ZonesPrefer, "none": traffic.ZonesOff}[o.Object("PrioritizeByLocality").Text("Mode")]
	if err := p.Validate(); err != nil { // routes may refer to its subsets, so it can't be dropped
		o.Fail("", "cannot be converted to a service_policy: %s", oneLine(err.Error()))
	}
	if len(p.Subsets)+len(p.Failover) > 0 || p.Timeouts != (traffic.Timeouts{}) || p.Balance != "" || p.Zones != "" {
		t.emit("service_policy", name, p)
	}
}

// timeout returns the timeout in field, or nil if it isn't set. In Consul, a negative value disables the timeout.
func timeout(o consul.Object, field string) *catalog.Duration {
	if d := o.Duration(field); d != 0 {
		return new(max(d, 0))
	}
	return nil
}

// subset returns the metadata that selects a subset's instances. A more complex filter is evaluated during the import, and the
// matching instances get a metadata key that selects them.
func (t *translator) subset(service catalog.Name, name string, o consul.Object) map[string]string {
	if o.Bool("OnlyPassing") {
		o.Drop("OnlyPassing", "instances with warning status also receive traffic")
	}
	filter, meta := o.Text("Filter"), map[string]string{}
	if tree, _ := consul.ParseFilter(filter); filter == "" || metaEquals(tree, meta) {
		return meta
	}
	member, err := consul.Filter[*api.ServiceEntry](filter)
	if err != nil {
		o.Fail("Filter", "%v", err)
		return nil
	}
	mark, marked := "subset-"+name, 0
	for _, i := range t.instances[service] {
		if d := &i.Definition; member(&api.ServiceEntry{
			Node:    i.node,
			Service: &api.AgentService{ID: i.ID, Service: i.Name, Address: i.Address, Port: int(d.Port), Tags: d.Tags, Meta: d.Meta},
		}) {
			d.Meta = maps.Collect(maps.All(d.Meta))
			d.Meta[mark], marked = "true", marked+1
		}
	}
	o.Change("Filter", "subsets select only by metadata: %d imported instance(s) received %s = \"true\"; add it to any other instances that belong in the subset", marked, mark)
	return map[string]string{mark: "true"}
}

// metaEquals collects the terms of `Service.Meta.a == x and …`, and reports whether the expression has no other terms.
func metaEquals(tree any, into map[string]string) bool {
	switch e := tree.(type) {
	case *bexpr.BinaryExpression:
		return e.Operator == bexpr.BinaryOpAnd && metaEquals(e.Left, into) && metaEquals(e.Right, into)
	case *bexpr.MatchExpression:
		if s := e.Selector; e.Operator == bexpr.MatchEqual && len(s) == 3 && s[0] == "Service" && s[1] == "Meta" && into[s[2]] == "" {
			into[s[2]] = e.Value.Raw
			return e.Value.Raw != ""
		}
	}
	return false
}

func (t *translator) failover(own catalog.Name, all consul.Object) (backends []traffic.Backend) {
	for i, subset := range all.Keys() { // "*" is first
		o := all.Object(subset)
		if i > 0 {
			o.Drop("", "all subsets of a service share one failover, so only the failover for %q was imported", all.Keys()[0])
			continue
		}
		if subset != "*" {
			o.Change("", "this failover now applies to all subsets")
		}
		targets := o.Objects("Targets")
		if len(targets) == 0 {
			targets = []consul.Object{o}
		}
		for _, one := range targets {
			if isRemote(one) {
				continue
			}
			if b := t.backend(own, t.resolve(t.target(one, own), one)); b != (traffic.Backend{}) && !slices.Contains(backends, b) {
				backends = append(backends, b)
			}
		}
	}
	return backends
}

// isRemote reports whether a target is in another mesh, and if so records it as dropped.
func isRemote(o consul.Object) bool {
	remote := o.Has("Datacenter", "Datacenters", "Peer", "SamenessGroup") || o.Elsewhere("Partition")
	if remote {
		o.Drop("", "other datacenters, peers and partitions are not imported: set up peering and use peer_failover, or join the remote hosts to this mesh in their own zone")
	}
	return remote
}

func balance(o consul.Object, s *traffic.Settings) {
	s.Balance = traffic.Algorithm(o.Text("Policy"))
	for _, policy := range o.Objects("HashPolicies") {
		policy.Skip("Terminal")
		switch field, value := policy.Text("Field"), policy.Text("FieldValue"); {
		case s.HashOn != traffic.Key{}:
			policy.Drop("", "the mesh supports only one hash key, so the first one is used")
		case field == "header":
			s.HashOn.Header = value
		case field == "cookie":
			s.HashOn.Cookie, s.HashOn.TTL = value, cookieTTL(policy.Object("CookieConfig"))
		case field == "query_parameter":
			s.HashOn.Query = value
		case policy.Bool("SourceIP"):
			s.HashOn.Source = true
		default:
			policy.Drop("", "the mesh can hash only on a header, a cookie, a query parameter or the caller")
		}
	}
	if s.Balance.Hashes() && s.HashOn == (traffic.Key{}) {
		s.Balance = traffic.Random
		o.Change("Policy", "changed to random, because there is no key to hash on")
	}
}

// cookieTTL returns the lifetime of a generated cookie, or nil if the proxy doesn't generate one.
func cookieTTL(config consul.Object) *catalog.Duration {
	if path := config.Text("Path"); path != "" && path != "/" {
		config.Change("Path", "the cookie applies to all paths")
	}
	if ttl := config.Duration("TTL"); config.Bool("Session") || ttl != 0 {
		return &ttl
	}
	return nil
}
