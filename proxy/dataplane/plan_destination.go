package dataplane

import (
	"cmp"
	"context"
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

// cluster returns the cluster with a name, or nil. The unit being compiled then depends on it.
func (c *compiler) cluster(name string) *proxy.Cluster {
	c.use(clusterInput(name))

	if c.override != nil && c.override.Name == name {
		return c.override
	}

	return c.s.clusterSpec(name)
}

func (s *snapshot) stateKey(cl *proxy.Cluster, ep proxy.Endpoint) balance.Key {
	return balance.Key{Generation: s.config.Position.Generation, Cluster: cl.Name, Node: ep.Node, Instance: ep.Instance}
}

func (c *compiler) route(source spiffe.ID, cl *proxy.Cluster) (*upstreamRoute, error) {
	router, err := cl.Router()
	if err != nil {
		return nil, err
	}
	c.use(source)
	route := &upstreamRoute{
		source: source, cluster: *cl, destination: flow.Service(cl.Service),
		http: cl.Protocol.HTTP(), auto: cl.Protocol.OrAuto() == catalog.ProtocolAuto,
		router: router, targets: make([]*balancer, len(router.Targets)),
	}
	route.waiters = &c.s.clusters[cl.Name].breaker.waiters
	route.observePolicy = compileObservePolicy(cl)
	if route.auto {
		route.memory = sharedState(c, portKey{cl.Service, cl.Port}, func() *protocolHint { return &protocolHint{} })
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

func (c *compiler) destination(route *upstreamRoute, choice *traffic.Choice) *destination {
	target := route.router.Targets[choice.Target]
	cl, subset := c.locateRole(c.cluster(route.cluster.ClusterOf(target)), target.Subset)
	return c.destinationIn(route, choice, cl, subset)
}

func (c *compiler) destinationIn(route *upstreamRoute, choice *traffic.Choice, cl *proxy.Cluster, subset string) *destination {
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

// balancer chooses among the endpoints of one cluster, or of one subset of it, for one local service.
type balancer struct {
	telemetry *telemetry
	attempts  int // see Limits.Attempts
	pool      *balance.Pool
	endpoints []*endpoint
	zones     []*metrics.ZoneBytes // of each endpoint
	breaker   circuitBreaker       // of the whole cluster
	labels    [3]string            // source, destination, port
}

// newBalancer returns the balancer of some endpoints of a cluster. specs and endpoints are parallel. The snapshot has its breakers already.
func newBalancer(t *telemetry, s *snapshot, of balancerKey, cl *proxy.Cluster, specs []proxy.Endpoint, endpoints []*endpoint) *balancer {
	b := &balancer{
		telemetry: t, attempts: s.limits.Attempts, endpoints: endpoints,
		breaker: s.clusters[cl.Name].breaker,
		labels:  [...]string{metrics.ServiceLabel(of.source), metrics.LabelIn(of.source.TrustDomain, cl.Service), cl.Port},
	}
	settings := cl.Traffic.Settings.WithDefaults()
	candidates := make([]balance.Candidate, len(specs))
	for i, ep := range specs {
		candidates[i] = balance.Candidate{
			State: endpoints[i].state, Name: ep.Node + "/" + ep.Instance, Tier: ep.Tier, Weight: ep.Weight,
			Far: settings.Zones != traffic.ZonesOff && s.config.Zone != "" && ep.Zone != s.config.Zone,
		}
		b.zones = append(b.zones, t.metrics.ZoneBytes(s.config.Zone, ep.Zone))
	}
	zone := balance.Zone{Callers: cl.ZoneCallers, Weight: cl.ZoneWeight}
	if of.subset != "" {
		zone.Weight = cl.SubsetZoneWeights[of.subset]
	}
	b.pool = balance.NewPool(candidates, balance.Config{
		Algorithm: balance.Algorithm(of.algorithm),
		SlowStart: cmp.Or(time.Duration(*settings.SlowStart), -1),
		Zone:      zone,
		Ejection:  b.breaker.ejection,
		Cap:       b.breaker.perInstance, SoftCap: settings.Limits.RequestsPerInstance == 0,
		NoAperture: cl.NoAperture || cl.Protocol == catalog.ProtocolUDP,
	})
	return b
}

// pick returns the next endpoint for a request or session and its index, or nil and balance.None or balance.Full. The caller calls End on
// the endpoint's state.
func (b *balancer) pick(r balance.Request) (*endpoint, int) {
	i := b.pool.Pick(r)
	if i < 0 {
		return nil, i
	}
	e := b.endpoints[i]
	if !r.Session && len(b.endpoints) > 1 {
		b.breaker.note(e.state.Outstanding(), b.breaker.perInstance, capPerInstance)
	}
	if e.state.Ejected() && allEjected(b.endpoints) {
		b.telemetry.metrics.Panics.WithLabelValues(b.labels[:]...).Inc()
	}
	return e, i
}

// report notes the outcome of an attempt. Connections that fail are noted by dialEndpoint.
func (b *balancer) report(index int, o balance.Outcome) {
	if b.endpoints[index].key.lastResort {
		return
	}

	b.telemetry.endpointChanged(context.Background(), b.endpoints[index], b.pool.Report(index, o))
}

// overflow counts a request or connection that a limit refused.
func (b *balancer) overflow(limit string) {
	b.telemetry.metrics.Overflows.WithLabelValues(b.labels[0], b.labels[1], b.labels[2], limit).Inc()
}
