package dataplane

import (
	"cmp"
	"fmt"
	"reflect"
	"sync/atomic"
	"time"

	"github.com/meshd/meshd/ca/spiffe"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/catalog/traffic"
	"github.com/meshd/meshd/proxy"
	"github.com/meshd/meshd/proxy/balance"
	"github.com/meshd/meshd/proxy/flow"
	"github.com/meshd/meshd/proxy/metrics"
)

// kernelConnectTimeout is used when there is no connect timeout. Linux gives up after about this long.
const kernelConnectTimeout = 2 * time.Minute

// destination is a compiled traffic.Choice: a set of instances, and the settings for calling them.
type destination struct {
	*traffic.Choice
	*balancer
	cluster *proxy.Cluster
	subset  string
	// idle is the idle timeout. 0 means unset, so the host's limits apply; negative means no limit.
	idle time.Duration
	// patience is an explicit connect timeout, for which a call keeps trying. 0 means unset.
	patience time.Duration
	// edge is created on first use, and only if the destination differs from the service that was called.
	edge atomic.Pointer[metrics.Edge]
	told atomic.Bool // the diversion to this destination has been logged
	// ruleSeries is created on first use, and only for a named rule while route metrics are enabled.
	ruleSeries atomic.Pointer[metrics.Route]

	failover   *failover   // nil without peers
	lastResort *lastResort // nil unless it has no endpoints, but stopped instances

	// mixed is set if some instances have a protocol of their own, and someHTTP2 if one of those requires HTTP/2. sessions, if not nil,
	// holds the instances that still accept TCP.
	mixed, someHTTP2 bool
	sessions         *destination
}

// balancerKey identifies a balancer. Destinations with equal keys share one.
type balancerKey struct {
	source          spiffe.ID
	cluster, subset string
	algorithm       traffic.Algorithm
	connect         time.Duration
	sessions        bool // only the instances that accept TCP
	lastResort      bool // the stopped instances instead of the endpoints
}

// routeCompiler makes the upstream routes of the snapshot s.
type routeCompiler struct {
	plane     *Plane
	s, before *snapshot
	clusters  map[string]*proxy.Cluster
	kept      map[string]*compiledCluster // the clusters of before whose balancers may be reused
}

func (p *Plane) compileUpstreams(s, before *snapshot, mode compileMode) error {
	c := routeCompiler{plane: p, s: s, before: before, clusters: s.clusterSpecs, kept: map[string]*compiledCluster{}}
	defer c.finishKeptClusters()

	reuse := mode == compileChanges && s.sharesBalancersWith(before)

	for i := range s.config.Clusters {
		cl := &s.config.Clusters[i]

		s.denied[cl.Name] = cl.Denied != ""
		if cl.RoleHolders != nil {
			s.roleHolders[cl.Name] = cl.RoleHolders
		}

		if reuse && reflect.DeepEqual(cl, before.clusterSpecs[cl.Name]) {
			c.keepCluster(cl.Name)
		} else {
			c.addCluster(*cl)
		}
	}

	c.ingress()
	for _, l := range s.config.Listeners {
		if l.Cluster == "" && !l.Source.IsZero() {
			if err := c.directory(l); err != nil {
				return err
			}
		}
		if !l.Kind.Upstream() && l.Kind != proxy.ListenDatagram {
			continue
		}
		route, err := c.route(l.Source, c.clusters[l.Cluster])
		if err != nil {
			return fmt.Errorf("cluster %s: %w", l.Cluster, err)
		}
		if l.Kind == proxy.ListenGuarded {
			p.guards.protect(route, l.Workloads)
		}
		s.upstreams[l.Name] = route
	}
	s.followRepoints(before, time.Now())
	if err := c.keepHTTP(time.Now()); err != nil {
		return err
	}
	return c.admissions()
}

func (s *snapshot) stateKey(cl *proxy.Cluster, ep proxy.Endpoint) balance.Key {
	return balance.Key{Generation: s.config.Position.Generation, Cluster: cl.Name, Node: ep.Node, Instance: ep.Instance}
}

