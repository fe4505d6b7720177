package traffic

import (
	"cmp"
	"reflect"
	"slices"
	"time"

	"github.com/meshd/meshd/catalog"
)

// Findings are the errors and warnings from reviewing a valid spec against the resources that it refers to.
type Findings struct{ Errors, Warnings []*catalog.FieldError }

type reviewer struct {
	errors, warnings checker
	own              catalog.Name
	lookup           func(catalog.Name) Specs
}

// Others returns the other local services that the route sends or mirrors to, sorted.
func (r Route) Others() []catalog.Name { return others(r.Ref(), r.allBackends()) }

// Others returns the other services that the policy fails over to, sorted.
func (p ServicePolicy) Others() []catalog.Name { return others(p.Ref(), p.allBackends()) }

// BackendPorts returns the ports of a service that the route's destinations and mirrors specify by name.
func (r Route) BackendPorts(service catalog.Name) []string {
	return backendPorts(r.Ref(), r.allBackends(), service)
}

// BackendPorts returns the ports of a service that the policy's failover destinations specify by name.
func (p ServicePolicy) BackendPorts(service catalog.Name) []string {
	return backendPorts(p.Ref(), p.allBackends(), service)
}

func (r Route) allBackends() (all []Backend) {
	for i := range r.Rules {
		for _, b := range r.Rules[i].backends() {
			all = append(all, b)
		}
	}
	return all
}

func (p ServicePolicy) allBackends() (all []Backend) {
	add := func(s Settings) {
		for _, b := range s.FailoverBackends() {
			all = append(all, b)
		}
	}
	add(p.Settings)
	for _, port := range p.Ports {
		add(port.Settings)
	}
	return all
}

func backendPorts(own catalog.Name, backends []Backend, service catalog.Name) (ports []string) {
	for _, b := range backends {
		if b.Port != "" && b.ref(own) == (Ref{Service: service}) {
			ports = append(ports, b.Port)
		}
	}
	return ports
}

func others(own catalog.Name, backends []Backend) (names []catalog.Name) {
	for _, b := range backends {
		if ref := b.ref(own); ref.Peer == "" && ref.Service != own {
			names = append(names, ref.Service)
		}
	}
	slices.SortFunc(names, catalog.Name.Compare)
	return slices.Compact(names)
}

// Review checks the policy against the services and policies that it references.
func (p ServicePolicy) Review(lookup func(catalog.Name) Specs) Findings {
	v := reviewer{own: p.Ref(), lookup: lookup}
	for _, s := range p.scopes() {
		ports := []string{s.port}
		if s.port == "" {
			ports = slices.DeleteFunc(v.ports(), func(port string) bool { return !slices.Equal(p.For(port).Failover, p.Failover) })
		} else {
			v.port(s.at+"name", v.own, s.port)
		}
		for i, b := range s.written.Failover {
			for _, port := range ports {
				v.backend(index(s.at+"failover", i), port, b)
			}
		}
		v.failoverRules(p, s)
		v.tries(s.at, s.written, s.all)
	}
	v.admission(p)
	return v.findings()
}

// Review checks the route against the services and policies that it references, and its rules against each other.
func (r Route) Review(lookup func(catalog.Name) Specs) Findings {
	v := reviewer{own: r.Ref(), lookup: lookup}
	for i := range r.Rules {
		at, rule := index("rules", i), &r.Rules[i]
		sum := 0
		for _, d := range rule.To {
			sum += d.weight()
		}
		if len(rule.To) > 1 && sum != 100 && sum > 50 && sum < 200 {
			v.warnings.Add(at+".to", "the weights add up to %d, so they are not percentages: the first destination receives %.1f%%", sum, 100*float64(rule.To[0].weight())/float64(sum))
		}
		for _, port := range v.portsOf(at, rule) {
			v.rule(at+".", port, rule)
		}
	}
	return v.findings()
}

func (v *reviewer) rule(at, port string, r *Rule) {
	for i, d := range r.destinations() {
		all := r.settings().over(v.backend(index(at+"to", i), port, d.Backend))
		v.errors.perTry(at, r.settings(), all)
		v.tries(at, r.settings(), all)
	}
	if r.Mirror != nil {
		v.backend(at+"mirror", port, r.Mirror.Backend)
	}
}

// ports returns the reviewed service's port names, or a single "" if they aren't known yet.
func (v *reviewer) ports() []string {
	if names := portNames(v.lookup(v.own).Service); len(names) > 0 {
		return names
	}
	return []string{""}
}

func portNames(s catalog.Service) (names []string) {
	for _, p := range s.WithDefaults().Ports {
		names = append(names, p.Name)
	}
	return names
}

// portsOf checks and returns the ports at which a rule can match.
func (v *reviewer) portsOf(at string, r *Rule) []string {
	ports := slices.Clone(r.Ports)
	if len(ports) == 0 {
		ports = v.ports()
	}
	var tcp []string
	for i, port := range ports {
		if v.port(index(at+".ports", i), v.own, port).Protocol.Opaque() {
			tcp = append(tcp, port)
		}
	}
	if r.usesHTTP() && len(tcp) > 0 && (len(r.Ports) > 0 || len(tcp) == len(ports)) {
		v.errors.Add(at, "port %s of %s is declared as %s, so its rules support only sources, destinations and weights: remove the HTTP settings",
			tcp[0], v.own.Short(), v.port(at, v.own, tcp[0]).Protocol)
	}
	return slices.DeleteFunc(ports, func(port string) bool { return r.matchesOnlyHTTP() && slices.Contains(tcp, port) })
}

