package xds

import (
	"cmp"
	"math"
	"net/netip"
	"regexp"
	"slices"
	"time"

	accesslogpb "github.com/envoyproxy/go-control-plane/envoy/config/accesslog/v3"
	clusterpb "github.com/envoyproxy/go-control-plane/envoy/config/cluster/v3"
	mutationpb "github.com/envoyproxy/go-control-plane/envoy/config/common/mutation_rules/v3"
	corepb "github.com/envoyproxy/go-control-plane/envoy/config/core/v3"
	endpointpb "github.com/envoyproxy/go-control-plane/envoy/config/endpoint/v3"
	listenerpb "github.com/envoyproxy/go-control-plane/envoy/config/listener/v3"
	rbacpb "github.com/envoyproxy/go-control-plane/envoy/config/rbac/v3"
	routepb "github.com/envoyproxy/go-control-plane/envoy/config/route/v3"
	statepb "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/common/set_filter_state/v3"
	headerspb "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/http/header_mutation/v3"
	metadatapb "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/http/header_to_metadata/v3"
	httprbacpb "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/http/rbac/v3"
	routerpb "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/http/router/v3"
	codecpb "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/http/upstream_codec/v3"
	inspectorpb "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/listener/tls_inspector/v3"
	authzpb "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/network/ext_authz/v3"
	hcmpb "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/network/http_connection_manager/v3"
	setstatepb "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/network/set_filter_state/v3"
	tcppb "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/network/tcp_proxy/v3"
	proxyprotopb "github.com/envoyproxy/go-control-plane/envoy/extensions/transport_sockets/proxy_protocol/v3"
	rawpb "github.com/envoyproxy/go-control-plane/envoy/extensions/transport_sockets/raw_buffer/v3"
	matcherpb "github.com/envoyproxy/go-control-plane/envoy/type/matcher/v3"
	"google.golang.org/protobuf/types/known/durationpb"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/catalog/traffic"
	"github.com/meshd/meshd/intentions"
	"github.com/meshd/meshd/proxy"
	"github.com/meshd/meshd/proxy/dial"
	"github.com/meshd/meshd/proxy/envoy"
	"github.com/meshd/meshd/proxy/l7"
)

const (
	// meshPort is the name of the listener for other proxies.
	meshPort = "mesh"
	// nowhere names a nonexistent cluster. Envoy closes any connection routed to it.
	nowhere = "nowhere"
	// metadataSpace is the namespace of the request metadata that filters share.
	metadataSpace = "meshd"

	handshakeTimeout = 5 * time.Second
	// earlyBytes is how much of a TCP stream Envoy reads before it connects to the application.
	earlyBytes = 64 << 10
)

// entrance is a port as one kind of caller reaches it. Each entrance has its own filter chains and connections to the application.
type entrance struct {
	proxy.Inbound
	ingress bool // the callers are ingress gateways
}

// entrancesOf returns a port's entrances. Gateways have their own if the application sees other callers as localhost. That doesn't
// depend on the port's settings, because the gateways' open connections would stay on the wrong chain after a change.
func entrancesOf(in proxy.Inbound) []entrance {
	if app, _ := netip.ParseAddrPort(in.Local); dial.IsLocalhost(app.Addr()) {
		return []entrance{{Inbound: in}, {Inbound: in, ingress: true}}
	}

	return []entrance{{Inbound: in}}
}

// name returns the name of the entrance's resources for HTTP or TCP.
func (e entrance) name(protocol string) string {
	if e.ingress {
		return "ingress/" + protocol + "/" + e.ServerName
	}

	return "in/" + protocol + "/" + e.ServerName
}

// selectors returns the offered ALPN protocols that select the entrance's chain for the protocols in alpn.
func (e entrance) selectors(alpn []string) []string {
	if !e.ingress {
		return alpn
	}

	selectors := make([]string, len(alpn))
	for i, protocol := range alpn {
		selectors[i] = ingressSelector + protocol
	}

	return selectors
}

// meshListener adds a listener with one filter chain per entrance and accepted protocol (HTTP or TCP). SNI and ALPN select the chain; the
// handshake fails if none matches.
func (t *translator) meshListener(l proxy.Listener) {
	out := t.listener(meshPort, l)
	out.ListenerFilters = t.listenerFilter("tls_inspector", &inspectorpb.TlsInspector{})
	out.ListenerFiltersTimeout, out.TcpKeepalive = durationpb.New(handshakeTimeout), keepalive()
	for _, in := range t.plan.Inbounds {
		if t.leaves[in.Service] == nil {
			continue
		}
		var spec proxy.Policy
		var policy *intentions.Policy // nil denies
		if i := slices.IndexFunc(t.plan.Policies, func(p proxy.Policy) bool { return p.Service == serviceOf(in.Service) }); i >= 0 {
			var err error
			spec = t.plan.Policies[i]
			policy, err = spec.Compile(t.plan.TrustDomain)
			t.check(err)
		}
		asked := callouts{spec.Admission.For(in.Port).ExtAuthz, spec.Traffic[in.Port].RateLimitService}
		for _, port := range entrancesOf(in) {
			out.FilterChains = append(out.FilterChains, t.requestChain(port, t.accessOf(policy, in.Port, true), spec.Traffic[in.Port], asked))
			if w := wireOf(in.Protocol); (w == wireAuto || w == wireTCP) && asked.authorizer == nil {
				out.FilterChains = append(out.FilterChains, t.sessionChain(port, t.accessOf(policy, in.Port, false)))
			}
		}
	}
	if len(out.GetFilterChains()) > 0 {
		t.out.Resources.add(Listeners, meshPort, out)
	}
}

