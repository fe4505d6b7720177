package dangling

import (
	"cmp"
	"fmt"
	"slices"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/catalog/gateway"
	"github.com/meshd/meshd/catalog/peers"
	"github.com/meshd/meshd/catalog/traffic"
	"github.com/meshd/meshd/intentions"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/state"
)

// Check returns the dangling references in a valid spec.
//
// It leaves out labels, JWT providers, access policies, authorizers and rate limit services. A write is rejected without those, and
// deleting them later raises an alert.
func (c *Checker) Check(spec any) []Finding {
	r := review{Checker: c}

	switch spec := spec.(type) {
	case catalog.Node:
		r.grants(spec.Services)
	case catalog.Instance:
		r.instanceRole(spec)
	case catalog.Egress:
		r.resources("gateways", client.KindNode, spec.Gateways)
	case peers.Peer:
		r.service("gateway", parsePattern(spec.Gateway))
	case peers.Export:
		r.service("name", spec.Ref())
		r.resources("to", client.KindPeer, spec.To)
		r.resources("list_to", client.KindPeer, spec.ListTo)
	case intentions.Label:
		r.services("services", spec.Services)
	case intentions.Intention:
		r.intention(spec)
	case traffic.ServicePolicy:
		r.servicePolicy(spec)
	case traffic.Route:
		r.route(spec)
	case traffic.Rollout:
		r.rollout(spec)
	case gateway.Gateway:
		r.gateway(spec)
	case catalog.Adoption:
		r.adoption(spec)
	case catalog.Policy:
		r.onlyTypos(func(r *review) { r.accessPolicy(spec) })
	case catalog.JoinRule:
		r.joinRule(spec)
	}

	return r.found
}

// CheckUpstream checks the service that an upstream names. The agent checks the rest, because service files never leave their host.
func (c *Checker) CheckUpstream(service catalog.Name) []Finding {
	r := review{Checker: c}
	r.service("upstreams", service)

	return r.found
}

// Suggest adds the nearest names to the errors for which a spec is rejected.
func (c *Checker) Suggest(spec any, rejected []*catalog.FieldError) {
	if len(rejected) == 0 {
		return
	}

	r := review{Checker: c, found: c.Check(spec)}
	if policy, ok := spec.(traffic.ServicePolicy); ok {
		for field, remote := range policy.Remotes() {
			r.backend(field, policy.Ref(), traffic.Backend{Service: remote.Service, Port: remote.Port})
		}
	}

	hints := map[string]string{}
	for _, f := range r.found {
		hints[f.Field] = f.hint()
	}

	for _, err := range rejected {
		err.Problem += hints[err.Field]
	}
}

// grants checks the services that a node may run. They can't register before that, so only probable typos count.
func (r *review) grants(patterns []string) {
	for i, pattern := range patterns {
		service := target{client.KindService, parsePattern(pattern)}
		namespace := named(client.KindNamespace, service.name.Namespace)

		if r.missing(namespace) {
			r.addPending("", namespace.String(), r.suggest(namespace), "the node is allowed to run %s, but namespace %s does not exist", pattern, namespace)
		} else if r.missing(service) && !slices.Contains(patterns, r.suggest(service)) { // listing both shows that they differ on purpose
			r.onlyTypos(func(r *review) { r.service(element("services", i), service.name) })
		}
	}
}

func (r *review) joinRule(rule catalog.JoinRule) {
	r.grants(rule.Patterns())

	if rule.Login != nil {
		r.onlyTypos(func(r *review) { r.resources("login.namespaces", client.KindNamespace, rule.Login.Namespaces) })
	}
}

func (r *review) accessPolicy(policy catalog.Policy) {
	for i, rule := range policy.Rules {
		field := element("rules", i)
		if r.resource(field+".namespace", named(client.KindNamespace, rule.Namespace)) {
			continue
		}

		if rule.Namespace != "" { // every namespaced kind is named after a service
			r.service(field+".name", catalog.Name{Namespace: rule.Namespace, Name: rule.Name})
			continue
		}

		for _, kind := range []client.Kind{client.KindNamespace, client.KindNode, client.KindPeer} {
			if slices.Equal(rule.Kinds, []string{string(kind)}) {
				r.resource(field+".name", named(kind, rule.Name))
			}
		}
	}
}

// instanceRole checks the role that an instance reports. Not every role needs to be declared, so only probable typos count.
func (r *review) instanceRole(instance catalog.Instance) {
	service, role := instance.Key().Service, instance.Meta[catalog.MetaRole]
	if role == "" || !r.knows(service) {
		return
	}

	policy, _ := state.ServicePolicies.Get(r.records, service)

	var declared []string
	for _, other := range policy.Value.Roles {
		if other.Name == role {
			return
		}
		declared = append(declared, other.Name)
	}

	if nearest := r.nearest(role, declared); nearest != "" {
		r.add("role", nearest, "service %s has no role %q", service.Short(), role)
	}
}

