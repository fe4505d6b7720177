package dataplane

import (
	"cmp"
	"crypto/tls"
	"fmt"
	"net/netip"
	"sync/atomic"
	"time"

	"github.com/meshd/meshd/ca"
	"github.com/meshd/meshd/ca/spiffe"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/catalog/traffic"
	"github.com/meshd/meshd/intentions"
	"github.com/meshd/meshd/internal/listdiff"
	"github.com/meshd/meshd/proxy"
	"github.com/meshd/meshd/proxy/balance"
	"github.com/meshd/meshd/proxy/flow"
	"github.com/meshd/meshd/proxy/http2"
	"github.com/meshd/meshd/proxy/internal/appdial"
	"github.com/meshd/meshd/proxy/internal/delta"
	"github.com/meshd/meshd/proxy/internal/link"
	"github.com/meshd/meshd/proxy/l7"
)

// snapshot is a compiled plan. It is immutable, but it points to mutable state, such as pools and endpoint states, that it shares with
// earlier and later snapshots.
type snapshot struct {
	config         proxy.Config
	tracer         *tracer
	remainingRoots ca.Bundle // config's bundle, without the root that is leaving
	trustEpoch     uint64    // see inheritTrustEpoch
	limits         Limits    // from the plan, falling back to the process's limits
	outbound       servers   // of new connections
	inbound        servers
	tunneled       servers // see tunneledHandler
	direct         servers // for clients that aren't proxies; see consulCaller and sessionInspector
	ingress        ingressPlan
	egressHosts    *appdial.Hosts
	leaves         map[spiffe.ID]*ca.Leaf
	inbounds       map[string]*inboundRoute  // by server name
	consulRoutes   map[string]*consulRoute   // by proxy.Inbound.ConsulName
	upstreams      map[string]*upstreamRoute // by listener
	policies       map[catalog.Name]policy   // of local services
	clusters       map[string]*compiledCluster
	appPools       http2.PoolConfig
	apps           map[appdial.Key]*appdial.App
	ports          map[portKey]*protocolHint // of destinations

	priorities  map[priorityKey]*balance.Priority
	roleHolders map[string]map[string][]string // by cluster; see proxy.Cluster.RoleHolders
	nonMembers  map[string]map[string][]string // by cluster; see proxy.Cluster.NonMembers

	departures map[string]*departure     // by server name
	sockets    map[string]upstreamSocket // by proxy.Listener.LocalSocket
	pending    map[string]*upstreamRoute // by listener: repointed routes that can't serve yet
	expiries   map[spiffe.ID]time.Time   // of the certificates that are missing because they expired

	directories map[string]*directory // by listener
	replaced    chan struct{}         // closed when a snapshot that differs in more than its revision is in force

	swappedPorts []string // use this instead of config.SwappedPorts; see appdial.SwapWatch
}

type policy struct {
	spec     proxy.Policy
	compiled *intentions.Policy // nil denies
}

// inboundRoute is one port of one local instance.
type inboundRoute struct {
	proxy.Inbound
	destination catalog.Name
	policy      *intentions.Policy
	app         *appdial.App
	calls       bool // the application has upstreams here, so baggage is useful
	traffic     traffic.Callee
	limits      *portLimits    // nil if there are none
	admission   *admission     // nil if only intentions apply
	egressHosts *appdial.Hosts // of egress
	leaf        *ca.Leaf       // nil if there is none
	former      formerProtocols
	declaredTCP bool // Protocol doesn't distinguish tcp from auto

	localhost map[netip.Addr]*appdial.App // replaces app, by the address of the link
}

// http returns the HTTP version for an ALPN protocol (0 for TCP), and whether the port accepts that protocol. A caller must not be
// able to bypass the rules and headers of an HTTP port by negotiating TCP.
func (in *inboundRoute) http(alpn string) (v httpVersion, ok bool) {
	switch alpn {
	case link.HTTP1:
		v = v1
	case link.HTTP2:
		v = v2
	}
	switch in.Protocol.OrAuto() {
	case catalog.ProtocolUDP:
		return 0, alpn == link.UDP
	case catalog.ProtocolHTTP:
		return v, v != 0
	case catalog.ProtocolHTTP2, catalog.ProtocolGRPC:
		return v, v == v2
	default:
		return v, v != 0 || alpn == link.TCP || alpn == link.TCPReceipt
	}
}

