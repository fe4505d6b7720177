package traffic

import (
	"cmp"
	"fmt"
	"iter"
	"slices"
	"time"

	"github.com/meshd/meshd/catalog"
)

// Specs groups the traffic configuration of one service. Resources that do not exist have their zero value.
type Specs struct {
	Service catalog.Service
	Policy  ServicePolicy
	Route   Route
	Status  RouteStatus
	Overlay
	// PeerClaims are the claims to the policy's roles in its RolePeers.
	PeerClaims []PeerClaim
	// Denied is true if the service denies all calls from the source of the plan that is being built.
	Denied bool
	// Imports has what peer meshes share about the services in Route.Imports. It lacks those that aren't exported.
	Imports map[Ref]Specs
}

// resolve returns the specs of a service that the route or policy in s names.
func (s Specs) resolve(ref Ref, lookup func(catalog.Name) Specs) Specs {
	if ref.Peer != "" {
		return s.Imports[ref]
	}

	return lookup(ref.Service)
}

// RouteStatus is the state that the servers record when a route is written.
type RouteStatus struct {
	// FaultEnds maps a rule's index to the end time of its fault. A fault without an entry has ended.
	FaultEnds map[int]time.Time `json:"fault_ends,omitempty"`
}

// A Plan is the complete routing configuration for traffic from one caller to one service port. The zero Plan
// sends all traffic to all instances, with default settings.
type Plan struct {
	Source catalog.Name `json:"source,omitzero"`
	// Node is the caller's host. Node and Source together form the value for Key.Source.
	Node string `json:"node,omitempty"`
	// Settings are the port's settings, without defaults.
	Settings Settings `json:"settings,omitzero"`
	// Rules are all of the route's rules, including rules for other ports and callers.
	Rules []Rule `json:"rules,omitempty"`
	RouteStatus
	Overlay
	// Override is true if the route's OverrideFrom matches Source.
	Override bool `json:"override,omitzero"`
	// Unrouted is true if these calls bypass a route that has rate limits.
	Unrouted bool `json:"unrouted,omitzero"`
	// Others are the other services and ports that Rules and Settings name.
	Others []Other `json:"others,omitempty"`
	// Timeouts and Retry are the caller's own bounds.
	Timeouts catalog.Timeouts `json:"timeouts,omitzero"`
	Retry    catalog.Retry    `json:"retry,omitzero"`
}

// An Other is a service port that receives traffic instead of the port that was called.
type Other struct {
	// Peer is the peer mesh that runs Service. It is empty for this mesh.
	Peer    string       `json:"peer,omitempty"`
	Service catalog.Name `json:"service"`
	Port    string       `json:"port"`
	// Default is true if Port is the service's default port.
	Default  bool     `json:"default,omitzero"`
	Settings Settings `json:"settings,omitzero"`
	Overlay
}

// Ref returns the service.
func (o Other) Ref() Ref { return Ref{Peer: o.Peer, Service: o.Service} }

// Target returns the target for all instances on the port.
func (o Other) Target() Target { return Target{Peer: o.Peer, Service: o.Service, Port: o.Port} }

// NewPlan returns the plan for calls from source to a port of service.
func NewPlan(source, service catalog.Name, port string, lookup func(catalog.Name) Specs) Plan {
	own := lookup(service)
	if own.Policy.Name == "" && own.Route.Name == "" && own.of(source) == (Overlay{}) {
		return Plan{}
	}
	p := Plan{
		Source: source, Settings: own.Policy.For(port), Rules: own.Route.Rules, RouteStatus: own.Status,
		Override: own.Route.OverrideFrom.Has(source), Overlay: own.of(source),
	}
	// A denied caller sees no instances, which must not count as an outage: it would use a standby all the time.
	denied := func(rule FailoverRule) bool { return lookup(rule.From.ref(service).Service).Denied }
	p.Settings.FailoverRules = slices.DeleteFunc(slices.Clone(p.Settings.FailoverRules), denied)
	if len(p.Settings.FailoverRules) == 0 {
		p.Settings.FailoverRules = nil // as after a round trip through JSON
	}
	add := func(b Backend) {
		if _, _, known := p.find(service, port, b); known {
			return
		}
		ref := b.ref(service)
		specs := own.resolve(ref, lookup)
		o := Other{Peer: ref.Peer, Service: ref.Service, Port: specs.PortName(b.portFrom(service, port)), Overlay: specs.of(source)}
		o.Default, o.Settings = o.Port == specs.PortName(""), specs.Policy.For(o.Port)
		if o.Peer != "" {
			o.Settings = p.Settings.inPeer(o.Settings)
		}
		p.Others = append(p.Others, o)
	}
	for _, rule := range p.rulesFor(port) {
		for _, b := range rule.backends() {
			add(b)
		}
	}
	for _, b := range p.Settings.FailoverBackends() {
		add(b)
	}
	return p
}

