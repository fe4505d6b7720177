package traffic

import (
	"cmp"
	"net/netip"
	"slices"
	"strings"
	"time"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/intentions"
	"github.com/meshd/meshd/internal/httptoken"
)

// Timeouts for calls to authorization and rate limit servers, unless Remote.Timeout is set.
const (
	AuthzTimeout     = 200 * time.Millisecond
	RateLimitTimeout = 50 * time.Millisecond
	maxRemoteTimeout = 30 * time.Second
)

// An Admission is the set of checks that a service's traffic must pass after the intentions have allowed it.
// Unlike the rest of a ServicePolicy, it must never be skipped. It is therefore delivered with the
// intentions, so that a proxy that cannot parse it denies all traffic.
type Admission struct {
	ExtAuthz *ExtAuthz `json:"ext_authz,omitempty"`
	Filters  []Filter  `json:"filters,omitempty"`
	// TLSOrigination must not be skipped either. Agents apply it to the service's inbounds, so proxies never receive it here.
	TLSOrigination *catalog.ExternalTLS `json:"tls_origination,omitempty"`
}

// Admission returns the policy's admission checks.
func (p ServicePolicy) Admission() Admission {
	return Admission{ExtAuthz: p.ExtAuthz, Filters: p.Filters, TLSOrigination: p.TLSOrigination}
}

// IsZero reports whether there are no checks.
func (a Admission) IsZero() bool {
	return a.ExtAuthz == nil && len(a.Filters) == 0 && a.TLSOrigination == nil
}

// For returns the checks that apply to one port.
func (a Admission) For(port string) Admission {
	if a.ExtAuthz != nil && !a.ExtAuthz.Ports.Has(port) {
		a.ExtAuthz = nil
	}
	a.Filters = slices.DeleteFunc(slices.Clone(a.Filters), func(f Filter) bool { return !f.Ports.Has(port) })
	return a
}

// Validate reports every problem; see catalog.FieldErrors.
func (a Admission) Validate() error {
	var c checker
	c.admission(a)
	return c.Err()
}

// PortNames selects ports of a service by name. An empty list selects all ports.
type PortNames []string

// Has reports whether p selects port.
func (p PortNames) Has(port string) bool { return len(p) == 0 || slices.Contains(p, port) }

// A Remote is a gRPC server that a service's proxy consults about requests. Exactly one of Service and
// Address is set.
type Remote struct {
	// Service is a mesh service. It is called with the identity of the request's destination service.
	Service string `json:"service,omitempty"`
	// Port is a port of Service, or empty for its default port. It is never empty in a proxy's plan.
	Port string `json:"port,omitempty"`
	// Address is a loopback IP:PORT in the instance's network namespace.
	Address string           `json:"address,omitempty"`
	Timeout catalog.Duration `json:"timeout,omitzero"`
}

// Ref returns the name of Service, and false if there is none.
func (r Remote) Ref() (catalog.Name, bool) {
	name, err := catalog.ParseName(r.Service)
	return name, r.Service != "" && err == nil
}

// Where returns the server's name for display.
func (r Remote) Where() string { return cmp.Or(r.Service, r.Address) }

// ExtAuthz sends each request to an external authorization server that implements Envoy's
// envoy.service.auth.v3.Authorization API. Non-HTTP traffic is denied.
type ExtAuthz struct {
	Remote
	Ports PortNames `json:"ports,omitempty"`
	// Paths and ExceptPaths are as in intentions.NewPathSet.
	Paths       []string `json:"paths,omitempty"`
	ExceptPaths []string `json:"except_paths,omitempty"`
	// Context is sent as context_extensions.
	Context map[string]string `json:"context,omitempty"`
}

// A Filter enables a custom filter that is compiled into the proxy. See package proxy/filter.
type Filter struct {
	Name   string            `json:"name"`
	Ports  PortNames         `json:"ports,omitempty"`
	Config map[string]string `json:"config,omitempty"`
}

// A RateLimitService sends requests to an external rate limit server that implements Envoy's
// envoy.service.ratelimit.v3.RateLimitService API. Requests are allowed if the server does not respond.
type RateLimitService struct {
	Remote
	Ports       PortNames    `json:"ports,omitempty"`
	Domain      string       `json:"domain"`
	Descriptors []Descriptor `json:"descriptors"`
}