// upstreamRoute is where the connections of one upstream listener go.
type upstreamRoute struct {
	source       spiffe.ID
	cluster      proxy.Cluster
	destination  catalog.Name
	http         bool          // it is declared to be HTTP, of any version
	auto         bool          // no protocol is declared
	memory       *protocolHint // of auto
	waiters      *waitSlots
	needs        needs
	namesRules   bool // its requests may need l7.FieldRule
	router       *traffic.Router
	fixed        *destination   // the destination of every request, or nil if the router must decide
	choices      []*destination // by Choice.ID
	targets      []*balancer    // by Choice.Target
	edits        []edits        // by Action.ID
	blocks       [v2 + 1]bool   // by the client's version: some destination is reached over HTTP/1
	guard        *guard         // nil admits every process
	others       *upstreamRoute // for processes that the guard doesn't admit
	unauthorized bool           // this is the others route of a guarded listener

	observePolicy *intentions.Policy // observe-mode intentions of a denied cluster, or nil
	dependencies  []string           // see routeCompiler.dependencies

	// forHTTP serves the open HTTP connections of a route that has changed to TCP, until httpUntil. It is nil for other routes.
	forHTTP   *upstreamRoute
	httpUntil time.Time
}

// newSnapshot returns a snapshot with only limits and servers. It reuses both from before, if that is non-nil and has the same limits.
func (p *Plane) newSnapshot(cfg proxy.Config, before *snapshot) *snapshot {
	s := &snapshot{
		config:         cfg,
		tracer:         compileTracer(cfg),
		egressHosts:    &appdial.Hosts{},
		remainingRoots: cfg.Bundle.Without(cfg.TrustDomain, cfg.Leaving),
		leaves:         make(map[spiffe.ID]*ca.Leaf, len(cfg.Policies)),
		inbounds:       make(map[string]*inboundRoute, len(cfg.Inbounds)),
		upstreams:      make(map[string]*upstreamRoute, len(cfg.Listeners)),
		policies:       make(map[catalog.Name]policy, len(cfg.Policies)),
		apps:           make(map[appdial.Key]*appdial.App, len(cfg.Inbounds)),

		directories: map[string]*directory{},
		replaced:    make(chan struct{}),
	}
	s.nonMembers = map[string]map[string][]string{}
	s.priorities, s.roleHolders = map[priorityKey]*balance.Priority{}, map[string]map[string][]string{}
	if before != nil && before.config.Limits == cfg.Limits {
		s.limits, s.outbound, s.inbound, s.tunneled = before.limits, before.outbound, before.inbound, before.tunneled
		s.direct, s.appPools = before.direct, before.appPools
		return s
	}
	s.limits = p.limits.with(cfg.Limits)
	s.appPools = s.limits.application().pool(&p.http2)
	s.outbound = p.newServers(s.limits, flow.Outbound, false, func(v httpVersion) l7.Handler { return outboundHandler{p, v} })
	s.inbound = p.newServers(s.limits, flow.Inbound, true, func(v httpVersion) l7.Handler { return inboundHandler{p, v} })

	withoutMeshFields := func(v httpVersion) l7.Handler { return tunneledHandler{inboundHandler{p, v}} }
	s.tunneled = p.newServers(s.limits, flow.Inbound, true, withoutMeshFields)
	s.direct = p.newServers(s.limits, flow.Inbound, false, withoutMeshFields)

	return s
}

// compile turns a plan into a snapshot, reusing everything in before that the plan doesn't change.
func (p *Plane) compile(cfg proxy.Config, leaves []*ca.Leaf, before *snapshot, mode compileMode) (*snapshot, error) {
	validate := cfg.Validate
	if mode == compileChanges {
		validate = func() error { return delta.Validate(before.config, cfg) }
	}

	if err := validate(); err != nil {
		return nil, fmt.Errorf("proxy configuration %s: %w", cfg.Position, err)
	}
	s := p.newSnapshot(cfg, before)
	s.inheritTrustEpoch(before)
	s.swappedPorts = p.swap.UsablePorts(&s.config)
	for _, leaf := range leaves {
		s.leaves[leaf.ID()] = leaf
	}
	for i, spec := range cfg.Policies {
		old := before.policies[spec.Service]
		compiled := old.compiled
		if before.config.TrustDomain != cfg.TrustDomain || !listdiff.Equal(&old.spec, &cfg.Policies[i]) {
			var err error
			if compiled, err = spec.Compile(cfg.TrustDomain); err != nil {
				return nil, fmt.Errorf("proxy configuration %s: %w", cfg.Position, err)
			}
		}
		s.policies[spec.Service] = policy{spec: spec, compiled: compiled}
	}
	callers := make(map[spiffe.ID]bool, len(cfg.Policies))
	for _, l := range cfg.Listeners {
		callers[l.Source] = true
	}
	for _, in := range cfg.Inbounds {
		route := s.compileInbound(before, &p.appDialer, in)
		route.calls = callers[in.Service] && in.Outside == nil
		s.inbounds[in.ServerName] = route
	}
	s.compileDepartures(before, &p.appDialer)
	s.consulRoutes = compileConsulRoutes(s)
	s.rememberExpiries(before, time.Now())
	s.compileEgress(before)
	if err := p.compileUpstreams(s, before, mode); err != nil {
		return nil, fmt.Errorf("proxy configuration %s: %w", cfg.Position, err)
	}
	return s, nil
}

