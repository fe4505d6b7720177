package envoy

import (
	"net/netip"
	"slices"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/proxy"
)

// A Gap is a feature that a plan uses and Envoy doesn't support.
type Gap struct {
	// Where is the name of the listener, port, cluster or policy.
	Where string
	What  string
}

// Reduce returns the part of a plan that Envoy can be given, and the gaps. It never allows more than
// the plan does: a port or listener is omitted, and a cluster denied, if it uses a feature that Envoy
// lacks or a field that this package doesn't know. The input is not modified.
func Reduce(c proxy.Config) (proxy.Config, []Gap) {
	r := reducer{policies: map[catalog.Name]proxy.Policy{}}
	out := c
	out.Listeners, out.Inbounds, out.Clusters, out.Policies = nil, nil, nil, nil
	out.Gateways, out.Exports, out.Egress, out.Peers = nil, nil, nil, nil
	if !r.knows("plan", out) {
		return out, r.gaps
	}
	for _, name := range named(field{"access_log", c.AccessLog != ""}, field{"tracing", c.Tracing != nil}, field{"metrics.route_label", c.RouteMetrics}) {
		r.add("plan", "Envoy ignores "+name)
	}
	for _, p := range c.Policies {
		out.Policies = append(out.Policies, r.policy(p))
	}
	out.Inbounds = slices.DeleteFunc(slices.Clone(c.Inbounds), func(in proxy.Inbound) bool { return !r.inbound(in) })
	if len(out.Inbounds) > 0 && len(c.RevokedKeysExcept(func(caller proxy.RevokedCaller) bool { return len(caller.Serials) > 0 })) > 0 {
		r.add("plan", "while a key is revoked, Envoy accepts connections only if the agent is running, and TCP clients that wait for the server to speak first (MySQL, SMTP) get no response")
	}
	out.Listeners = slices.DeleteFunc(slices.Clone(c.Listeners), func(l proxy.Listener) bool { return !r.listener(l) })
	for _, cl := range c.Clusters {
		out.Clusters = append(out.Clusters, r.cluster(cl))
	}
	return out, r.gaps
}

type reducer struct {
	gaps     []Gap
	policies map[catalog.Name]proxy.Policy
}

// add notes gaps, and reports whether there are none.
func (r *reducer) add(where string, gaps ...string) bool {
	for _, what := range gaps {
		r.gaps = append(r.gaps, Gap{where, what})
	}
	return len(gaps) == 0
}

// knows reports whether a part of the plan has only fields that are accounted for.
func (r *reducer) knows(where string, part any) bool {
	name := unknownField(part)
	return name == "" || r.add(where, name+" cannot be translated for Envoy, so all of this traffic is denied")
}

func (r *reducer) policy(p proxy.Policy) proxy.Policy {
	where := "policy " + p.Service.String()
	r.policies[p.Service] = p
	p.Traffic = nil // it closes single ports, see inbound
	if !r.knows(where, p) {
		return proxy.Policy{Service: p.Service}
	}
	for _, i := range p.Intentions {
		r.add("intention "+i.Source+" → "+i.Destination, IntentionGaps(i)...)
	}
	return r.policies[p.Service]
}

func (r *reducer) inbound(in proxy.Inbound) bool {
	service := catalog.Name{Namespace: in.Service.Namespace, Name: in.Service.Name}
	where, callee := "port "+in.Port+" of "+service.Short(), r.policies[service].Traffic[in.Port]
	_, err := netip.ParseAddrPort(in.Local)
	beyond := named(
		field{"UDP", in.Protocol == catalog.ProtocolUDP}, field{"egress", in.Egress}, field{"an external destination", in.Outside != nil},
		field{"a container network", in.Network != ""}, field{"proxy_protocol_source", in.ProxyProtocolSource},
		field{"preserve_caller_address", in.PreserveCallerAddress}, field{"an application addressed by hostname", err != nil},
	)
	if len(beyond) > 0 {
		return r.add(where, "disabled on Envoy: "+beyond[0]+" requires mesh-proxy")
	}
	return r.knows(where, in) && r.knows(where, callee) && r.add(where, CalleeGaps(callee, r.policies[service].Admission.For(in.Port))...)
}

func (r *reducer) listener(l proxy.Listener) bool {
	switch {
	case l.Kind == proxy.ListenSeed || l.Kind == proxy.ListenDelivery:
		return false // the gap was already reported for its port
	case l.Kind == proxy.ListenGuarded:
		return r.add(l.Name, "disabled on Envoy, which can't distinguish a workload's processes from other processes")
	case l.Kind != proxy.ListenMesh && l.Kind != proxy.ListenUpstream:
		return r.add(l.Name, "disabled on Envoy: "+string(l.Kind)+" listeners require mesh-proxy")
	case l.Network != "":
		return r.add(l.Name, "disabled on Envoy: a container network requires mesh-proxy")
	default:
		return r.knows(l.Name, l)
	}
}

func (r *reducer) cluster(c proxy.Cluster) proxy.Cluster {
	if !r.knows(c.Name, c) {
		return proxy.Cluster{Name: c.Name, Service: c.Service, Port: c.Port, Protocol: c.Protocol, Denied: r.gaps[len(r.gaps)-1].What}
	}
	r.add(c.Name, slices.Concat(RouteGaps(c.Traffic.Rules, c.Traffic.Override), SettingsGaps(c.Traffic.Settings))...)
	if c.Traffic.Drill != nil {
		r.add(c.Name, "Envoy ignores the fault drill")
	}
	direct := slices.DeleteFunc(slices.Clone(c.Endpoints), func(e proxy.Endpoint) bool {
		_, err := netip.ParseAddrPort(e.Address)
		return e.Relayed || err != nil
	})
	if len(direct) < len(c.Endpoints) {
		r.add(c.Name, "Envoy skips instances that are behind a mesh gateway or addressed by hostname")
	}
	c.Endpoints = direct
	return c
}
