// Package gateway defines the ingress gateway resource: the ports that it listens on, the sites that it
// serves, and the access rules for its clients.
package gateway

import (
	"cmp"
	"slices"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/catalog/tlscert"
	"github.com/meshd/meshd/catalog/traffic"
	"github.com/meshd/meshd/intentions"
)

// A Gateway is an ingress gateway, which accepts traffic from outside the mesh. It runs on every host that
// defines a service of the same name with a catalog.GatewayHost, and calls upstreams with that service's
// identity.
type Gateway struct {
	// Namespace is catalog.DefaultNamespace when empty.
	Namespace string     `json:"namespace,omitempty"`
	Name      string     `json:"name"`
	Listeners []Listener `json:"listeners"`
	Sites     []Site     `json:"sites"`
	PerClient PerClient  `json:"per_client,omitzero"`
	// Certificates are shared by all listeners that terminate TLS.
	Certificates []tlscert.Spec `json:"certificates,omitempty"`
}

// Ref returns the name of the gateway, and of its service.
func (g Gateway) Ref() catalog.Name {
	return catalog.Name{Namespace: cmp.Or(g.Namespace, catalog.DefaultNamespace), Name: g.Name}
}

// A Protocol is the protocol that a listener accepts from clients.
type Protocol string

// The protocols.
const (
	HTTP        Protocol = "http"
	HTTPS       Protocol = "https"
	TCP         Protocol = "tcp"
	TLS         Protocol = "tls"         // the gateway terminates TLS and forwards the plaintext
	Passthrough Protocol = "passthrough" // the gateway reads the SNI, and the application terminates TLS
)

// IsHTTP reports whether the gateway sees requests.
func (p Protocol) IsHTTP() bool { return p == HTTP || p == HTTPS }

// EndsTLS reports whether the gateway terminates TLS, and so needs a certificate.
func (p Protocol) EndsTLS() bool { return p == HTTPS || p == TLS }

// A Listener is a port on which an ingress gateway accepts connections.
type Listener struct {
	Name     string   `json:"name"`
	Port     uint16   `json:"port"`
	Protocol Protocol `json:"protocol" keyword:"lower"`
	// PublicPort is the port used in redirects to this listener. It defaults to Port.
	PublicPort uint16 `json:"public_port,omitzero"`
	// MinTLS is "1.2" or "1.3"; "1.2" when empty.
	MinTLS string `json:"min_tls,omitempty" keyword:"lower"`
	// ProxyProtocolFrom are the addresses whose connections start with a PROXY protocol header.
	ProxyProtocolFrom Networks `json:"proxy_protocol_from,omitempty"`
	// TrustedProxies are the addresses whose X-Forwarded-For and X-Forwarded-Proto headers are trusted.
	TrustedProxies Networks `json:"trusted_proxies,omitempty"`
	// TrustedHops is the number of proxies in front of the gateway. If it is 0, the client is the last address
	// that is not in TrustedProxies.
	TrustedHops int `json:"trusted_hops,omitzero"`
	// KeepTraces lets clients start traces, and therefore control sampling.
	KeepTraces bool `json:"keep_traces,omitzero"`
}

