package dataplane

import (
	"cmp"
	"iter"
	"maps"
	"reflect"
	"slices"
	"strings"
	"time"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/listdiff"
	"github.com/meshd/meshd/proxy"
	"github.com/meshd/meshd/proxy/balance"
	"github.com/meshd/meshd/proxy/internal/link"
)

// compiledCluster is a cluster with its circuit breaker, balancers and endpoints. Snapshots share it while the cluster and its users don't
// change. It is immutable once its snapshot is active.
type compiledCluster struct {
	spec      *proxy.Cluster
	breaker   circuitBreaker
	states    balance.Registry
	balancers map[balancerVersion]*balancer
	endpoints map[instanceKey][]*endpoint // in use by balancers
}

type instanceKey struct{ node, instance string }

// balancerVersion identifies a balancer across the snapshots in which its cluster is unchanged.
type balancerVersion struct {
	balancerKey
	serial   string           // of the source's certificate
	protocol catalog.Protocol // see keepHTTP
}

// find returns the endpoint with a key, or nil. cc may be nil.
func (cc *compiledCluster) find(key *endpointKey) *endpoint {
	if cc == nil {
		return nil
	}

	for _, e := range cc.endpoints[instanceKey{key.Node, key.Instance}] {
		if e.key == *key {
			return e
		}
	}

	return nil
}

func (cc *compiledCluster) add(e *endpoint) {
	key := instanceKey{e.key.Node, e.key.Instance}
	cc.endpoints[key] = append(cc.endpoints[key], e)
}

// retire closes the idle connections of the endpoints that next, which may be nil, doesn't have.
func (cc *compiledCluster) retire(next *compiledCluster) {
	if cc == next {
		return
	}

	for _, variants := range cc.endpoints {
		for _, e := range variants {
			if next.find(&e.key) != e {
				e.retire()
			}
		}
	}
}

// clusterSpec returns the cluster with a name, or nil.
func (s *snapshot) clusterSpec(name string) *proxy.Cluster {
	if cluster := s.clusters[name]; cluster != nil {
		return cluster.spec
	}

	return nil
}

// denies reports whether the plan has a cluster, and its source may not call it.
func (s *snapshot) denies(name string) bool {
	spec := s.clusterSpec(name)
	return spec != nil && spec.Denied != ""
}

// breaker returns a cluster's circuit breaker. It is zero if the cluster isn't in the plan, or the plan has another generation.
func (s *snapshot) breaker(generation, name string) circuitBreaker {
	if cluster := s.clusters[name]; cluster != nil && generation == s.config.Position.Generation {
		return cluster.breaker
	}

	return circuitBreaker{}
}

// findEndpoint returns the endpoint with a key, or nil.
func (s *snapshot) findEndpoint(key endpointKey) *endpoint { return s.clusters[key.Cluster].find(&key) }

// allEndpoints yields the endpoints that routes use.
func (s *snapshot) allEndpoints() iter.Seq[*endpoint] {
	return func(yield func(*endpoint) bool) {
		for _, cluster := range s.clusters {
			for _, variants := range cluster.endpoints {
				for _, e := range variants {
					if !yield(e) {
						return
					}
				}
			}
		}
	}
}

// sharesBalancersWith reports whether two snapshots agree on the host-wide settings that balancers and endpoints depend on.
func (s *snapshot) sharesBalancersWith(before *snapshot) bool {
	a, b := &s.config, &before.config

	return s.trustEpoch == before.trustEpoch && a.TrustDomain == b.TrustDomain && a.Position.Generation == b.Position.Generation &&
		a.Zone == b.Zone && a.Limits == b.Limits && reflect.DeepEqual(a.Peers, b.Peers)
}

// updateClusters gives the snapshot its clusters. With reuse, it keeps those that haven't changed, and lets their routes reuse their
// balancers. Call finishKeptClusters after the routes.
func (c *routeCompiler) updateClusters(reuse bool) {
	var previous, added []proxy.Cluster

	c.s.clusters, c.changed = map[string]*compiledCluster{}, clusterSet{}
	if reuse && len(c.before.clusters) > 0 {
		previous, c.s.clusters = c.before.config.Clusters, maps.Clone(c.before.clusters)
		c.reused = make(map[*balancer]bool, len(previous))
	}

	byName := func(a, b *proxy.Cluster) int { return strings.Compare(a.Name, b.Name) }
	for old, current := range listdiff.Sorted(previous, c.s.config.Clusters, byName) {
		if old != nil {
			c.changed[old.Name] = true
			delete(c.s.clusters, old.Name)
		}

		if current != nil {
			added = append(added, *current)
		}
	}

	// Additions come last, because an unsorted list can yield a cluster's removal after its addition.
	for _, cl := range added {
		c.changed[cl.Name] = true
		c.addCluster(cl)
	}
}