func (c *routeCompiler) route(source spiffe.ID, cl *proxy.Cluster) (*upstreamRoute, error) {
	router, err := cl.Router()
	if err != nil {
		return nil, err
	}
	route := &upstreamRoute{
		source: source, cluster: *cl, destination: flow.Service(cl.Service),
		http: cl.Protocol.HTTP(), auto: cl.Protocol.OrAuto() == catalog.ProtocolAuto,
		router: router, targets: make([]*balancer, len(router.Targets)),
	}
	breaker := c.s.breakers[balance.Key{Generation: c.s.config.Position.Generation, Cluster: cl.Name}]
	route.waiters = &cmp.Or(breaker.load, &load{}).waiters
	route.observePolicy = compileObservePolicy(cl)
	if route.auto {
		key := portKey{cl.Service, cl.Port}
		route.memory = cmp.Or(c.s.ports[key], c.before.ports[key], &protocolHint{})
		c.s.ports[key] = route.memory
	}
	route.namesRules = needsRuleNames(&route.cluster.Traffic)
	if router.Draws() {
		route.needs |= withRules
	}
	for _, action := range router.Actions {
		route.edits = append(route.edits, compileEdits(action.Rule))
	}
	for _, choice := range router.Choices {
		d := c.destination(route, choice)
		route.choices, route.targets[choice.Target] = append(route.choices, d), d.balancer
		if t := choice.Timeouts; cmp.Or(t.Request, t.PerTry, t.MaxStream) != 0 || d.idle != 0 {
			route.needs |= withTimeouts
		}
		if choice.SetsCookie() {
			route.needs |= withAffinity
		}
		for _, v := range []httpVersion{v1, v2} {
			route.blocks[v] = route.blocks[v] || choice != choice.Action.MirrorTo && (!d.shares(v) || d.cluster.Upgrade || d.mixed)
		}
	}
	c.addFailover(route)
	if d := route.choices[0]; len(route.choices) == 1 && !router.Draws() && d.failover == nil && !d.Balance.Hashes() {
		route.fixed = d
	}
	return route, nil
}

func (c *routeCompiler) destination(route *upstreamRoute, choice *traffic.Choice) *destination {
	target := route.router.Targets[choice.Target]
	return c.destinationIn(route, choice, c.clusters[route.cluster.ClusterOf(target)], target.Subset)
}

func (c *routeCompiler) destinationIn(route *upstreamRoute, choice *traffic.Choice, cl *proxy.Cluster, subset string) *destination {
	d, defaults := &destination{Choice: choice, cluster: cl, subset: subset}, traffic.Defaults().Timeouts
	if idle := choice.Timeouts.Idle; idle != *defaults.Idle || cmp.Or(choice.Action.Timeouts.Idle, d.cluster.Traffic.Settings.Timeouts.Idle) != nil {
		d.idle = cmp.Or(idle.Std(), -1)
	}
	key := balancerKey{source: route.source, cluster: d.cluster.Name, subset: d.subset, algorithm: choice.Balance, connect: c.plane.limits.ConnectTimeout}
	if connect := choice.Timeouts.Connect; connect != *defaults.Connect {
		key.connect = cmp.Or(connect.Std(), kernelConnectTimeout)
	}

	d.patience = route.cluster.Traffic.Timeouts.Connect.Std() // the caller's, which only an explicit service policy limits
	if cl.Traffic.Settings.Timeouts.Connect != nil {
		d.patience = cmp.Or(choice.Timeouts.Connect.Std(), kernelConnectTimeout)
	}

	d.balancer = c.balancer(d.cluster, key)
	c.splitProtocols(d, key)
	c.addLastResort(d, key)
	return d
}

// shares reports whether requests received over version v may be sent on multiplexed connections.
func (d *destination) shares(v httpVersion) bool {
	switch d.cluster.Protocol.OrAuto() {
	case catalog.ProtocolHTTP:
		return d.cluster.Upgrade || d.someHTTP2
	case catalog.ProtocolAuto:
		return v == v2 || d.someHTTP2
	default:
		return true
	}
}
