package dataplane

import (
	"cmp"
	"iter"
	"reflect"
	"slices"
	"time"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/proxy"
	"github.com/meshd/meshd/proxy/balance"
	"github.com/meshd/meshd/proxy/internal/link"
)

// compiledCluster holds everything of a cluster that grows with its endpoints. Snapshots share it while the cluster and its users don't
// change. It is immutable once its snapshot is active.
type compiledCluster struct {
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
	c.clusters[cl.Name] = &cl
	c.s.clusters[cl.Name] = &compiledCluster{
		states:    previous.states.Next(keys, time.Now()),
		balancers: map[balancerVersion]*balancer{},
		endpoints: make(map[instanceKey][]*endpoint, len(keys)),
	}

	key := balance.Key{Generation: c.s.config.Position.Generation, Cluster: cl.Name}
	c.s.breakers[key] = newBreaker(&cl, cmp.Or(c.before.breakers[key].load, &load{}))
}

// keptCluster is an unchanged cluster, while its routes are compiled. The snapshot shares previous unless they need other balancers.
type keptCluster struct {
	previous *compiledCluster
	reused   []*balancer
}

func (k *keptCluster) reuse(b *balancer) {
	if !slices.Contains(k.reused, b) {
		k.reused = append(k.reused, b)
	}
}

// keepCluster adds an unchanged cluster to the snapshot, and lets its routes reuse their balancers. Call finishKeptClusters after them.
func (c *routeCompiler) keepCluster(name string) {
	previous := c.before.clusters[name]
	c.kept[name], c.s.clusters[name] = &keptCluster{previous: previous}, previous
	c.clusters[name] = c.before.clusterSpecs[name]

	key := balance.Key{Generation: c.s.config.Position.Generation, Cluster: name}
	c.s.breakers[key] = c.before.breakers[key]
}

// unshare returns the snapshot's own version of a kept cluster, which starts without balancers.
func (c *routeCompiler) unshare(name string) *compiledCluster {
	if previous := c.kept[name].previous; c.s.clusters[name] == previous {
		c.s.clusters[name] = &compiledCluster{
			states:    previous.states,
			balancers: map[balancerVersion]*balancer{},
			endpoints: map[instanceKey][]*endpoint{},
		}
	}

	return c.s.clusters[name]
}

// finishKeptClusters adds the reused balancers to the kept clusters whose set of balancers has changed.
func (c *routeCompiler) finishKeptClusters() {
	for name, kept := range c.kept {
		if len(kept.reused) == len(kept.previous.balancers) && c.s.clusters[name] == kept.previous {
			continue
		}

		cluster := c.unshare(name)

		for version, b := range kept.previous.balancers {
			if !slices.Contains(kept.reused, b) {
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

	if kept := c.kept[cl.Name]; kept != nil {
		if b := kept.previous.balancers[version]; b != nil {
			kept.reuse(b)
			return b
		}

		cluster = c.unshare(cl.Name)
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
	renew := c.kept[cl.Name] == nil // reused balancers would keep the stale endpoint, so leave it to the sweep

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
