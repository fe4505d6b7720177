package traffic

import (
	"cmp"
	"slices"
	"strings"

	"github.com/meshd/meshd/catalog"
)

// A Route specifies where the requests for a service are sent. The first matching rule applies. Requests that
// match no rule go to the service as if it had no route.
type Route struct {
	// Namespace is catalog.DefaultNamespace when empty.
	Namespace string `json:"namespace,omitempty"`
	// Name is the name of the service.
	Name  string `json:"name"`
	Rules []Rule `json:"rules,omitempty"`
	// OverrideFrom are the callers that can select a subset with the mesh-route header.
	OverrideFrom Sources `json:"override_from,omitempty"`
}

// Ref returns the name of the service.
func (r Route) Ref() catalog.Name {
	return catalog.Name{Namespace: cmp.Or(r.Namespace, catalog.DefaultNamespace), Name: r.Name}
}

// A Rule is a routing rule: a set of match conditions and the handling of the requests that meet them.
type Rule struct {
	// Name is an optional name for the rule.
	Name string `json:"name,omitempty"`
	// Ports are the ports that the rule applies to, by default all.
	Ports []string `json:"ports,omitempty"`
	Match Match    `json:"match,omitzero"`
	// To splits the requests by weight. If it is empty, they go to the service itself.
	To []Destination `json:"to,omitempty"`
	// Sticky sends requests with the same key to the same destination.
	Sticky Key `json:"sticky,omitzero"`
	// Strict fails the requests for a destination that has no instances, instead of sending them to the other
	// destinations or the failover.
	Strict          bool          `json:"strict,omitzero"`
	Rewrite         *Rewrite      `json:"rewrite,omitempty"`
	Redirect        *Redirect     `json:"redirect,omitempty"`
	RequestHeaders  *HeaderChange `json:"request_headers,omitempty"`
	ResponseHeaders *HeaderChange `json:"response_headers,omitempty"`
	// Timeouts, Retry, Balance and HashOn override the destination's service policy.
	Timeouts Timeouts  `json:"timeouts,omitzero"`
	Retry    Retry     `json:"retry,omitzero"`
	Balance  Algorithm `json:"balance,omitempty" keyword:"lower"`
	HashOn   Key       `json:"hash_on,omitzero"`
	Mirror   *Mirror   `json:"mirror,omitempty"`
	Fault    *Fault    `json:"fault,omitempty"`
	// RateLimit applies in addition to the service policy's rate limit. It requires Name.
	RateLimit *RateLimit `json:"rate_limit,omitempty"`
}

// settings returns the fields that the rule shares with a service policy.
func (r *Rule) settings() Settings {
	return Settings{Timeouts: r.Timeouts, Retry: r.Retry, Balance: r.Balance, HashOn: r.HashOn}
}

func (r *Rule) isFor(port string) bool { return len(r.Ports) == 0 || slices.Contains(r.Ports, port) }

// destinations returns To, or the default destination if To is empty.
func (r *Rule) destinations() []Destination {
	if len(r.To) == 0 {
		return []Destination{{}}
	}
	return r.To
}

// Sources is a list of patterns that match services in this mesh: "web", "shop/web", "shop/*" or "*".
type Sources []string

// Has reports whether any pattern matches service. It does not allocate.
func (s Sources) Has(service catalog.Name) bool {
	for _, pattern := range s {
		if n := splitName(pattern); pattern == "*" || n.Namespace == service.Namespace && (n.Name == "*" || n.Name == service.Name) {
			return true
		}
	}
	return false
}

// splitName is catalog.ParseName without its checks.
func splitName(s string) catalog.Name {
	if namespace, name, ok := strings.Cut(s, "/"); ok {
		return catalog.Name{Namespace: namespace, Name: name}
	}
	return catalog.Name{Namespace: catalog.DefaultNamespace, Name: s}
}

// A Backend selects a group of instances. The zero value is the service and port that were called.
type Backend struct {
	// Service is "service" (in catalog.DefaultNamespace) or "namespace/service". A rule's destination can be in a peer
	// mesh: "peer:service". The route and the failover of another service are not followed, so there are no loops.
	Service string `json:"service,omitempty"`
	// Port, when empty, is the one that was called, or the default port of a service with another name.
	Port string `json:"port,omitempty"`
	// Subset, when empty, is the default subset.
	Subset string `json:"subset,omitempty"`
}