// A Site is a virtual host: a set of hostnames with their routing and access rules.
type Site struct {
	Name string `json:"name"`
	// Hosts are hostnames, wildcards such as "*.example.com", or AnyHost. The most specific match wins. A site
	// on a TCP listener has no hosts.
	Hosts []string `json:"hosts,omitempty"`
	// Listeners are listener names. They default to all HTTP and HTTPS listeners.
	Listeners []string `json:"listeners,omitempty"`
	// Service and Port receive the requests that match no rule. Without Service, those requests get a not-found
	// response.
	Service string `json:"service,omitempty"`
	Port    string `json:"port,omitempty"`
	// Rules select a service. That service's route and policy then apply, as they do for any caller.
	Rules []traffic.Rule `json:"rules,omitempty"`
	// Access lists access conditions. A request must meet all that apply to its path.
	Access []Access `json:"access,omitempty"`
	// AllowHTTP serves plain HTTP requests instead of redirecting them to HTTPS.
	AllowHTTP   bool         `json:"allow_http,omitzero"`
	HSTS        *HSTS        `json:"hsts,omitempty"`
	CORS        *CORS        `json:"cors,omitempty"`
	Compression *Compression `json:"compression,omitempty"`
	// MaxBodyBytes limits the size of a request body. 0 means no limit.
	MaxBodyBytes int64 `json:"max_body_bytes,omitzero"`
	// GRPCWeb translates gRPC-Web to gRPC.
	GRPCWeb bool `json:"grpc_web,omitzero"`
	// SendProxyProtocol starts each TCP connection with a PROXY protocol version 2 header.
	SendProxyProtocol bool `json:"send_proxy_protocol,omitzero"`
}

// AnyHost in a site's hosts matches every host that no other site matches.
const AnyHost = "*"

// AnyIngressDomain is a host suffix that stands for Consul's default host pattern: "api" + AnyIngressDomain matches api.ingress.*,
// unless another host or wildcard does. It is in a reserved domain, so it can't collide with a real hostname.
const AnyIngressDomain = ".ingress.invalid"

// On reports whether the site is served on a listener.
func (s *Site) On(l *Listener) bool {
	return slices.Contains(s.Listeners, l.Name) || len(s.Listeners) == 0 && l.Protocol.IsHTTP()
}

// Names returns Hosts, or AnyHost if there are none.
func (s *Site) Names() []string {
	if len(s.Hosts) == 0 {
		return []string{AnyHost}
	}
	return s.Hosts
}

// AllRules returns the rules with the service filled in on each backend, followed by a catch-all rule if Service is set.
func (s *Site) AllRules() []traffic.Rule {
	complete := func(b *traffic.Backend) {
		if b.Service == "" {
			b.Service, b.Port = s.Service, cmp.Or(b.Port, s.Port)
		}
	}
	rules := slices.Clone(s.Rules)
	if s.Service != "" {
		rules = append(rules, traffic.Rule{})
	}
	for i := range rules {
		r := &rules[i]
		if r.To = slices.Clone(r.To); len(r.To) == 0 && r.Redirect == nil {
			r.To = []traffic.Destination{{}}
		}
		for n := range r.To {
			complete(&r.To[n].Backend)
		}
		if r.Mirror != nil {
			r.Mirror = new(*r.Mirror)
			complete(&r.Mirror.Backend)
		}
	}
	return rules
}

// Access restricts which clients can request a set of paths. Every condition that is set must be met.
type Access struct {
	// Paths are the path prefixes to restrict, by default all. Except are prefixes to exclude.
	Paths  []string `json:"paths,omitempty"`
	Except []string `json:"except,omitempty"`
	// Allow, if not empty, lists the only clients that are allowed. Deny takes precedence.
	Allow Networks `json:"allow,omitempty"`
	Deny  Networks `json:"deny,omitempty"`
	// Rate is the rate limit per client, on each gateway host.
	Rate      traffic.Rate         `json:"rate,omitzero"`
	BasicAuth *BasicAuth           `json:"basic_auth,omitempty"`
	JWT       *intentions.JWTMatch `json:"jwt,omitempty"`
}

// BasicAuth requires HTTP basic authentication (RFC 7617).
type BasicAuth struct {
	// Realm defaults to the name of the site.
	Realm string `json:"realm,omitempty"`
	// Users maps usernames to bcrypt hashes.
	Users map[string]string `json:"users"`
}

// HSTS configures HTTP Strict Transport Security (RFC 6797), which tells browsers to use only HTTPS.
type HSTS struct {
	// MaxAge defaults to one year. A value of 0 clears the browser's HSTS entry.
	MaxAge            *catalog.Duration `json:"max_age,omitempty"`
	IncludeSubdomains bool              `json:"include_subdomains,omitzero"`
	Preload           bool              `json:"preload,omitzero"`
}

