package dataplane

import (
	"cmp"
	"crypto/tls"
	"errors"
	"log/slog"
	"reflect"
	"slices"
	"sync/atomic"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/meshd/meshd/ca/handshake"
	"github.com/meshd/meshd/ca/spiffe"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/catalog/gateway"
	"github.com/meshd/meshd/catalog/traffic"
	"github.com/meshd/meshd/proxy"
	"github.com/meshd/meshd/proxy/certstore"
	"github.com/meshd/meshd/proxy/flow"
	"github.com/meshd/meshd/proxy/flow/meter"
	"github.com/meshd/meshd/proxy/http2"
	"github.com/meshd/meshd/proxy/ingress"
	"github.com/meshd/meshd/proxy/internal/link"
	"github.com/meshd/meshd/proxy/l7"
	"github.com/meshd/meshd/proxy/metrics"
)

const (
	// ingressStreams is how many requests one connection from outside may have at a time, unless the host's limits say otherwise.
	ingressStreams = 128
	// ingressStallTimeout is how long an external client may stall while sending a request body or reading a response.
	ingressStallTimeout = time.Minute
	// trustedProxyIdleTimeout outlasts the 600 s for which Google's load balancers keep an idle backend connection. If the
	// gateway closed it first, a request could race with the close and fail.
	trustedProxyIdleTimeout = 620 * time.Second
)

// ingressShared is the state that the ingress gateways of a process share. It admits or refuses their clients' connections.
type ingressShared struct {
	log       *slog.Logger
	telemetry *telemetry

	certificates *certstore.Store
	handshakes   *handshake.Limiter // separate from the mesh port's, so that outside clients can't starve it
	timeout      time.Duration      // for the PROXY header and the handshake
	refusals     *prometheus.CounterVec
	stalled      atomic.Int32 // refused connections that are held open
}

func newIngressShared(cfg Config, limits Limits, t *telemetry) ingressShared {
	return ingressShared{
		log: cfg.Log, telemetry: t,
		timeout:      2 * limits.HandshakeTimeout, // clients are farther away than proxies
		certificates: cfg.Certificates, handshakes: handshake.NewLimiter(limits.Handshakes), refusals: metrics.NewGatewayRefusals(cfg.Registerer),
	}
}

// ingressPlan is the part of a snapshot about gateways.
type ingressPlan struct {
	gateways  map[catalog.Name]*ingressGateway
	listeners map[string]*ingressListener
	servers   servers
	// proxyServers serve the connections from trusted proxies.
	proxyServers servers
}

// ingressGateway is a gateway under one plan.
type ingressGateway struct {
	proxy.Gateway
	name    catalog.Name
	edge    *ingress.Gateway
	tickets *tls.Config   // holds the session ticket keys and rotates them daily
	sites   []ingressSite // by Site.ID

	services map[string]spiffe.ID // each site's default service, by the site's name
}

type ingressListener struct {
	*ingress.Listener
	of  *ingressGateway
	tls *tls.Config
}

// ingressSite holds the backends of a site's router. Entries for redirects, mirrors and "not found" are nil.
type ingressSite struct {
	choices []*ingressBackend // by Choice.ID
	targets []*ingressBackend // by Choice.Target
	edits   []edits           // by Action.ID
	results *meter.Ref
}

// ingressBackend is a service as called by one of a site's rules.
type ingressBackend struct {
	*upstreamRoute
	counters atomic.Pointer[metrics.Edge] // made at the first use
	behind   bool                         // its plan is one of traffic.Plan.Behind, whose rules take every request
}

// Usable implements traffic.Health.
func (s *ingressSite) Usable(target int) bool {
	to := s.targets[target]
	w := routeState{route: to.upstreamRoute, now: time.Now()}
	return slices.ContainsFunc(w.route.router.Choices, func(c *traffic.Choice) bool {
		a := c.Action
		return slices.Contains(a.Split, c) && a.Redirect == nil && (a.Index >= 0 || !to.behind) && c.OrStandby(&w).Usable(&w)
	})
}

// sessionRoute returns the route for a TCP session that a site of an earlier plan has admitted, or nil. l may be nil.
func (l *ingressListener) sessionRoute(serverName string, admitted *ingress.Site) *upstreamRoute {
	if l == nil {
		return nil
	}

	site := l.Site(serverName)
	if site == nil || site.Name != admitted.Name {
		return nil
	}

	return l.of.sites[site.ID].choices[0].upstreamRoute
}

