package xds

import (
	"cmp"
	"fmt"
	"maps"
	"math"
	"slices"
	"time"

	clusterpb "github.com/envoyproxy/go-control-plane/envoy/config/cluster/v3"
	corepb "github.com/envoyproxy/go-control-plane/envoy/config/core/v3"
	endpointpb "github.com/envoyproxy/go-control-plane/envoy/config/endpoint/v3"
	httppb "github.com/envoyproxy/go-control-plane/envoy/extensions/upstreams/http/v3"
	typepb "github.com/envoyproxy/go-control-plane/envoy/type/v3"
	"google.golang.org/protobuf/types/known/anypb"
	"google.golang.org/protobuf/types/known/durationpb"
	"google.golang.org/protobuf/types/known/structpb"

	"github.com/meshd/meshd/ca/spiffe"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/catalog/traffic"
	"github.com/meshd/meshd/proxy"
)

// A wire is the protocol that Envoy uses with a cluster's endpoints.
type wire string

const (
	wireTCP   wire = "tcp"
	wireHTTP1 wire = "http1"
	wireHTTP2 wire = "http2"
	// wireAuto uses the same HTTP version as the client.
	wireAuto wire = "http"
)

// defaultCap is mesh-proxy's default for each cluster limit.
const defaultCap = 1_000_000

func wireOf(p catalog.Protocol) wire {
	switch p.OrAuto() {
	case catalog.ProtocolHTTP:
		return wireHTTP1
	case catalog.ProtocolHTTP2, catalog.ProtocolGRPC:
		return wireHTTP2
	case catalog.ProtocolAuto:
		return wireAuto
	default:
		return wireTCP
	}
}

// An upstream is one port of a destination, as seen by one source.
type upstream struct {
	*translator
	source spiffe.ID
	called *proxy.Cluster
	router *traffic.Router
}

// upstream returns nil if the cluster's route is not valid.
func (t *translator) upstream(l proxy.Listener) *upstream {
	called := t.clusters[l.Cluster]
	router, err := called.Router()
	if t.check(err); err != nil {
		return nil
	}
	return &upstream{t, l.Source, called, router}
}

// instances returns the plan's cluster for a router target, and its usable instances.
func (u *upstream) instances(target int) (*proxy.Cluster, []proxy.Endpoint) {
	to := u.router.Targets[target]
	c := u.clusters[u.called.ClusterOf(to)]
	if c == nil || c.Denied != "" || len(u.plan.Bundle.Roots(c.Service.TrustDomain)) == 0 {
		return nil, nil
	}
	return c, slices.DeleteFunc(slices.Clone(c.Endpoints), func(e proxy.Endpoint) bool { return !e.In(to.Subset) })
}

// Usable implements traffic.Health. It relies on the catalog, because the agent doesn't know what Envoy has ejected.
func (u *upstream) Usable(target int) bool {
	_, instances := u.instances(target)
	return len(instances) > 0
}

// A share is an Envoy cluster and its portion of the traffic.
type share struct {
	cluster string
	weight  uint32
}

// shares adds an action's target clusters. It returns at least one share, along with the first choice.
func (u *upstream) shares(a *traffic.Action, http bool) (all []share, first *traffic.Choice) {
	const perPercent = 10_000
	spread, weights := u.router.Spread(a, u), map[string]float64{}
	for _, s := range spread {
		for name, part := range u.slots(s.Choice, http) {
			weights[name] += s.Percent * perPercent * part
		}
	}
	for _, name := range slices.Sorted(maps.Keys(weights)) {
		all = append(all, share{name, uint32(max(1, math.Round(weights[name])))})
	}
	return all, spread[0].Choice
}

// A slot identifies one of the Envoy clusters that hold a choice's instances.
type slot struct {
	wire  wire
	index int
}