func (s *snapshot) compileInbound(before *snapshot, apps *appdial.Dialer, in proxy.Inbound) *inboundRoute {
	declaredTCP := in.Protocol == catalog.ProtocolTCP
	if declaredTCP {
		// The local definition may still say TCP after the service and its callers have switched to HTTP. Then authorize each request.
		in.Protocol = catalog.ProtocolAuto
	}
	if in.Role != nil {
		in.Instance = in.Role.Instance // for records and metrics
	}
	app := s.compileApp(before, apps, in, appdial.SeedNames(in))
	name := flow.Service(in.Service)
	return &inboundRoute{
		Inbound: in, destination: name, policy: s.policies[name].compiled, app: app, leaf: s.leaves[in.Service],
		traffic: s.policies[name].spec.Traffic[in.Port], former: before.inbounds[in.ServerName].remember(),
		localhost: s.compileLocalhost(before, apps, in), declaredTCP: declaredTCP,
	}
}

// certificate returns the newest leaf of a local service for a handshake.
func (s *snapshot) certificate(id spiffe.ID) (*tls.Certificate, error) {
	leaf := s.leaves[id]
	if leaf == nil {
		return nil, s.checkLeaf(id, nil)
	}
	return leaf.TLS(), nil
}

// serial returns the serial number of a local service's certificate, or "" if it has none.
func (s *snapshot) serial(id spiffe.ID) string {
	if leaf := s.leaves[id]; leaf != nil {
		return leaf.Chain()[0].SerialNumber.String()
	}
	return ""
}

// stale reports whether pools should be replaced although the plan is the same.
func (s *snapshot) stale(now time.Time) bool {
	for e := range s.allEndpoints() {
		if e.stale(now) {
			return true
		}
	}
	return false
}

// retire closes the idle connections of the pools that the next snapshot does not have. Requests in progress end normally.
func (s *snapshot) retire(next *snapshot) {
	if s.egressHosts != next.egressHosts {
		s.egressHosts.Each((*appdial.App).Retire)
	}
	for name, cluster := range s.clusters {
		cluster.retire(next.clusters[name])
	}
	for key, app := range s.apps {
		if next.apps[key] != app {
			app.Retire()
		}
	}
}

// activePlan holds the snapshot that is in effect. Any goroutine may read it; only the holder of Plane.mu replaces it.
type activePlan struct {
	snapshot  atomic.Pointer[snapshot]
	appliedAt atomic.Int64 // Unix nanoseconds; 0 before the first plan
}

func (a *activePlan) current() *snapshot { return a.snapshot.Load() }

func (a *activePlan) bundle() ca.Bundle { return a.current().config.Bundle }

// Trust implements link.Plan.
func (a *activePlan) Trust() link.Trust { return a.current().trust() }

// Peer implements link.Plan.
func (a *activePlan) Peer(service spiffe.ID) *proxy.Peer {
	return a.current().config.Peer(service.TrustDomain)
}

// Certificate implements link.Plan.
func (a *activePlan) Certificate(id spiffe.ID, fallback *ca.Leaf) (*tls.Certificate, error) {
	s := a.current()

	leaf := cmp.Or(s.leaves[id], fallback)
	if err := s.checkLeaf(id, leaf); err != nil {
		return nil, err
	}

	return leaf.TLS(), nil
}

// inboundCertificate returns the certificate for a handshake on a mesh listener.
func (a *activePlan) inboundCertificate(serverName string) (*tls.Certificate, error) {
	s := a.current()
	in := s.inbounds[serverName]
	if in == nil {
		return nil, errUnknownName
	}
	if in.leaf == nil {
		return nil, s.checkLeaf(in.Service, nil)
	}
	return in.leaf.TLS(), nil
}

// age returns the seconds since the last Apply, or 0 before the first one.
func (a *activePlan) age() float64 {
	at := a.appliedAt.Load()
	if at == 0 {
		return 0
	}
	return time.Since(time.Unix(0, at)).Seconds()
}
