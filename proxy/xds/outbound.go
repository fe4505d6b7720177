package xds

import (
	"slices"
	"time"

	mutationpb "github.com/envoyproxy/go-control-plane/envoy/config/common/mutation_rules/v3"
	listenerpb "github.com/envoyproxy/go-control-plane/envoy/config/listener/v3"
	routerpb "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/http/router/v3"
	inspectorpb "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/listener/http_inspector/v3"
	tcppb "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/network/tcp_proxy/v3"
	earlypb "github.com/envoyproxy/go-control-plane/envoy/extensions/http/early_header_mutation/header_mutation/v3"
	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/catalog/traffic"
	"github.com/meshd/meshd/proxy"
	"github.com/meshd/meshd/proxy/l7"
)

const (
	// detectTimeout is how long a client of an auto port may stay silent before it is treated as TCP.
	detectTimeout = 250 * time.Millisecond
	// connectAttempts is how many instances are tried for a call that has not reached any.
	connectAttempts = 3
	// fieldSavedRoute holds a copy of the mesh-route header, which Envoy strips before it routes the request.
	fieldSavedRoute = "x-mesh-route"
)

// upstreamListener adds the listener for one upstream of a local service.
func (t *translator) upstreamListener(l proxy.Listener) {
	u := t.upstream(l)
	if u == nil {
		return
	}
	out, w := t.listener(l.Name, l), wireOf(u.called.Protocol)
	switch w {
	case wireTCP:
		out.FilterChains = []*listenerpb.FilterChain{u.sessions(l.Name)}
	case wireAuto:
		out.ListenerFilters = t.listenerFilter("http_inspector", &inspectorpb.HttpInspector{})
		out.ListenerFiltersTimeout, out.ContinueOnListenerFiltersTimeout = durationpb.New(detectTimeout), true
		requests := u.requests(l.Name)
		requests.FilterChainMatch = &listenerpb.FilterChainMatch{ApplicationProtocols: []string{"http/1.0", alpnHTTP1, "h2c"}}
		out.FilterChains = []*listenerpb.FilterChain{requests, u.sessions(l.Name)}
	default:
		out.FilterChains = []*listenerpb.FilterChain{u.requests(l.Name)}
	}
	t.out.Resources.add(Listeners, l.Name, out)
}

func (u *upstream) requests(name string) *listenerpb.FilterChain {
	u.out.Resources.add(Routes, name, u.routes(name))
	m := u.manager(name, nil, u.httpFilter("router", &routerpb.Router{SuppressEnvoyHeaders: true}))
	m.HttpProtocolOptions.AcceptHttp_10, m.HttpProtocolOptions.DefaultHostForHttp_10 = true, u.called.Service.Name
	if u.called.Traffic.Override {
		saved := &earlypb.HeaderMutation{Mutations: []*mutationpb.HeaderMutation{change(setField(fieldSavedRoute, "%REQ("+l7.FieldRoute+")%"))}}
		m.EarlyHeaderMutationExtensions = slices.Insert(m.EarlyHeaderMutationExtensions, 0, u.extension("save-route", saved))
	}
	m.UpgradeConfigs = upgrades(catalog.UpgradeWebSocket)
	return &listenerpb.FilterChain{Name: "http", Filters: []*listenerpb.Filter{u.networkFilter("http", m)}}
}

// sessions returns the TCP filter chain. It keeps the destinations out of the listener, so that TCP sessions survive a change of destinations.
func (u *upstream) sessions(name string) *listenerpb.FilterChain {
	session := &tcppb.TcpProxy{
		StatPrefix: name, ClusterSpecifier: &tcppb.TcpProxy_Cluster{Cluster: nowhere}, MaxConnectAttempts: count(connectAttempts),
		IdleTimeout: durationpb.New(u.plan.Limits.IdleTimeout.Or(0)),
	}
	if _, refused := u.refusal(); !refused {
		// The last action has no conditions.
		a := u.router.Actions[slices.IndexFunc(u.router.Actions, func(a *traffic.Action) bool { return !a.NeedsHTTP() })]
		shares, first := u.shares(a, false)
		weighted := &tcppb.TcpProxy_WeightedCluster{}
		for _, s := range shares {
			weighted.Clusters = append(weighted.Clusters, &tcppb.TcpProxy_WeightedCluster_ClusterWeight{Name: s.cluster, Weight: s.weight})
		}
		session.ClusterSpecifier = &tcppb.TcpProxy_WeightedClusters{WeightedClusters: weighted}
		if idle := u.idle(a, first); idle != nil {
			session.IdleTimeout = idle
		}
	}
	filter := &listenerpb.Filter{Name: name, ConfigType: &listenerpb.Filter_ConfigDiscovery{ConfigDiscovery: u.discovered(name, session)}}
	return &listenerpb.FilterChain{Name: "tcp", Filters: []*listenerpb.Filter{filter}}
}

// idle returns the idle timeout only if it is set explicitly, because the default doesn't apply to streams.
func (u *upstream) idle(a *traffic.Action, c *traffic.Choice) *durationpb.Duration {
	if a.Timeouts.Idle == nil && u.called.Traffic.Settings.Timeouts.Idle == nil && u.called.Traffic.Timeouts.Idle == 0 {
		return nil
	}
	return durationpb.New(c.Timeouts.Idle.Std())
}
