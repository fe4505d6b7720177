package consulimport

import (
	"slices"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/catalog/traffic"
	"github.com/meshd/meshd/internal/platform/consul"
)

// redirectedSubset is an empty subset that receives the calls for a service that is redirected to a place that
// doesn't become a peer mesh. A route can't lead there, and the calls must not reach the local instances instead.
const redirectedSubset = "redirected-to-peer"

// servicePolicy translates a service resolver, except for its redirect, which becomes part of the routes.
func (t *translator) servicePolicy(name catalog.Name, o consul.Object, route traffic.Route) {
	p := traffic.ServicePolicy{Namespace: ownNamespace(name), Name: name.Name}
	p.Timeouts.Connect, p.Timeouts.Request = timeout(o, "ConnectTimeout"), timeout(o, "RequestTimeout")
	p.DefaultSubset, p.Subsets = o.Text("DefaultSubset"), map[string]map[string]string{}
	subsets := o.Object("Subsets")
	for _, subset := range subsets.Keys() {
		t.subset(&p, subset, subsets.Object(subset))
	}
	if t.federation.redirectsNowhere(o) {
		p.Subsets[redirectedSubset] = map[string]string{redirectedSubset: "true"}
	}
	t.failover(&p, o, route)
	p.PeerFailover = t.peerFailover(route)
	t.skipUnusedTargets(o)
	balance(o.Object("LoadBalancer"), &p.Settings)
	p.Zones = map[string]traffic.Zones{"failover": traffic.ZonesPrefer, "none": traffic.ZonesOff}[o.Object("PrioritizeByLocality").Text("Mode")]
	if p.Zones == traffic.ZonesPrefer {
		o.Differ("PrioritizeByLocality", consul.Difference{Kind: "locality", Text: localityText, Remedy: "give each node its zone"})
	}
	if err := p.Validate(); err != nil { // routes may refer to its subsets, so it can't be dropped
		o.Fail("", "cannot be converted to a service_policy: %s", oneLine(err.Error()))
	}
	if len(p.Subsets)+len(p.Failover) > 0 || p.PeerFailover != nil || p.HasRules() || p.Timeouts != (traffic.Timeouts{}) || p.Balance != "" || p.Zones != "" {
		t.emit("service_policy", name, p)
	}
}

// skipUnusedTargets marks a resolver's redirect and failover targets as read. Those that no call can reach, such as a
// redirect behind a splitter, aren't translated, and that changes nothing.
func (t *translator) skipUnusedTargets(resolver consul.Object) {
	t.dropUnroutableRedirect(resolver)

	for _, target := range resolverTargets(resolver) {
		if target.Has("SamenessGroup") || target.Elsewhere("Partition") {
			target.Drop("", "partitions and sameness groups are not imported")
		}

		target.Skip("Service", "ServiceSubset", "Namespace", "Datacenter", "Datacenters", "Peer")
	}
}

// resolverTargets returns a resolver's redirect and failover targets.
func resolverTargets(resolver consul.Object) []consul.Object {
	targets := []consul.Object{resolver.Object("Redirect")}

	failover := resolver.Object("Failover")
	for _, subset := range failover.Keys() {
		targets = append(targets, failoverTargets(failover.Object(subset))...)
	}

	return targets
}

func failoverTargets(entry consul.Object) []consul.Object {
	if listed := entry.Objects("Targets"); len(listed) > 0 {
		return listed
	}

	return []consul.Object{entry}
}

// timeout returns the timeout in field, or nil if it isn't set. In Consul, a negative value disables the timeout.
func timeout(o consul.Object, field string) *catalog.Duration {
	if d := o.Duration(field); d != 0 {
		return new(max(d, 0))
	}
	return nil
}

// locate reports whether a redirect or failover target is in the imported datacenter, and returns the other
// datacenters or the cluster peer that it is in. A target may name the imported datacenter, because Consul replicates
// config entries to all of them.
func (f federation) locate(target consul.Object) (isLocal bool, remote []string) {
	switch datacenters := targetDatacenters(target); {
	case target.Has("SamenessGroup") || target.Elsewhere("Partition"):
		return false, nil
	case target.Has("Peer"):
		return false, []string{target.Text("Peer")}
	default:
		return len(datacenters) == 0 || slices.Contains(datacenters, f.local), without(datacenters, f.local)
	}
}

// peerOf returns the peer mesh that a redirect leads to, or "" if there is none.
func (f federation) peerOf(redirect consul.Object) string {
	isLocal, remote := f.locate(redirect)
	if meshes := f.peerMeshes(remote); !isLocal && len(meshes) > 0 {
		return meshes[0]
	}

	return ""
}

// redirectsNowhere reports whether a resolver's redirect leaves the datacenter, and doesn't lead to a peer mesh.
func (f federation) redirectsNowhere(resolver consul.Object) bool {
	redirect := resolver.Object("Redirect")
	isLocal, _ := f.locate(redirect)

	return !isLocal && f.peerOf(redirect) == ""
}

// dropUnroutableRedirect records a resolver's redirect as dropped if no route can follow it.
func (t *translator) dropUnroutableRedirect(resolver consul.Object) {
	redirect := resolver.Object("Redirect")

	switch _, remote := t.federation.locate(redirect); {
	case !t.federation.redirectsNowhere(resolver):
	case len(remote) > 0:
		redirect.Drop("", "%s does not become a peer mesh, so the calls fail", remote[0])
	default:
		redirect.Drop("", "partitions and sameness groups are not imported, so the calls fail")
	}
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
		config.Differ("Path", consul.Difference{
			Kind: "cookie-path", Text: "the cookie applies to all paths, so more calls stick to one instance",
			Remedy: "let the application set the cookie",
		})
	}
	if ttl := config.Duration("TTL"); config.Bool("Session") || ttl != 0 {
		return &ttl
	}
	return nil
}