// Peer returns the peer mesh that the backend is in, or "" for this mesh.
func (b Backend) Peer() string {
	peer, _ := catalog.CutPeer(b.Service)
	return peer
}

// ref returns the backend's service, which defaults to own, the service whose route or policy contains it.
func (b Backend) ref(own catalog.Name) Ref {
	if b.Service == "" {
		return Ref{Service: own}
	}

	peer, service := catalog.CutPeer(b.Service)

	return Ref{Peer: peer, Service: splitName(service)}
}

// isOwn reports whether the backend is in own, the local service whose route or policy contains it.
func (b Backend) isOwn(own catalog.Name) bool { return b.ref(own) == Ref{Service: own} }

// portFrom returns the backend's port for calls to a port of own. An empty result means the default port.
func (b Backend) portFrom(own catalog.Name, called string) string {
	if b.ref(own).Service == own {
		return cmp.Or(b.Port, called)
	}

	return b.Port
}

// A Destination is a backend with its weight in a traffic split.
type Destination struct {
	Backend
	// Weight is relative to the other destinations, and is optional if there is only one. A destination with
	// weight 0 receives no traffic.
	Weight *int `json:"weight,omitempty"`
}

func (d Destination) weight() int {
	if d.Weight == nil {
		return 1
	}
	return *d.Weight
}

// A Rewrite changes the host or path of a request.
type Rewrite struct {
	Host string `json:"host,omitempty"`
	// Path replaces the whole path. In it, $1 to $9 stand for the capture groups of Match.PathRegex.
	// PathPrefix replaces only the part that Match.PathPrefix matched.
	Path       string `json:"path,omitempty"`
	PathPrefix string `json:"path_prefix,omitempty"`
}

// A Redirect makes the caller's proxy respond with an HTTP redirect. The query string is preserved.
type Redirect struct {
	Rewrite
	Scheme string `json:"scheme,omitempty" keyword:"lower"`
	// Status is 302 when 0.
	Status int `json:"status,omitzero"`
}

// Code returns the response's status code.
func (r *Redirect) Code() int { return cmp.Or(r.Status, 302) }

// Authority returns the host and port to redirect a request to. If the scheme changes, the old scheme's default port is dropped.
func (r *Redirect) Authority(scheme, authority string) string {
	switch {
	case r.Host != "":
		return r.Host
	case scheme == "http" && r.Scheme == "https":
		return strings.TrimSuffix(authority, ":80")
	case scheme == "https" && r.Scheme == "http":
		return strings.TrimSuffix(authority, ":443")
	default:
		return authority
	}
}

// A HeaderChange modifies headers, applying Remove, Set and Add in that order. Names are case-insensitive.
type HeaderChange struct {
	Set    map[string]string `json:"set,omitempty"`
	Add    map[string]string `json:"add,omitempty"`
	Remove []string          `json:"remove,omitempty"`
}

// A Mirror sends copies of requests to another backend and discards the responses.
type Mirror struct {
	Backend
	// Percent is 100 when nil.
	Percent *float64 `json:"percent,omitempty"`
	// Methods are GET and HEAD when empty.
	Methods []string `json:"methods,omitempty"`
	// RequestHeaders modifies only the mirrored request.
	RequestHeaders *HeaderChange `json:"request_headers,omitempty"`
}

// Takes reports whether a request is mirrored. random must be uniformly distributed.
func (m *Mirror) Takes(method string, random uint64) bool {
	named := slices.Contains(m.Methods, method) || len(m.Methods) == 0 && (method == "GET" || method == "HEAD")
	return named && hits(m.Percent, random)
}

// A Fault is an injected delay or failure. Delay is applied first, followed by one of Status, GRPCStatus and
// Reset.
type Fault struct {
	// Percent is 100 when nil.
	Percent    *float64         `json:"percent,omitempty"`
	Delay      catalog.Duration `json:"delay,omitzero"`
	Status     int              `json:"status,omitzero"`
	GRPCStatus string           `json:"grpc_status,omitempty" keyword:"lower"`
	Reset      bool             `json:"reset,omitzero"`
	// For is how long the fault lasts after it is written, at most one day.
	For catalog.Duration `json:"for"`
}

// GRPCCode returns the number of GRPCStatus, 0 for none.
func (f *Fault) GRPCCode() int { return max(0, slices.Index(grpcCodes[:], f.GRPCStatus)) }

func hits(percent *float64, random uint64) bool {
	return percent == nil || float64(random>>11) < *percent/100*(1<<53)
}