// A Descriptor identifies one counter in a rate limit service.
type Descriptor struct {
	Entries []DescriptorEntry `json:"entries"`
}

// A DescriptorEntry is a descriptor key and the source of its value. Exactly one of Value, Header and From is
// set.
type DescriptorEntry struct {
	Key   string `json:"key"`
	Value string `json:"value,omitempty"`
	// Header names a header whose first value is used, or NoValue if it is missing.
	Header string      `json:"header,omitempty"`
	From   RequestPart `json:"from,omitempty" keyword:"lower"`
}

// NoValue stands in for a missing header, so that omitting the header doesn't bypass the limit.
const NoValue = "(none)"

// A RequestPart is a request attribute that can supply the value of a DescriptorEntry.
type RequestPart string

// The parts.
const (
	FromSource RequestPart = "source" // the SPIFFE ID of the caller
	FromMethod RequestPart = "method"
	FromPath   RequestPart = "path" // normalized, without the query
)

// Remotes returns the servers that the policy references, keyed by field name.
func (p ServicePolicy) Remotes() map[string]Remote {
	all := map[string]Remote{}
	if p.ExtAuthz != nil {
		all["ext_authz"] = p.ExtAuthz.Remote
	}
	if p.RateLimitService != nil {
		all["rate_limit_service"] = p.RateLimitService.Remote
	}
	return all
}

// WithAsked adds the services among Remotes to names, and returns the sorted, deduplicated result.
func (p ServicePolicy) WithAsked(names []catalog.Name) []catalog.Name {
	for _, r := range p.Remotes() {
		if name, ok := r.Ref(); ok {
			names = append(names, name)
		}
	}
	slices.SortFunc(names, catalog.Name.Compare)
	return slices.Compact(names)
}

func (c *checker) admission(a Admission) {
	if z := a.ExtAuthz; z != nil {
		c.remote("ext_authz", z.Remote)
		c.portNames("ext_authz.ports", z.Ports)
		c.pathPatterns("ext_authz.paths", z.Paths)
		c.pathPatterns("ext_authz.except_paths", z.ExceptPaths)
	}
	if a.TLSOrigination != nil { // the rules are those of an external service's tls block
		for _, f := range catalog.FieldErrors(catalog.Definition{Name: "any", External: "any", Port: 1, TLS: a.TLSOrigination}.Validate()) {
			c.Add("tls_origination"+strings.TrimPrefix(f.Field, "tls"), "%s", f.Problem)
		}
	}
	c.atMost("filters", len(a.Filters), maxList)
	for i, f := range a.Filters {
		c.Under(index("filters", i)+".name", catalog.CheckLabel(f.Name))
		c.portNames(index("filters", i)+".ports", f.Ports)
	}
}

func (c *checker) remote(at string, r Remote) {
	c.backend(at, Backend{Service: r.Service, Port: r.Port}, false)
	switch address, err := netip.ParseAddrPort(r.Address); {
	case count(r.Service != "", r.Address != "") != 1:
		c.Add(at, `specify either a service, such as service = "opa", or a local address, such as address = "127.0.0.1:9191"`)
	case r.Service != "":
	case err != nil || !address.Addr().IsLoopback() || address.Port() == 0:
		c.Add(at+".address", `invalid address %q: use a loopback address and port, such as "127.0.0.1:9191"; the connection is not encrypted, so a remote server must be a mesh service`, r.Address)
	case r.Port != "":
		c.Add(at+".port", "applies only with service: remove it, because address already includes a port")
	}
	if d := r.Timeout.Std(); d != 0 && (d < time.Millisecond || d > maxRemoteTimeout) {
		c.Add(at+".timeout", "%s is out of range: must be between 1ms and 30s", r.Timeout)
	}
}

func (c *checker) portNames(at string, ports PortNames) {
	c.atMost(at, len(ports), maxList)
	for i, port := range ports {
		c.Under(index(at, i), catalog.CheckLabel(port))
	}
}

func (c *checker) pathPatterns(at string, patterns []string) {
	c.atMost(at, len(patterns), maxRules)
	for i, text := range patterns {
		_, _, err := intentions.ParsePathPattern(text)
		c.Under(index(at, i), err)
	}
}