// listener returns a listener without port reuse, so that Envoy rejects the plan while a mesh-proxy is still bound to the port.
func (t *translator) listener(name string, l proxy.Listener) *listenerpb.Listener {
	out := &listenerpb.Listener{Name: name, EnableReusePort: wrapperspb.Bool(false)}
	if path, ok := l.UnixPath(); ok {
		mode, err := catalog.ParseSocketMode(l.SocketMode)
		t.check(err)
		out.Address = &corepb.Address{Address: &corepb.Address_Pipe{Pipe: &corepb.Pipe{Path: path, Mode: uint32(mode)}}}
	} else {
		out.Address = t.address(l.Address)
	}
	return out
}

func (t *translator) chain(name string, in entrance, a access, alpn []string, filters ...*listenerpb.Filter) *listenerpb.FilterChain {
	t.out.access[name] = a
	if len(a.revoked) > 0 { // Envoy can't reject a key by its hash, so it asks the agent
		filters = slices.Insert(filters, 0, t.networkFilter("revoked-keys", &authzpb.ExtAuthz{
			StatPrefix: "revoked_keys", IncludePeerCertificate: true,
			GrpcService: &corepb.GrpcService{
				TargetSpecifier: &corepb.GrpcService_EnvoyGrpc_{EnvoyGrpc: &corepb.GrpcService_EnvoyGrpc{ClusterName: envoy.AgentCluster}},
				Timeout:         durationpb.New(handshakeTimeout),
			},
		}))
	}
	return &listenerpb.FilterChain{
		Name: name, Filters: filters, TransportSocket: t.serverTLS(in.Service, alpn), TransportSocketConnectTimeout: durationpb.New(handshakeTimeout),
		FilterChainMatch: &listenerpb.FilterChainMatch{ServerNames: []string{in.ServerName}, TransportProtocol: "tls", ApplicationProtocols: in.selectors(alpn)},
	}
}

func (t *translator) requestChain(in entrance, a access, callee traffic.Callee, asked callouts) *listenerpb.FilterChain {
	name, alpn, w := in.name("http"), []string{alpnHTTP2, alpnHTTP1}, wireOf(in.Protocol)
	switch w {
	case wireHTTP2:
		alpn = alpn[:1]
	case wireTCP:
		w = wireAuto // the service may have switched to HTTP, and callers with it
	default:
	}
	app := t.application(name, in)
	app.TypedExtensionProtocolOptions = t.protocolOptions(w, nil)
	t.out.Resources.add(Routes, name, t.delivery(name, in.Inbound, asked))

	policy := &hcmpb.HttpFilter{Name: name, ConfigType: &hcmpb.HttpFilter_ConfigDiscovery{ConfigDiscovery: t.discovered(name, &httprbacpb.RBAC{Rules: a.rbac()})}}
	m := t.manager(name, []*mutationpb.HeaderMutation{
		removeFields(oneOf(lookalikes("x-forwarded-for")...)),
		change(setField(fieldPeer, "%DOWNSTREAM_PEER_URI_SAN%")), change(setField(fieldPeerEnd, "%DOWNSTREAM_PEER_CERT_V_END%")),
	}, t.admission(), policy)
	m.HttpFilters = append(append(m.HttpFilters, t.calloutFilters(in.Inbound, asked)...), t.inboundRouter())
	m.UpgradeConfigs = upgrades(append([]string{catalog.UpgradeWebSocket}, in.AcceptUpgrades...)...)
	m.CommonHttpProtocolOptions.MaxConnectionDuration = unlessOff(cmp.Or(callee.MaxConnectionAge, traffic.Defaults().MaxConnectionAge).Std())
	m.StreamErrorOnInvalidHttpMessage = wrapperspb.Bool(true) // a connection carries requests from many clients
	for _, mapper := range m.GetLocalReplyConfig().GetMappers() {
		if mapper.GetHeadersToAdd()[0].GetHeader().GetValue() == l7.ConnectFailed.String() {
			mapper.HeadersToAdd = append(mapper.HeadersToAdd, setField(l7.FieldDelivered, "0"))
		}
	}
	denied := reply(l7.Denied, &accesslogpb.AccessLogFilter{FilterSpecifier: &accesslogpb.AccessLogFilter_StatusCodeFilter{
		StatusCodeFilter: &accesslogpb.StatusCodeFilter{Comparison: &accesslogpb.ComparisonFilter{
			Value: &corepb.RuntimeUInt32{DefaultValue: count(l7.Denied.Status()).GetValue()},
		}},
	}})
	denied.Body = inline([]byte("denied: this request is not allowed, or the destination's Envoy cannot evaluate it; run: meshctl explain SOURCE DESTINATION\n"))
	m.LocalReplyConfig.Mappers = append(m.LocalReplyConfig.Mappers, authorizerReply(), denied)
	return t.chain(name, in, a, alpn, t.networkFilter("http", m))
}