// requestRoute returns the route for a request that an earlier plan has routed to chosen, or nil. The site's rule has
// already edited the request, so it is looked up instead of matched again. l may be nil.
func (l *ingressListener) requestRoute(edge *ingress.Request, chosen *traffic.Choice) *upstreamRoute {
	if l == nil {
		return nil
	}

	site := l.Site(edge.Host)
	if site == nil || site.Name != edge.Site.Name {
		return nil
	}

	rule, target := chosen.Action.Rule, edge.Site.Router.Targets[chosen.Target]

	for _, choice := range site.Router.Choices {
		action, backend := choice.Action, l.of.sites[site.ID].choices[choice.ID]
		if backend == nil || !reflect.DeepEqual(action.Match, rule.Match) || !sameEdits(action.Rule, rule) {
			continue
		}

		if len(action.Split) == 1 || site.Router.Targets[choice.Target] == target {
			return backend.upstreamRoute
		}
	}

	return nil
}

// ingress compiles the ingress gateways. One that fails to compile serves no traffic, but doesn't block the rest of the plan.
func (c *compiler) ingress() error {
	if len(c.s.config.Gateways) == 0 {
		c.s.ingress = ingressPlan{}
		return nil
	}
	plan := c.before.ingress
	plan.gateways, plan.listeners = map[catalog.Name]*ingressGateway{}, map[string]*ingressListener{}
	if plan.servers.http1 == nil || c.before.config.Limits != c.s.config.Limits {
		plan.servers = c.plane.newIngressServers(c.s.limits, c.s.limits.IdleTimeout)
		plan.proxyServers = c.plane.newIngressServers(c.s.limits, trustedProxyIdleTimeout)
	}
	for _, spec := range c.s.config.Gateways {
		g, err := c.ingressGateway(spec)
		if err != nil {
			c.plane.log.Error("ingress gateway cannot serve traffic; this proxy may be older than its agent", slog.String("gateway", spec.Spec.Ref().String()), slog.Any("error", err))
			continue
		}
		plan.gateways[g.name] = g
		for _, l := range g.edge.Listeners {
			plan.listeners[proxy.GatewayListener(g.name, l.Port)] = &ingressListener{Listener: l, of: g, tls: c.plane.ingress.tlsConfig(g.name, l, g.tickets)}
		}
	}
	c.s.ingress = plan
	return nil
}

func (c *compiler) ingressGateway(spec proxy.Gateway) (g *ingressGateway, err error) {
	if spec.Unreadable != "" {
		return nil, errors.New(spec.Unreadable)
	}
	before := cmp.Or(c.before.ingress.gateways[spec.Spec.Ref()], &ingressGateway{tickets: new(tls.Config)})
	g = &ingressGateway{Gateway: spec, name: spec.Spec.Ref(), edge: before.edge, tickets: before.tickets}
	if !reflect.DeepEqual(before.Gateway, spec) {
		if g.edge, err = ingress.New(spec.Spec, spec.Issuers, before.edge); err != nil {
			return nil, err
		}
	}
	c.spend(workPerUnit * len(spec.Clusters))
	plain := map[traffic.Target]*ingressBackend{}
	for i, u := range spec.Spec.Upstreams() {
		route, err := c.route(spec.Source, c.cluster(spec.Clusters[i]))
		if err != nil {
			return nil, err
		}
		plain[traffic.Target{Peer: u.Peer(), Service: u.Ref(), Port: u.Port}] = &ingressBackend{upstreamRoute: route}
	}
	g.services = map[string]spiffe.ID{}
	for _, of := range g.edge.Sites {
		u := catalog.Upstream{Service: of.Service}
		if to := plain[traffic.Target{Peer: u.Peer(), Service: u.Ref(), Port: of.Port}]; to != nil {
			g.services[of.Name] = to.cluster.Service
		}
		site := ingressSite{choices: make([]*ingressBackend, len(of.Router.Choices)), targets: make([]*ingressBackend, len(of.Router.Targets))}
		site.results = new(meter.Ref)
		for _, action := range of.Router.Actions {
			if site.edits = append(site.edits, compileEdits(action.Rule)); len(action.To) == 0 {
				continue
			}
			for _, choice := range action.Split {
				if site.choices[choice.ID], err = c.ingressBackend(plain, of.Router, choice); err != nil {
					return nil, err
				}
				site.targets[choice.Target] = site.choices[choice.ID]
			}
		}
		g.sites = append(g.sites, site)
	}
	return g, nil
}