// port checks that service, if it is known, has the named port.
func (v *reviewer) port(at string, service catalog.Name, name string) catalog.ServicePort {
	spec := v.lookup(service).Service
	port, ok := spec.Port(name)
	if !ok && spec.Name != "" && (name != "" || service != v.own) {
		v.errors.Add(at, "%s has no port %q%s", service.Short(), cmp.Or(name, catalog.DefaultPort), has(portNames(spec)))
	}
	return port
}

// backend checks that a backend can accept traffic sent to the called port, and returns its settings.
func (v *reviewer) backend(at, called string, b Backend) Settings {
	if b.Peer() != "" {
		return v.peerBackend(at, called, b)
	}

	service := b.ref(v.own).Service
	specs := v.lookup(service)
	if service != v.own && specs.Service.Name == "" {
		v.errors.Add(at+".service", "service %s does not exist: a destination must be registered, or declared in a manifest", service.Short())
		return Settings{}
	}
	port := called
	if service != v.own || b.Port != "" {
		from, _ := v.lookup(v.own).Service.Port(called)
		to := v.port(at+".port", service, b.Port)
		if port = specs.PortName(b.Port); from.Name != "" && to.Name != "" && !Compatible(from.Protocol, to.Protocol) {
			opaque := from.Protocol
			if !opaque.Opaque() {
				opaque = to.Protocol
			}
			v.errors.Add(at, "port %s of %s is %s, but port %s of %s is %s: %s is compatible only with %s; specify the ports explicitly",
				from.Name, v.own.Short(), from.Protocol, to.Name, service.Short(), to.Protocol, opaque, opaque)
		}
	}
	settings := specs.Policy.For(port)
	v.errors.subset(at+".subset", service, b.Subset, settings)
	return settings
}

// Compatible reports whether the calls to a port with one protocol can be sent to a port with the other.
func Compatible(called, to catalog.Protocol) bool {
	return called == to || !called.Opaque() && !to.Opaque()
}

// tries warns about retries that can't happen, but only in a block that sets one of the fields involved.
func (v *reviewer) tries(at string, written, all Settings) {
	if written.Retry.Attempts > 1 && len(all.Retry.On) == 0 {
		v.warnings.Add(at+"retry.attempts", "has no effect without retry.on: list the failures to retry, such as [\"5xx\"]")
	}
	if written.Timeouts == (Timeouts{}) && written.Retry.Attempts == 0 && len(written.Retry.On) == 0 {
		return
	}
	t, attempts := all.Timeouts.values(), compileRetry(all.WithDefaults().Retry).Attempts
	if sum := t.PerTry * catalog.Duration(attempts); t.Request > 0 && sum > t.Request {
		v.warnings.Add(at+"timeouts", "per_try %s × %d attempts = %s, which exceeds the request timeout of %s, so the last attempts may be cut short", t.PerTry, attempts, sum, t.Request)
	}
}

func (v *reviewer) findings() Findings {
	once := func(c checker) []*catalog.FieldError { // every port reports the same findings
		seen := map[catalog.FieldError]int{}
		return slices.DeleteFunc(catalog.FieldErrors(c.Err()), func(f *catalog.FieldError) bool { seen[*f]++; return seen[*f] > 1 })
	}
	return Findings{once(v.errors), once(v.warnings)}
}

func (r *Rule) matchesOnlyHTTP() bool { return r.Match.needsHTTP() || r.Redirect != nil }

// usesHTTP reports whether any part of the rule applies only to HTTP.
func (r *Rule) usesHTTP() bool {
	inRequest := func(k Key) bool { return k != Key{} && !k.Source }
	return r.matchesOnlyHTTP() || r.Rewrite != nil || r.RequestHeaders != nil || r.ResponseHeaders != nil || r.Mirror != nil || r.Fault != nil ||
		inRequest(r.Sticky) || inRequest(r.HashOn) || len(r.Retry.On) > 0 || r.Timeouts != Timeouts{} || r.RateLimit != nil
}

// shadows reports whether r is certain to match everything that a later rule matches.
func (r *Rule) shadows(later *Rule) bool {
	return (!r.matchesOnlyHTTP() || later.matchesOnlyHTTP()) && covers(r.Ports, later.Ports, slices.Contains) && r.Match.covers(&later.Match)
}

// covers reports whether wide includes all of narrow. An empty list means everything.
func covers(wide, narrow []string, has func([]string, string) bool) bool {
	return len(wide) == 0 || len(narrow) > 0 && !slices.ContainsFunc(narrow, func(one string) bool { return !has(wide, one) })
}

// StatusAfter returns the status of a route that replaces the one in s. An unchanged fault keeps its end time, so that changing
// the weights doesn't restart it.
func (s Specs) StatusAfter(r Route, now time.Time) RouteStatus {
	status := RouteStatus{FaultEnds: map[int]time.Time{}}
	for i, rule := range r.Rules {
		if rule.Fault == nil {
			continue
		}
		status.FaultEnds[i] = now.Add(rule.Fault.For.Std()).UTC()
		for j, old := range s.Route.Rules {
			if reflect.DeepEqual(old.Fault, rule.Fault) && old.shadows(&rule) && rule.shadows(&old) {
				status.FaultEnds[i] = s.Status.FaultEnds[j]
			}
		}
	}
	return status
}