// CORS configures cross-origin resource sharing, which lets pages from other origins call the site.
type CORS struct {
	// Origins are values such as "https://app.example.com", "https://*.example.com" or "*".
	Origins []string `json:"origins"`
	// Methods and Headers are the methods and headers that a page can send. By default, any are allowed.
	Methods []string `json:"methods,omitempty"`
	Headers []string `json:"headers,omitempty"`
	// Expose are the response headers that a page can read.
	Expose      []string `json:"expose,omitempty"`
	Credentials bool     `json:"credentials,omitzero"`
	// MaxAge is how long a browser can cache a preflight response. If it is 0, the browser's default applies.
	MaxAge catalog.Duration `json:"max_age,omitzero"`
}

// Compression configures gzip compression of responses.
type Compression struct {
	// Types are the media types to compress. They default to text, JSON, JavaScript, XML and WebAssembly.
	Types []string `json:"types,omitempty"`
	// MinBytes is the smallest declared length to compress. It defaults to 1024.
	MinBytes int `json:"min_bytes,omitzero"`
}

// PerClient limits the load that one client can put on each gateway host. A client is identified by its IPv4
// address or its IPv6 /64 prefix.
type PerClient struct {
	// Connections limits open connections. It defaults to 256.
	Connections int `json:"connections,omitzero"`
	// NewConnections limits the connection rate. It defaults to 100/2s.
	NewConnections traffic.Rate `json:"new_connections,omitzero"`
	// Requests limits the request rate. By default, there is no limit.
	Requests traffic.Rate `json:"requests,omitzero"`
	// Concurrent limits the requests in flight. It defaults to 256.
	Concurrent int `json:"concurrent,omitzero"`
	// Exempt lists the clients that these limits do not apply to.
	Exempt Networks `json:"exempt,omitempty"`
}

// Upstreams returns each port of a service that the gateway sends to. They have no local address.
func (g Gateway) Upstreams() (all []catalog.Upstream) {
	add := func(b traffic.Backend) {
		if u := (catalog.Upstream{Service: b.Service, Port: b.Port}); !slices.Contains(all, u) {
			all = append(all, u)
		}
	}
	for i := range g.Sites {
		for _, r := range g.Sites[i].AllRules() {
			for _, d := range r.To {
				add(d.Backend)
			}
			if r.Mirror != nil {
				add(r.Mirror.Backend)
			}
		}
	}
	return all
}

// Services returns the names of this mesh's services in Upstreams, sorted.
func (g Gateway) Services() (names []catalog.Name) {
	for _, u := range g.Upstreams() {
		if u.Peer() == "" {
			names = append(names, u.Ref())
		}
	}
	slices.SortFunc(names, catalog.Name.Compare)
	return slices.Compact(names)
}

// Providers returns the names of the JWT providers that the gateway names, sorted.
func (g Gateway) Providers() (names []string) {
	for i := range g.Sites {
		for _, a := range g.Sites[i].Access {
			if a.JWT != nil {
				names = append(names, a.JWT.Provider)
			}
		}
	}
	slices.Sort(names)
	return slices.Compact(names)
}

// TLSHosts returns the sorted host names for which the gateway terminates TLS, excluding AnyHost.
func (g Gateway) TLSHosts() (hosts []string) {
	for i := range g.Sites {
		s := &g.Sites[i]
		if slices.ContainsFunc(g.Listeners, func(l Listener) bool { return l.Protocol.EndsTLS() && s.On(&l) }) {
			hosts = append(hosts, s.Hosts...)
		}
	}
	slices.Sort(hosts)
	return slices.DeleteFunc(slices.Compact(hosts), func(h string) bool { return h == AnyHost })
}
