package plan

import (
	"cmp"
	"encoding/json"
	"slices"

	"github.com/meshd/meshd/agent/view"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/catalog/traffic"
	"github.com/meshd/meshd/intentions"
	"github.com/meshd/meshd/proxy"
)

// maxPorts is the number of ports that a valid instance can have.
const maxPorts = 64

// Declared returns the mesh-wide spec of a local service that has ports, or the zero value if it is unknown.
func Declared(name catalog.Name, seen View) (service catalog.Service) {
	data, ok := seen.Get(view.Traffic(name), itemDeclared)
	if !ok || json.Unmarshal(data, &service) != nil {
		return catalog.Service{}
	}
	return service
}

// itemDeclared is the key of the service's spec in its traffic topic.
const itemDeclared = "declared"

// Alias returns a second name for an instance's default port, or "" if it needs none. While the default port is being renamed, each
// instance also serves it under the service's name for it, so that callers reach old and new instances alike.
func Alias(d catalog.Definition, seen View) string { return aliasIn(Declared(d.Ref(), seen), d) }

// alias is like Alias, but parses each service's spec only once.
func (b *builder) alias(d catalog.Definition) string {
	service, _ := memo(b, "declared", d.Ref(), readDeclared)
	return aliasIn(service, d)
}

func readDeclared(b *builder, name catalog.Name) catalog.Service { return Declared(name, b.view) }

func aliasIn(service catalog.Service, d catalog.Definition) string {
	defined := d.Service()
	own, hasPorts := defined.Port("")
	usual, expected := service.Port("")
	_, served := defined.Port(usual.Name)
	_, separate := service.Port(own.Name) // such as an admin port, which must not receive the default port's traffic
	if !hasPorts || !expected || served || separate || !own.Protocol.SameTransport(usual.Protocol) || len(defined.Ports) >= maxPorts {
		return ""
	}
	return usual.Name
}

// withAlias returns a definition whose ports include its alias. d must have its defaults applied.
func (b *builder) withAlias(d catalog.Definition) catalog.Definition {
	if alias := b.alias(d); alias != "" {
		port := d.Ports[slices.IndexFunc(d.Ports, func(p catalog.DefinitionPort) bool { return p.Default })]
		port.Name, port.Default = alias, false
		d.Ports = append(slices.Clone(d.Ports), port)
	}
	return d
}

// shareAliasPolicies extends the policies that name a service's default port to the instances' own names for it. Both names reach the
// same socket, so a caller must not be able to avoid a check by its choice of name.
func (b *builder) shareAliasPolicies(definitions []catalog.Definition) {
	for _, d := range definitions {
		alias := b.alias(d)
		if alias == "" {
			continue
		}
		own, _ := d.Service().Port("")
		p := b.policies[d.Ref()]
		// The policy covers all local instances. On another one, the name may belong to a separate port, which must stay closed.
		if !slices.ContainsFunc(definitions, func(o catalog.Definition) bool { return o.Ref() == d.Ref() && isSeparate(o, own.Name, b.view) }) {
			b.aliases[d.Ref()] = append(b.aliases[d.Ref()], portAlias{alias, own.Name})
		}
		shareChecks(&p, alias, own.Name)
		b.policies[d.Ref()] = p
	}
}

// portAlias is a service's name for its default port, and an instance's own name for it.
type portAlias struct{ alias, own string }

// withAliases returns intentions that apply to an instance's own name for a port wherever they apply to its alias.
func withAliases(all []intentions.Intention, aliases []portAlias) []intentions.Intention {
	if len(aliases) == 0 {
		return all
	}

	all = slices.Clone(all)
	for _, names := range aliases {
		for i := range all {
			all[i].Ports = alsoFor(all[i].Ports, names.alias, names.own)
		}
	}

	return all
}

// isSeparate reports whether an instance has the named port as something other than the service's default port.
func isSeparate(d catalog.Definition, name string, seen View) bool {
	port, ok := d.Service().Port(name)
	return ok && (!port.Default || Alias(d, seen) == "")
}

// shareChecks applies the authorizer, filters and traffic settings of either name of a port to both.
func shareChecks(p *proxy.Policy, alias, own string) {
	if z := p.Admission.ExtAuthz; z != nil {
		z.Ports = alsoFor(alsoFor(z.Ports, alias, own), own, alias)
	}
	for i, f := range p.Admission.Filters {
		p.Admission.Filters[i].Ports = alsoFor(alsoFor(f.Ports, alias, own), own, alias)
	}
	forAlias, hasAlias := p.Traffic[alias]
	forOwn, hasOwn := p.Traffic[own]
	for _, rules := range [][]traffic.Rule{forAlias.Rules, forOwn.Rules} {
		for i := range rules {
			rules[i].Ports = alsoFor(alsoFor(rules[i].Ports, alias, own), own, alias)
		}
	}
	if hasAlias || hasOwn {
		p.Traffic[alias], p.Traffic[own] = mergeCallee(forAlias, forOwn), mergeCallee(forOwn, forAlias)
	}
}

// mergeCallee completes the settings for one name of a port with those for its other name. A proxy applies one rate limit for each
// name, so a name that has its own limit keeps it.
func mergeCallee(c, other traffic.Callee) traffic.Callee {
	forPort := func(l traffic.ScopedLimit) bool { return l.Port != "" }
	if !slices.ContainsFunc(c.RateLimits, forPort) && slices.ContainsFunc(other.RateLimits, forPort) {
		c.RateLimits = other.RateLimits
	}
	if s := cmp.Or(c.RateLimitService, other.RateLimitService); s != nil {
		c.RateLimitService = new(*s)
	}
	if c.Rules == nil {
		c.Rules = other.Rules
	}
	c.Follow, c.MaxConnectionAge = c.Follow || other.Follow, cmp.Or(c.MaxConnectionAge, other.MaxConnectionAge)
	return c
}

// alsoFor adds other to a list of ports that contains name.
func alsoFor[Names ~[]string](ports Names, name, other string) Names {
	if slices.Contains(ports, name) && !slices.Contains(ports, other) {
		return slices.Concat(ports, Names{other})
	}
	return ports
}

// endpointProtocol returns the value of proxy.Endpoint.Protocol for an instance that declares own, on a port that callers use as
// called.
func endpointProtocol(called catalog.ServicePort, own catalog.Protocol) catalog.Protocol {
	multiplexed := func(p catalog.Protocol) bool { return p.HTTP() && p != catalog.ProtocolHTTP }
	switch {
	case own == "", own == called.Protocol, called.Protocol.Opaque(), multiplexed(own) && multiplexed(called.Protocol):
		return ""
	case own.HTTP():
		return own
	case multiplexed(called.Protocol) && (called.Was == "" || called.Was.HTTP()):
		return catalog.ProtocolAuto // nothing says that this application speaks HTTP/2, so it keeps getting the client's version
	default:
		return ""
	}
}