// ingressBackend overlays a rule's settings on the route of its service.
func (c *compiler) ingressBackend(plain map[traffic.Target]*ingressBackend, router *traffic.Router, choice *traffic.Choice) (*ingressBackend, error) {
	find := func(choice *traffic.Choice) *ingressBackend {
		t := router.Targets[choice.Target]
		return plain[traffic.Target{Peer: t.Peer, Service: t.Service, Port: t.Port}]
	}
	to, rule, subset := find(choice), *choice.Action.Rule, router.Targets[choice.Target].Subset
	if subset == "" && rule.OnlyPicks() {
		return to, nil
	}
	cl := to.cluster
	cl.Traffic.Source = flow.Service(to.source)
	if rule.Mirror != nil {
		mirror := find(choice.Action.MirrorTo)
		rule.Mirror = new(*rule.Mirror)
		rule.Mirror.Port = mirror.cluster.Port
		cl.Traffic.Others = append(slices.Clip(cl.Traffic.Others), traffic.Other{Service: mirror.destination, Port: mirror.cluster.Port, Settings: mirror.cluster.Traffic.Settings})
	}
	cl.Traffic = cl.Traffic.Behind(&rule, to.destination, subset)
	route, err := c.route(to.source, &cl)
	return &ingressBackend{upstreamRoute: route, behind: true}, err
}

func (p *Plane) newIngressServers(limits Limits, idleTimeout time.Duration) servers {
	first := l7.ServerConfig{
		Log: p.log, IdleTimeout: idleTimeout, StreamIdle: min(limits.IdleTimeout, ingressStallTimeout), Limits: limits.ingressHead,
		Crowded: func() bool { return true }, // a slow body holds a connection of the application, however many the gateway has left
		Sink:    p.ingressRequestEnded, Handler: ingressHandler{p},
	}
	second := http2.ServerConfig{ServerConfig: first, Bounds: limits.HTTP2, Counters: &p.http2}
	second.Bounds.Streams = cmp.Or(second.Bounds.Streams, ingressStreams)
	return servers{http1: l7.NewServer(first), http2: http2.NewServer(second)}
}

func (s *ingressShared) tlsConfig(name catalog.Name, l *ingress.Listener, tickets *tls.Config) *tls.Config {
	config := &tls.Config{
		MinVersion: tls.VersionTLS12,
		CipherSuites: []uint16{ // TLS 1.2 suites with forward secrecy and AEAD
			tls.TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256, tls.TLS_ECDHE_ECDSA_WITH_AES_256_GCM_SHA384, tls.TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305_SHA256,
			tls.TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256, tls.TLS_ECDHE_RSA_WITH_AES_256_GCM_SHA384, tls.TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305_SHA256,
		},

		DynamicRecordSizingDisabled: true,
	}
	if l.MinTLS == "1.3" {
		config.MinVersion = tls.VersionTLS13
	}
	if l.Protocol == gateway.HTTPS { // the others don't know what their applications speak
		config.NextProtos = []string{link.HTTP2, link.HTTP1, "http/1.0", certstore.ALPN}
	}

	config.GetConfigForClient = func(hello *tls.ClientHelloInfo) (*tls.Config, error) {
		chosen := config.Clone()

		// Offering it to every client would reject those that offer only other protocols.
		if l.Protocol == gateway.TLS && slices.Contains(hello.SupportedProtos, alpnPostgres) {
			chosen.NextProtos = []string{alpnPostgres}
		}

		cert, err := s.certificates.Certificate(name, hello)
		if err != nil { // fail at the usual step, once the version and the protocol have been checked
			chosen.SessionTicketsDisabled = true
			chosen.GetCertificate = func(*tls.ClientHelloInfo) (*tls.Certificate, error) { return nil, err }
		} else {
			useCertificate(chosen, cert, tickets)
		}

		return chosen, nil
	}

	return config
}