// PortName returns port, or the name of the default port if that is empty.
func (s Specs) PortName(port string) string {
	p, _ := s.Service.Port("")
	return cmp.Or(port, p.Name, catalog.DefaultPort)
}

// rulesFor yields the rules that the source's requests to a port can match.
func (p *Plan) rulesFor(port string) iter.Seq2[int, *Rule] {
	return func(yield func(int, *Rule) bool) {
		for i := range p.Rules {
			r := &p.Rules[i]
			if r.isFor(port) && (len(r.Match.Sources) == 0 || r.Match.Sources.Has(p.Source)) && !yield(i, r) {
				return
			}
		}
	}
}

// find resolves a backend to its target and settings, within the plan for a service's port.
func (p *Plan) find(service catalog.Name, port string, b Backend) (Target, Settings, bool) {
	ref, wanted := b.ref(service), b.portFrom(service, port)
	if b.isOwn(service) && wanted == port {
		return Target{Service: service, Port: port, Subset: cmp.Or(b.Subset, p.Settings.DefaultSubset)}, p.Settings, true
	}
	i := slices.IndexFunc(p.Others, func(o Other) bool { return o.Ref() == ref && (o.Port == wanted || wanted == "" && o.Default) })
	if i < 0 {
		return Target{}, Settings{}, false
	}
	o := p.Others[i]
	return Target{Peer: o.Peer, Service: o.Service, Port: o.Port, Subset: cmp.Or(b.Subset, o.Settings.DefaultSubset)}, o.Settings, true
}

// backends yields each backend in the rule, with its field path.
func (r *Rule) backends() iter.Seq2[string, Backend] {
	return func(yield func(string, Backend) bool) {
		for i, d := range r.To {
			if !yield(index("to", i), d.Backend) {
				return
			}
		}
		if r.Mirror != nil {
			yield("mirror", r.Mirror.Backend)
		}
	}
}

func index(field string, i int) string { return fmt.Sprintf("%s[%d]", field, i) }

// A Callee contains the settings that the destination's proxy needs for one port.
type Callee struct {
	// Follow is true for DeadlineFollow.
	Follow bool `json:"follow,omitzero"`
	// OverrideFrom are the callers whose mesh-route header is propagated.
	OverrideFrom Sources `json:"override_from,omitempty"`
	// MaxConnectionAge is nil for the default.
	MaxConnectionAge *catalog.Duration `json:"max_connection_age,omitempty"`
	RateLimits       []ScopedLimit     `json:"rate_limits,omitempty"`
	// Rules are the route's rules, reduced to what CompileLimits needs. They are omitted unless a limit depends on them.
	Rules []Rule `json:"rules,omitempty"`
	// RateLimitService is nil unless one applies to this port.
	RateLimitService *RateLimitService `json:"rate_limit_service,omitempty"`
}

// Callee returns the destination-side settings for a port, and false if there are none.
func (s Specs) Callee(port string) (Callee, bool) {
	settings := s.Policy.For(port)
	c := Callee{Follow: settings.Deadline == DeadlineFollow, OverrideFrom: s.Route.OverrideFrom, MaxConnectionAge: settings.MaxConnectionAge}
	c.RateLimits = s.rateLimits(port)
	c.Rules = s.limitRules()
	if service := s.Policy.RateLimitService; service != nil && service.Ports.Has(port) {
		c.RateLimitService = new(*service)
	}
	return c, c.Follow || len(c.OverrideFrom)+len(c.RateLimits) > 0 || c.MaxConnectionAge != nil || c.RateLimitService != nil
}