func (r *review) intention(intention intentions.Intention) {
	key, err := intention.Key()
	if err != nil {
		return
	}

	switch key = key.In(r.trustDomain); {
	case key.Peer() != "":
		r.resource("source", named(client.KindPeer, key.Peer()))
	case key.SourceTrustDomain == "" && key.Label() == "":
		r.serviceAs("", "source", catalog.Name{Namespace: key.SourceNamespace, Name: key.Source})
	}

	destination := catalog.Name{Namespace: key.DestinationNamespace, Name: key.Destination}
	r.serviceAs("", "destination", destination)

	if intention.RouteOnly() {
		r.routeOnlyPort(destination)
	} else {
		r.ports("ports", destination, intention.Ports)
	}

	if intention.Observe != nil {
		r.ports("observe.ports", destination, intention.Observe.Ports)
	}

	for n, temporary := range intention.Temporary {
		r.ports(fmt.Sprintf("temporary[%d].ports", n), destination, temporary.Ports)
	}
}

func (r *review) servicePolicy(policy traffic.ServicePolicy) {
	own := policy.Ref()
	r.service("name", own)
	r.failover("", own, policy.Settings)

	for i, port := range policy.Ports {
		prefix := element("ports", i) + "."
		r.port(prefix+"name", own, port.Name)
		r.failover(prefix, own, port.Settings)
	}

	r.resources("role_peers", client.KindPeer, policy.RolePeers)

	if policy.ExtAuthz != nil {
		r.ports("ext_authz.ports", own, policy.ExtAuthz.Ports)
	}
	if policy.RateLimitService != nil {
		r.ports("rate_limit_service.ports", own, policy.RateLimitService.Ports)
	}
	for i, filter := range policy.Filters {
		r.ports(element("filters", i)+".ports", own, filter.Ports)
	}
}

func (r *review) failover(prefix string, own catalog.Name, settings traffic.Settings) {
	for field, backend := range settings.FailoverBackends() {
		r.backend(prefix+field, own, backend)
	}

	for i, rule := range settings.FailoverRules {
		r.backend(element(prefix+"failover_rules", i)+".from", own, rule.From)
	}

	if settings.PeerFailover != nil {
		r.resources(prefix+"peer_failover.peers", client.KindPeer, settings.PeerFailover.Peers)
	}
}

func (r *review) route(route traffic.Route) {
	r.service("name", route.Ref())
	r.services("override_from", route.OverrideFrom)

	for i := range route.Rules {
		r.rule(element("rules", i), route.Ref(), &route.Rules[i])
	}
}

func (r *review) rule(field string, own catalog.Name, rule *traffic.Rule) {
	r.ports(field+".ports", own, rule.Ports)
	r.services(field+".match.sources", rule.Match.Sources)

	for i, destination := range rule.To {
		r.backend(element(field+".to", i), own, destination.Backend)
	}
	if rule.Mirror != nil {
		r.backend(field+".mirror", own, rule.Mirror.Backend)
	}
}

// backend checks a destination. service is the one that applies if the backend names none.
func (r *review) backend(field string, service catalog.Name, backend traffic.Backend) {
	peer, name := catalog.CutPeer(backend.Service)
	if peer != "" {
		r.onlyTypos(func(r *review) { r.imported(field+".service", peer, parsePattern(name), backend.Port) })
		return
	}

	if backend.Service != "" {
		service = parsePattern(backend.Service)
		r.service(field+".service", service)
	}

	r.port(field+".port", service, backend.Port)
	r.subset(field+".subset", service, backend.Subset)
}

func (r *review) rollout(rollout traffic.Rollout) {
	r.service("name", rollout.Ref())

	route, _ := state.Routes.Get(r.records, rollout.Ref()) // it needs the same permission as the rollout

	var rules []string
	for i := range route.Value.Rules {
		rules = append(rules, route.Value.Rules[i].Name)
	}

	for i, name := range rollout.Except {
		if !slices.Contains(rules, name) {
			r.add(element("except", i), r.nearest(name, rules), "the route has no rule named %q", name)
		}
	}
}

// gateway uses the same field paths as gateway.Gateway.Review, so that callers can merge the results.
func (r *review) gateway(g gateway.Gateway) {
	r.onlyTypos(func(r *review) { r.service("name", g.Ref()) })

	for i := range g.Sites {
		field, site := element("sites", i), &g.Sites[i]

		before := len(r.found)
		r.backend(field, g.Ref(), traffic.Backend{Service: site.Service, Port: site.Port})
		for n := before; n < len(r.found); n++ {
			r.found[n].Field = field + ".service"
		}

		rules := site.AllRules()
		for n := range site.Rules {
			r.rule(element(field+".rules", n), g.Ref(), &rules[n])
		}
	}
}

func (r *review) adoption(adoption catalog.Adoption) {
	own := adoption.Ref()
	r.service("name", own)
	r.ports("open_ports", own, adoption.OpenPorts)

	for i, address := range adoption.Addresses {
		field := element("addresses", i)
		r.resource(field+".node", named(client.KindNode, address.Node))
		r.instance(field+".instance", catalog.InstanceKey{Service: own, Node: address.Node, ID: cmp.Or(address.Instance, own.Name)})
		r.port(field+".port", own, address.Port)
	}

	for i, name := range adoption.GatewayNames() {
		r.resource(element("gateways", i), target{client.KindGateway, name})
	}
}