func (c *checker) rateLimitService(s *RateLimitService) {
	const at = "rate_limit_service"
	if s == nil {
		return
	}
	c.remote(at, s.Remote)
	c.portNames(at+".ports", s.Ports)
	if s.Domain == "" {
		c.Add(at+".domain", "missing: specify the domain from the rate limit server's configuration")
	}
	if c.atMost(at+".descriptors", len(s.Descriptors), maxList); len(s.Descriptors) == 0 {
		c.Add(at+".descriptors", `missing: add a descriptor such as { entries = [{ key = "caller", from = "source" }] }`)
	}
	for i, d := range s.Descriptors {
		entries := index(at+".descriptors", i) + ".entries"
		if c.atMost(entries, len(d.Entries), maxList); len(d.Entries) == 0 {
			c.Add(entries, `missing: add an entry such as { key = "caller", from = "source" }`)
		}
		for j, e := range d.Entries {
			c.descriptorEntry(index(entries, j), e)
		}
	}
}

func (c *checker) descriptorEntry(at string, e DescriptorEntry) {
	if e.Key == "" {
		c.Add(at+".key", "missing: specify a key from the rate limit server's configuration")
	}
	if count(e.Value != "", e.Header != "", e.From != "") != 1 {
		c.Add(at, "specify exactly one of value, header and from")
	}
	if e.Header != "" && (!httptoken.Valid(e.Header) || strings.HasPrefix(strings.ToLower(e.Header), "mesh-")) {
		c.Add(at+".header", `invalid or reserved header name %q: use an application header such as "x-api-key"`, e.Header)
	}
	oneOf(c, at+".from", e.From, FromSource, FromMethod, FromPath)
}

// admission checks a policy's admission checks and rate limit service against the services that they reference.
func (v *reviewer) admission(p ServicePolicy) {
	if z := p.ExtAuthz; z != nil {
		v.remote("ext_authz", z.Remote)
		for _, port := range v.namedPorts("ext_authz.ports", z.Ports) {
			if port.Protocol.Opaque() {
				v.warnings.Add("ext_authz", "port %s is declared as %s, and non-HTTP traffic is denied: list only the HTTP ports in ports", port.Name, port.Protocol)
			}
		}
	}
	if s := p.RateLimitService; s != nil {
		v.remote("rate_limit_service", s.Remote)
		v.namedPorts("rate_limit_service.ports", s.Ports)
	}
	for i, f := range p.Filters {
		v.namedPorts(index("filters", i)+".ports", f.Ports)
	}
}

// namedPorts checks and returns the reviewed service's ports that names selects.
func (v *reviewer) namedPorts(at string, names PortNames) (ports []catalog.ServicePort) {
	if len(names) == 0 {
		return v.lookup(v.own).Service.WithDefaults().Ports
	}
	for i, name := range names {
		ports = append(ports, v.port(index(at, i), v.own, name))
	}
	return ports
}

func (v *reviewer) remote(at string, r Remote) {
	service, ok := r.Ref()
	_, hasPort := v.lookup(service).Service.Port(r.Port)
	switch {
	case !ok:
	case v.callsReviewed(service, map[catalog.Name]bool{}):
		v.errors.Add(at+".service", "calling %s would trigger another call to %s, causing an infinite loop: use a different service", service.Short(), v.own.Short())
	case v.lookup(service).Service.Name == "":
		v.errors.Add(at+".service", "service %s does not exist: register it, or declare it in a manifest", service.Short())
	case service.Namespace != v.own.Namespace && !hasPort: // the author may not be allowed to read its ports
		v.errors.Add(at+".port", "%s has no port %q", service.Short(), cmp.Or(r.Port, catalog.DefaultPort))
	default:
		if port := v.port(at+".port", service, r.Port); port.Protocol.Opaque() || port.Protocol == catalog.ProtocolHTTP {
			v.errors.Add(at+".port", "port %s of %s is declared as %s: use a grpc port", port.Name, service.Short(), port.Protocol)
		}
	}
}

// callsReviewed reports whether a request to service causes a request to the reviewed service.
func (v *reviewer) callsReviewed(service catalog.Name, seen map[catalog.Name]bool) bool {
	if service == v.own || seen[service] {
		return service == v.own
	}
	seen[service] = true
	for _, r := range v.lookup(service).Policy.Remotes() {
		if next, ok := r.Ref(); ok && v.callsReviewed(next, seen) {
			return true
		}
	}
	return false
}