// admission denies requests that no intention can allow: those that mesh-proxy considers malformed, and those on a connection that has
// outlived the caller's certificate.
func (t *translator) admission() *hcmpb.HttpFilter {
	return t.httpFilter("admission", &httprbacpb.RBAC{Rules: &rbacpb.RBAC{Policies: map[string]*rbacpb.Policy{"well-formed": {
		Permissions: []*rbacpb.Permission{wellFormed()}, Principals: []*rbacpb.Principal{{Identifier: &rbacpb.Principal_Any{Any: true}}},
		Condition: call("_<_", ofRequest("time"), call("timestamp", headerValue(fieldPeerEnd))),
	}}}})
}

// metadata computes the rate limit descriptor values and the value of mesh-source, which is "namespace/name", or the SPIFFE ID for a caller
// from another trust domain.
func (t *translator) metadata(limiter *traffic.RateLimitService) *hcmpb.HttpFilter {
	config := &metadatapb.Config{}
	add := func(header, key, pattern, substitution string) {
		pair := &metadatapb.Config_KeyValuePair{MetadataNamespace: metadataSpace, Key: key}
		if pattern != "" {
			pair.RegexValueRewrite = &matcherpb.RegexMatchAndSubstitute{Pattern: &matcherpb.RegexMatcher{Regex: pattern}, Substitution: substitution}
		}
		config.RequestRules = append(config.RequestRules, &metadatapb.Config_Rule{Header: header, OnHeaderPresent: pair})
	}
	add(fieldPeer, l7.FieldSource, `^spiffe://`+regexp.QuoteMeta(t.plan.TrustDomain)+`/ns/([^/]+)/svc/`, `\1/`)
	for _, d := range cmp.Or(limiter, &traffic.RateLimitService{}).Descriptors {
		for _, e := range d.Entries {
			switch name := countedHeader(e); {
			case e.From == traffic.FromPath:
				add(name, name, `\?.*`, "")
			case e.Header != "": // Envoy joins repeated values, and a second one must not create a new counter
				add(name, name, `,.*`, "")
			case name != "":
				add(name, name, "", "")
			}
		}
	}
	return t.httpFilter("metadata", config)
}

// inboundRouter strips mesh headers from the application's responses, but not from Envoy's local replies.
func (t *translator) inboundRouter() *hcmpb.HttpFilter {
	return t.httpFilter("router", &routerpb.Router{SuppressEnvoyHeaders: true, UpstreamHttpFilters: []*hcmpb.HttpFilter{
		t.httpFilter("mesh-fields", &headerspb.HeaderMutation{Mutations: &headerspb.Mutations{
			ResponseMutations: []*mutationpb.HeaderMutation{removeFields(meshFields)},
		}}),
		t.httpFilter("codec", &codecpb.UpstreamCodec{}),
	}})
}

// delivery routes every request to the application and adds headers that identify the caller.
func (t *translator) delivery(name string, in proxy.Inbound, asked callouts) *routepb.RouteConfiguration {
	fields := []*corepb.HeaderValueOption{
		setField("x-forwarded-client-cert", "By="+in.Service.String()+";URI=%DOWNSTREAM_PEER_URI_SAN%"),
		setField(l7.FieldSource, "%DYNAMIC_METADATA("+metadataSpace+":"+l7.FieldSource+")%"),
	}
	if in.Forwarded != catalog.ForwardedOff && in.Forwarded != catalog.ForwardedStandard {
		fields = append(fields, addField("x-forwarded-for", "%DOWNSTREAM_DIRECT_REMOTE_ADDRESS_WITHOUT_PORT%"))
	}
	if in.Forwarded == catalog.ForwardedStandard || in.Forwarded == catalog.ForwardedBoth {
		fields = append(fields, addField("forwarded", `for="%DOWNSTREAM_DIRECT_REMOTE_ADDRESS%"`))
	}
	out := routeTable(name, t.calloutRoutes(&routepb.Route{Match: everything(), Action: &routepb.Route_Route{Route: &routepb.RouteAction{
		ClusterSpecifier: &routepb.RouteAction_Cluster{Cluster: name}, Timeout: durationpb.New(0), // the caller's proxy enforces timeouts
	}}}, asked)...)
	out.RequestHeadersToAdd, out.RequestHeadersToRemove = fields, []string{fieldPeer, fieldPeerEnd}
	return out
}