// slots adds the clusters for a choice and returns each one's traffic share. Envoy and gRPC identify endpoints by address, which all instances
// on a host share, so each host's second instance goes in a second cluster, and so on. A cluster also has a single protocol.
func (u *upstream) slots(choice *traffic.Choice, http bool) map[string]float64 {
	c, instances := u.instances(choice.Target)
	if !http { // an instance that has already switched to HTTP accepts no TCP sessions
		instances = slices.DeleteFunc(instances, func(e proxy.Endpoint) bool { return e.Protocol.HTTP() })
	}
	if len(instances) == 0 {
		if u.proxyless { // gRPC would wait for the missing cluster before using any route
			u.out.Resources.add(Clusters, nowhere, u.discoveredCluster(nowhere))
			u.out.Resources.add(Endpoints, nowhere, u.assignment(nowhere, nil, nil))
		}
		return map[string]float64{nowhere: 1}
	}
	rank := func(e proxy.Endpoint) int {
		if c.Traffic.Settings.Zones == traffic.ZonesPrefer && u.plan.Zone != "" && e.Zone != u.plan.Zone {
			return 2*e.Tier + 1
		}
		return 2 * e.Tier
	}
	slices.SortFunc(instances, func(a, b proxy.Endpoint) int {
		return cmp.Or(cmp.Compare(rank(a), rank(b)), cmp.Compare(a.Address, b.Address), cmp.Compare(a.ServerName, b.ServerName))
	})
	slots, weights, total := map[slot][]proxy.Endpoint{}, map[slot]int{}, 0
	taken := map[[2]string]int{}
	for _, e := range instances {
		w := wireTCP
		if http {
			w = wireOf(cmp.Or(e.Protocol, c.Protocol))
		}
		host := [2]string{string(w), e.Address}
		at := slot{w, taken[host]}
		taken[host]++
		slots[at] = append(slots[at], e)
		if rank(e) == rank(instances[0]) {
			weights[at] += max(e.Weight, 1)
			total += max(e.Weight, 1)
		}
	}
	parts := map[string]float64{}
	for at, weight := range weights {
		name := fmt.Sprintf("out/%s/%s/%s/%s/%s/%d", at.wire, serviceOf(u.source), c.Name, u.router.Targets[choice.Target].Subset, choice.Balance, at.index)
		u.out.Resources.add(Clusters, name, u.cluster(name, c, choice, at.wire))
		u.out.Resources.add(Endpoints, name, u.assignment(name, slots[at], rank))
		parts[name] = float64(weight) / float64(total)
	}
	return parts
}

// assignment puts each endpoint in its own locality. gRPC reads weights from localities, and a new locality makes Envoy notice a different
// instance at a known address.
func (t *translator) assignment(name string, sorted []proxy.Endpoint, rank func(proxy.Endpoint) int) *endpointpb.ClusterLoadAssignment {
	out, priority := &endpointpb.ClusterLoadAssignment{ClusterName: name}, uint32(0)
	for i, e := range sorted {
		if i > 0 && rank(e) != rank(sorted[i-1]) {
			priority++
		}
		weight := count(max(e.Weight, 1))
		out.Endpoints = append(out.Endpoints, &endpointpb.LocalityLbEndpoints{
			Locality: &corepb.Locality{Zone: e.Zone, SubZone: e.Node + "/" + e.Instance}, Priority: priority, LoadBalancingWeight: weight,
			LbEndpoints: []*endpointpb.LbEndpoint{{
				HostIdentifier:      &endpointpb.LbEndpoint_Endpoint{Endpoint: &endpointpb.Endpoint{Address: t.address(e.Address), Hostname: e.ServerName}},
				LoadBalancingWeight: weight,
			}},
		})
	}
	return out
}

// discoveredCluster returns a cluster whose endpoints are delivered as a separate resource.
func (t *translator) discoveredCluster(name string) *clusterpb.Cluster {
	return &clusterpb.Cluster{
		Name: name, ClusterDiscoveryType: &clusterpb.Cluster_Type{Type: clusterpb.Cluster_EDS}, EdsClusterConfig: &clusterpb.Cluster_EdsClusterConfig{EdsConfig: t.ads()},
	}
}