// addCluster adds a new or changed cluster to the snapshot. Its routes add the balancers.
func (c *routeCompiler) addCluster(cl proxy.Cluster) {
	keys := make([]balance.Key, 0, len(cl.Endpoints)+len(cl.LastResort))
	for _, ep := range cl.Endpoints {
		keys = append(keys, c.s.stateKey(&cl, ep))
	}

	for _, ep := range cl.LastResort {
		keys = append(keys, lastResortKey(c.s.stateKey(&cl, ep)))
	}

	previous := cmp.Or(c.before.clusters[cl.Name], &compiledCluster{})
	c.s.clusters[cl.Name] = &compiledCluster{
		spec:      &cl,
		breaker:   newBreaker(&cl, cmp.Or(c.before.breaker(c.s.config.Position.Generation, cl.Name).load, &load{})),
		states:    previous.states.Next(keys, time.Now()),
		balancers: map[balancerVersion]*balancer{},
		endpoints: make(map[instanceKey][]*endpoint, len(keys)),
	}
}

// kept returns the previous snapshot's version of a cluster if its balancers may be reused, and nil otherwise.
func (c *routeCompiler) kept(name string) *compiledCluster {
	if c.reused == nil || c.changed[name] {
		return nil
	}

	return c.before.clusters[name]
}

// unshare returns the snapshot's own version of a kept cluster, which starts without balancers.
func (c *routeCompiler) unshare(previous *compiledCluster) *compiledCluster {
	name := previous.spec.Name
	if c.s.clusters[name] == previous {
		own := *previous
		own.balancers, own.endpoints = map[balancerVersion]*balancer{}, map[instanceKey][]*endpoint{}
		c.s.clusters[name] = &own
	}

	return c.s.clusters[name]
}

// reusesAll reports whether the routes have reused every balancer of a kept cluster.
func (c *routeCompiler) reusesAll(previous *compiledCluster) bool {
	for _, b := range previous.balancers {
		if !c.reused[b] {
			return false
		}
	}

	return true
}

// finishKeptClusters adds the reused balancers to the kept clusters whose set of balancers has changed.
func (c *routeCompiler) finishKeptClusters() {
	for name, cluster := range c.s.clusters {
		previous := c.kept(name)
		if previous == nil || cluster == previous && c.reusesAll(previous) {
			continue
		}

		cluster = c.unshare(previous)

		for version, b := range previous.balancers {
			if !c.reused[b] {
				continue
			}

			cluster.balancers[version] = b

			for _, e := range b.endpoints {
				if cluster.find(&e.key) == nil {
					cluster.add(e)
				}
			}
		}
	}
}

// balancer returns the balancer for some endpoints of a cluster, and builds it if necessary.
func (c *routeCompiler) balancer(cl *proxy.Cluster, of balancerKey) *balancer {
	version := balancerVersion{balancerKey: of, serial: c.s.serial(of.source), protocol: cl.Protocol}
	cluster := c.s.clusters[cl.Name]

	if kept := c.kept(cl.Name); kept != nil {
		if b := kept.balancers[version]; b != nil {
			c.reused[b] = true
			return b
		}

		cluster = c.unshare(kept)
	}

	b := cluster.balancers[version]
	if b == nil {
		b = c.buildBalancer(cl, version)
		cluster.balancers[version] = b
	}

	return b
}

func (c *routeCompiler) buildBalancer(cl *proxy.Cluster, of balancerVersion) *balancer {
	s, now := c.s, time.Now()
	cluster, previous := s.clusters[cl.Name], c.before.clusters[cl.Name]
	renew := c.kept(cl.Name) == nil // reused balancers would keep the stale endpoint, so leave it to the sweep

	specs := make([]proxy.Endpoint, 0, len(cl.Endpoints))
	endpoints := make([]*endpoint, 0, len(cl.Endpoints))
	key := endpointKey{
		upgrade: cl.Upgrade, service: cl.Service, source: of.source, serial: of.serial, roots: s.remainingRoots.Hash(cl.Service.TrustDomain),
		limits: s.config.Limits, connect: of.connect, lastResort: of.lastResort,
		multiplexing: link.Multiplexing{Requests: !cl.NoMultiplex, Sessions: cl.MultiplexSessions},
		ingress:      slices.ContainsFunc(s.config.Gateways, func(g proxy.Gateway) bool { return g.Source == of.source }),
	}

	for _, ep := range cl.Endpoints {
		if !ep.In(of.subset) || of.sessions && ep.Protocol.HTTP() {
			continue
		}

		key.Key = s.stateKey(cl, ep)
		key.peerPath = s.peerPath(cl, ep)
		key.address = ep.Address
		key.serverName = ep.ServerName
		key.protocol = cmp.Or(ep.Protocol, cl.Protocol).OrAuto()

		e := cluster.find(&key)
		if e == nil {
			e = previous.find(&key)
			if e == nil || renew && e.stale(now) {
				e = c.plane.meshDialer.newEndpoint(s, key, cl.Port)
			}

			cluster.add(e)
		}

		specs = append(specs, ep)
		endpoints = append(endpoints, e)
	}

	b := newBalancer(&c.plane.telemetry, s, of.balancerKey, cl, specs, endpoints)
	if previous != nil && previous.balancers[of] != nil {
		b.pool.Inherit(previous.balancers[of].pool)
	}

	return b
}
