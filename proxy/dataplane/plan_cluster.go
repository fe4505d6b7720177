package dataplane

import (
	"cmp"
	"iter"
	"maps"
	"slices"

	"github.com/meshd/meshd/catalog"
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

// balancer returns the balancer with a version, or nil. cc may be nil.
func (cc *compiledCluster) balancer(version balancerVersion) *balancer {
	if cc == nil {
		return nil
	}

	return cc.balancers[version]
}

// reindex drops the endpoints that no balancer uses.
func (cc *compiledCluster) reindex() {
	cc.endpoints = map[instanceKey][]*endpoint{}

	for _, b := range cc.balancers {
		for _, e := range b.endpoints {
			if cc.find(&e.key) == nil {
				cc.add(e)
			}
		}
	}
}

func (cc *compiledCluster) add(e *endpoint) {
	key := instanceKey{e.key.Node, e.key.Instance}
	cc.endpoints[key] = append(slices.Clip(cc.endpoints[key]), e) // an earlier snapshot may share the list
}

// retire closes the idle connections of the endpoints that next, which may be nil, doesn't have.
func (cc *compiledCluster) retire(next *compiledCluster) {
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

// updateClusters replaces the clusters that differ, and schedules their users.
func (c *compiler) updateClusters() {
	s := c.s
	removed, added := changedEntries(c, c.before.config.Clusters, s.config.Clusters, func(cl *proxy.Cluster) string { return cl.Name })
	rolesChanged := false

	for _, cl := range slices.Concat(removed, added) {
		c.touchCluster(cl.Name)
		c.invalidate(clusterInput(cl.Name))
		delete(s.clusters, cl.Name)

		rolesChanged = rolesChanged || cl.Roles != nil || cl.RoleHolders != nil || cl.NonMembers != nil
		c.endpointsOnly = c.endpointsOnly && cl.Roles == nil // a role probe has a new result
	}

	for _, cl := range added {
		if old := c.before.clusterSpec(cl.Name); old != nil && old.Service != cl.Service {
			c.invalidate(destinationsInput{})
		}

		c.spend(len(cl.Endpoints))
		c.addCluster(*cl)
	}

	if rolesChanged {
		s.indexRoles()
	}
}

// touchCluster must be called before an entry of snapshot.clusters changes.
func (c *compiler) touchCluster(name string) {
	if len(c.touched) == 0 {
		c.s.clusters = maps.Clone(c.s.clusters)
	}

	c.touched[name] = true
}

// editCluster returns a cluster whose balancers and endpoints may be modified.
func (c *compiler) editCluster(name string) *compiledCluster {
	if !c.touched[name] {
		own := *c.s.clusters[name]
		own.balancers, own.endpoints = maps.Clone(own.balancers), maps.Clone(own.endpoints)

		c.touchCluster(name)
		c.s.clusters[name] = &own
	}

	return c.s.clusters[name]
}

func (s *snapshot) indexRoles() {
	s.nonMembers, s.roleHolders = map[string]map[string][]string{}, map[string]map[string][]string{}

	for i := range s.config.Clusters {
		cl := &s.config.Clusters[i]

		if cl.NonMembers != nil {
			s.nonMembers[cl.Name] = cl.NonMembers
		}
		if cl.RoleHolders != nil {
			s.roleHolders[cl.Name] = cl.RoleHolders
		}
		if cl.Roles != nil {
			for _, name := range cl.Failover {
				s.roleHolders[name] = cl.RoleHolders
			}
		}
	}
}

// addCluster adds a new or changed cluster to the snapshot. Its routes add the balancers.
func (c *compiler) addCluster(cl proxy.Cluster) {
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
		states:    previous.states.Next(keys, c.now),
		balancers: map[balancerVersion]*balancer{},
		endpoints: make(map[instanceKey][]*endpoint, len(keys)),
	}
}

// balancer returns the balancer for some endpoints of a cluster, and builds it if necessary.
func (c *compiler) balancer(cl *proxy.Cluster, of balancerKey) *balancer {
	version := balancerVersion{balancerKey: of, serial: c.s.serial(of.source), protocol: cl.Protocol}
	c.use(version)

	b := c.s.clusters[cl.Name].balancer(version)
	if b == nil {
		cluster := c.editCluster(cl.Name)
		b = c.buildBalancer(cl, version)
		cluster.balancers[version] = b
	}

	return b
}

func (c *compiler) buildBalancer(cl *proxy.Cluster, of balancerVersion) *balancer {
	s := c.s
	cluster, previous := s.clusters[cl.Name], c.before.clusters[cl.Name]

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
			if e == nil || e.stale(c.now) {
				e = c.plane.meshDialer.newEndpoint(s, key, cl.Port)
			}

			cluster.add(e)
		}

		specs = append(specs, ep)
		endpoints = append(endpoints, e)
	}

	b := newBalancer(&c.plane.telemetry, s, of.balancerKey, cl, specs, endpoints)
	if old := previous.balancer(of); old != nil {
		b.pool.Inherit(old.pool)
	}

	return b
}