// sessionChain authorizes a connection at the end of the handshake by selecting its cluster. Envoy's RBAC filter would wait for the caller's
// first byte, and forward the application's data in the meantime.
func (t *translator) sessionChain(in entrance, a access) *listenerpb.FilterChain {
	name := in.name("tcp")
	app := t.application(name, in)
	if in.ProxyProtocol {
		app.TransportSocket = t.transport("upstream_proxy_protocol", &proxyprotopb.ProxyProtocolUpstreamTransport{
			Config: &corepb.ProxyProtocolConfig{Version: corepb.ProxyProtocolConfig_V2}, TransportSocket: t.transport("raw_buffer", &rawpb.RawBuffer{}),
		})
	}
	allowed, ok := a.connections()
	if !ok {
		allowed, a.classes = "false", nil
	}
	session := &tcppb.TcpProxy{
		StatPrefix: name, ClusterSpecifier: &tcppb.TcpProxy_Cluster{Cluster: nowhere}, IdleTimeout: durationpb.New(t.plan.Limits.IdleTimeout.Or(0)),
		UpstreamConnectMode: tcppb.UpstreamConnectMode_ON_DOWNSTREAM_TLS_HANDSHAKE, MaxEarlyDataBytes: count(earlyBytes),
	}
	var state []*statepb.FilterStateValue
	if len(a.revoked) > 0 {
		revoked, known := t.revokedCertificates(a)
		if unrevoked := "!(" + revoked + ") && " + allowed; known && fits(unrevoked) {
			serial := filterState(serialState, "%DOWNSTREAM_PEER_SERIAL%")
			serial.FactoryKey = "envoy.string"
			allowed, state = unrevoked, append(state, serial)
		} else { // the agent is consulted on the first byte; no data may flow until then
			session.UpstreamConnectMode = tcppb.UpstreamConnectMode_ON_DOWNSTREAM_DATA
		}
	}
	state = append(state, filterState("envoy.tcp_proxy.cluster", "%CEL("+allowed+" ? '"+name+"' : '"+nowhere+"')%"))
	policy := &listenerpb.Filter{Name: name, ConfigType: &listenerpb.Filter_ConfigDiscovery{
		ConfigDiscovery: t.discovered(name, &setstatepb.Config{OnDownstreamTlsHandshake: state}),
	}}
	return t.chain(name, in, a, []string{alpnTCP}, policy, t.networkFilter("tcp", session))
}

// filterState sets a key of a connection's filter state to the result of a format string.
func filterState(key, format string) *statepb.FilterStateValue {
	return &statepb.FilterStateValue{
		Key: &statepb.FilterStateValue_ObjectKey{ObjectKey: key},
		Value: &statepb.FilterStateValue_FormatString{FormatString: &corepb.SubstitutionFormatString{
			Format: &corepb.SubstitutionFormatString_TextFormatSource{TextFormatSource: inline([]byte(format))},
		}},
	}
}

// application adds the cluster for a local port. Limits are enforced on the caller's side.
func (t *translator) application(name string, in entrance) *clusterpb.Cluster {
	all := count(math.MaxInt32)
	c := &clusterpb.Cluster{
		Name: name, ConnectTimeout: durationpb.New(time.Second),
		LoadAssignment: &endpointpb.ClusterLoadAssignment{ClusterName: name, Endpoints: []*endpointpb.LocalityLbEndpoints{{
			LbEndpoints: []*endpointpb.LbEndpoint{{HostIdentifier: &endpointpb.LbEndpoint_Endpoint{Endpoint: &endpointpb.Endpoint{Address: t.address(in.Local)}}}},
		}}},
		CircuitBreakers: &clusterpb.CircuitBreakers{Thresholds: []*clusterpb.CircuitBreakers_Thresholds{{MaxConnections: all, MaxPendingRequests: all, MaxRequests: all}}},
	}
	if in.ingress && !in.IngressFromLocalhost && !in.ProxyProtocol {
		app, _ := netip.ParseAddrPort(in.Local) // Reduce has removed the ports with a hostname
		if source := dial.RemoteSource(app.Addr(), t.in.Addresses); source.IsValid() {
			c.UpstreamBindConfig = &corepb.BindConfig{SourceAddress: t.address(netip.AddrPortFrom(source, 0).String()).GetSocketAddress()}
		}
	}
	t.out.Resources.add(Clusters, name, c)
	return c
}
