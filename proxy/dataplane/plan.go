package dataplane

import (
	"cmp"
	"crypto/tls"
	"net/netip"
	"sync/atomic"
	"time"

	"github.com/meshd/meshd/ca"
	"github.com/meshd/meshd/ca/spiffe"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/catalog/traffic"
	"github.com/meshd/meshd/intentions"
	"github.com/meshd/meshd/proxy"
	"github.com/meshd/meshd/proxy/flow"
	"github.com/meshd/meshd/proxy/http2"
	"github.com/meshd/meshd/proxy/internal/appdial"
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
	keys           []*ca.Leaf
	leaves         map[spiffe.ID]*ca.Leaf    // keys, by identity
	inbounds       map[string]*inboundRoute  // by server name
	consulRoutes   map[string]*consulRoute   // by proxy.Inbound.ConsulName
	upstreams      map[string]*upstreamRoute // by listener
	policies       map[catalog.Name]*policy  // of local services
	clusters       map[string]*compiledCluster
	appPools       http2.PoolConfig
	apps           map[*appdial.App]bool

	roleHolders map[string]map[string][]string // by cluster; see proxy.Cluster.RoleHolders
	nonMembers  map[string]map[string][]string // by cluster; see proxy.Cluster.NonMembers

	departures map[string]*departure     // by server name
	sockets    map[string]upstreamSocket // those that were repointed; see upstreamSocketKey
	aliases    []string                  // the keys of upstreams that are former names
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

// policy returns a local service's policy. If the plan has none, it denies everything.
func (s *snapshot) policy(name catalog.Name) policy {
	if p := s.policies[name]; p != nil {
		return *p
	}

	return policy{}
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

	// forHTTP serves the open HTTP connections of a route that has changed to TCP, until httpUntil. It is nil for other routes.
	forHTTP   *upstreamRoute
	httpUntil time.Time
}

// emptySnapshot returns the snapshot that precedes the first plan.
func (p *Plane) emptySnapshot() *snapshot {
	s := &snapshot{
		egressHosts: &appdial.Hosts{},
		leaves:      map[spiffe.ID]*ca.Leaf{},
		inbounds:    map[string]*inboundRoute{},
		upstreams:   map[string]*upstreamRoute{},
		policies:    map[catalog.Name]*policy{},
		clusters:    map[string]*compiledCluster{},
		apps:        map[*appdial.App]bool{},
		sockets:     map[string]upstreamSocket{},
		directories: map[string]*directory{},
		replaced:    make(chan struct{}),
	}
	p.applyLimits(s)

	return s
}

// applyLimits gives a snapshot the limits of its plan, and servers that enforce them.
func (p *Plane) applyLimits(s *snapshot) {
	s.limits = p.limits.with(s.config.Limits)
	s.appPools = s.limits.application().pool(&p.http2)
	s.outbound = p.newServers(s.limits, flow.Outbound, false, func(v httpVersion) l7.Handler { return outboundHandler{p, v} })
	s.inbound = p.newServers(s.limits, flow.Inbound, true, func(v httpVersion) l7.Handler { return inboundHandler{p, v} })

	withoutMeshFields := func(v httpVersion) l7.Handler { return tunneledHandler{inboundHandler{p, v}} }
	s.tunneled = p.newServers(s.limits, flow.Inbound, true, withoutMeshFields)
	s.direct = p.newServers(s.limits, flow.Inbound, false, withoutMeshFields)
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

// retire closes the idle connections of all pools.
func (s *snapshot) retire() {
	s.eachApp((*appdial.App).Retire)
	for e := range s.allEndpoints() {
		e.retire()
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