func (u *upstream) cluster(name string, c *proxy.Cluster, choice *traffic.Choice, w wire) *clusterpb.Cluster {
	settings := c.Traffic.Settings.WithDefaults()
	// Without an explicit ALPN list, Envoy offers the HTTP version that it is about to use.
	alpn := map[wire][]string{wireTCP: {alpnTCP}, wireHTTP1: {alpnHTTP1}, wireHTTP2: {alpnHTTP2}}[w]
	caps := &clusterpb.CircuitBreakers_Thresholds{MaxRequests: count(cmp.Or(c.Limits.Requests, defaultCap))}
	out := u.discoveredCluster(name)
	out.TransportSocket = u.clientTLS(u.source, c.Service, alpn)
	out.CircuitBreakers = &clusterpb.CircuitBreakers{Thresholds: []*clusterpb.CircuitBreakers_Thresholds{caps}}
	if u.proxyless {
		if choice.Balance == traffic.RingHash || choice.Balance == traffic.Maglev {
			out.LbPolicy = clusterpb.Cluster_RING_HASH
		}
		return out
	}
	out.LbPolicy = map[traffic.Algorithm]clusterpb.Cluster_LbPolicy{
		"": clusterpb.Cluster_LEAST_REQUEST, traffic.PeakEWMA: clusterpb.Cluster_LEAST_REQUEST, traffic.LeastRequest: clusterpb.Cluster_LEAST_REQUEST,
		traffic.Random: clusterpb.Cluster_RANDOM, traffic.RingHash: clusterpb.Cluster_RING_HASH, traffic.Maglev: clusterpb.Cluster_MAGLEV,
	}[choice.Balance]
	// Envoy's connect timeout includes the handshake.
	out.ConnectTimeout = durationpb.New(choice.Timeouts.Connect.Std() + handshakeTimeout)
	out.UpstreamConnectionOptions = &clusterpb.UpstreamConnectionOptions{TcpKeepalive: keepalive()}
	out.OutlierDetection = ejection(settings.Ejection)
	// By default, Envoy batches health changes for a second, so an instance that fails again right after its ejection ends keeps its traffic.
	out.CommonLbConfig = &clusterpb.Cluster_CommonLbConfig{UpdateMergeWindow: durationpb.New(0)}
	caps.MaxConnections, caps.MaxPendingRequests = count(cmp.Or(c.Limits.Connections, defaultCap)), count(cmp.Or(c.Limits.Pending, defaultCap))
	caps.RetryBudget = &clusterpb.CircuitBreakers_Thresholds_RetryBudget{
		BudgetPercent: &typepb.Percent{Value: min(100, float64(settings.RetryBudget.Percent))}, MinRetryConcurrency: count(settings.RetryBudget.MinPerSecond),
	}
	if w != wireTCP {
		out.TypedExtensionProtocolOptions = u.protocolOptions(w, unlessOff(settings.MaxConnectionAge.Std()))
	}
	// Changing a cluster replaces its connections, so connections verified by outgoing roots don't stay in its pools.
	out.Metadata = &corepb.Metadata{FilterMetadata: map[string]*structpb.Struct{"meshd": {Fields: map[string]*structpb.Value{
		"trust": structpb.NewStringValue(digest(fmt.Append(nil, u.plan.Bundle.Hash(c.Service.TrustDomain), u.plan.Leaving, u.plan.Bundle.Revoked()))),
	}}}}
	return out
}

// ejection configures outlier ejection by consecutive failures. Envoy's success rates are relative to the mean, unlike mesh-proxy's.
func ejection(e traffic.Ejection) *clusterpb.OutlierDetection {
	byAnswers := 100
	if !*e.Enabled {
		byAnswers = 0
	}
	return &clusterpb.OutlierDetection{
		Consecutive_5Xx: count(e.Failures), EnforcingConsecutive_5Xx: count(byAnswers), EnforcingSuccessRate: count(0),
		SplitExternalLocalOriginErrors: true, ConsecutiveLocalOriginFailure: count(e.Failures), EnforcingLocalOriginSuccessRate: count(0),
		MaxEjectionPercent: count(e.MaxPercent), Interval: durationpb.New(time.Second),
		BaseEjectionTime: unlessOff(e.Backoff.Min), MaxEjectionTime: unlessOff(e.Backoff.Max),
	}
}

func (t *translator) protocolOptions(w wire, maxAge *durationpb.Duration) map[string]*anypb.Any {
	first, second := &corepb.Http1ProtocolOptions{EnableTrailers: true}, &corepb.Http2ProtocolOptions{}
	options := &httppb.HttpProtocolOptions{CommonHttpProtocolOptions: &corepb.HttpProtocolOptions{MaxConnectionDuration: maxAge}}
	// Otherwise, Envoy's default limits would apply to responses.
	if size := cmp.Or(t.plan.Limits.HeadBytes, defaultHeadBytes) >> 10; size > envoyResponseKiB {
		options.CommonHttpProtocolOptions.MaxResponseHeadersKb = count(size)
	}
	if fields := cmp.Or(t.plan.Limits.Fields, defaultFields); fields > envoyFields {
		options.CommonHttpProtocolOptions.MaxHeadersCount = count(fields)
	}
	explicit := &httppb.HttpProtocolOptions_ExplicitHttpConfig{}
	options.UpstreamProtocolOptions = &httppb.HttpProtocolOptions_ExplicitHttpConfig_{ExplicitHttpConfig: explicit}
	switch w {
	case wireHTTP1:
		explicit.ProtocolConfig = &httppb.HttpProtocolOptions_ExplicitHttpConfig_HttpProtocolOptions{HttpProtocolOptions: first}
	case wireHTTP2:
		explicit.ProtocolConfig = &httppb.HttpProtocolOptions_ExplicitHttpConfig_Http2ProtocolOptions{Http2ProtocolOptions: second}
	default:
		options.UpstreamProtocolOptions = &httppb.HttpProtocolOptions_UseDownstreamProtocolConfig{
			UseDownstreamProtocolConfig: &httppb.HttpProtocolOptions_UseDownstreamHttpConfig{HttpProtocolOptions: first, Http2ProtocolOptions: second},
		}
	}
	return map[string]*anypb.Any{string(options.ProtoReflect().Descriptor().FullName()): t.pack(options)}
}
