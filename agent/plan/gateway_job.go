package plan

import (
	"cmp"
	"net/netip"
	"slices"

	"github.com/meshd/meshd/agent/source"
	"github.com/meshd/meshd/agent/view"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/catalog/gateway"
	"github.com/meshd/meshd/proxy"
)

// GatewayJobTopics returns the topics that an instance needs as a platform's ingress or terminating gateway.
func GatewayJobTopics(s source.Service, seen *view.Snapshot) (topics []view.Topic) {
	for _, link := range s.TLSLinks {
		topics = append(topics, view.Intentions(link))
	}
	if s.Ingress == nil {
		return topics
	}
	own, services := s.Definition.Ref(), s.Ingress.Spec.Services()
	if len(s.Ingress.Wildcard) > 0 {
		topics, services = append(topics, view.Addresses()), append(services, seen.Directory().Services(own.Namespace)...)
	}
	for _, to := range services {
		topics = append(topics, view.Upstream(own, to))
	}
	return topics
}

// HasGatewayJobTopics reports whether the servers have sent all of GatewayJobTopics.
func HasGatewayJobTopics(s source.Service, seen *view.Snapshot) bool {
	return !slices.ContainsFunc(GatewayJobTopics(s, seen), func(t view.Topic) bool { return !seen.Has(t) })
}

// IngressListeners returns the names of a gateway's listeners. in may be nil.
func IngressListeners(in *source.Ingress) (names []string) {
	if in != nil {
		for _, l := range in.Spec.Listeners {
			names = append(names, proxy.GatewayListener(in.Spec.Ref(), l.Port))
		}
	}
	return names
}

// ingresses adds the gateways in the instances' places, with their clusters, and returns those places.
func (b *builder) ingresses(definitions []catalog.Definition) (places []Place) {
	for _, d := range definitions {
		in := b.place(d).Ingress
		if in == nil {
			continue
		}
		name := in.Spec.Ref().String()
		if _, taken := b.gateways[name]; taken {
			b.problem("gateway "+name, "instance %s is not running this gateway: another gateway has the same name", d.ID)
			continue
		}
		g := proxy.Gateway{Spec: b.withWildcard(d.Ref(), in), Source: b.identity(d.Ref())}
		for _, u := range g.Spec.Upstreams() {
			g.Clusters = append(g.Clusters, b.withGatewayLimit(b.cluster(d.Ref(), u.Ref(), u)))
		}
		b.needHTTP(g)
		b.gateways[name], places = g, append(places, b.place(d))
	}
	return places
}

// needHTTP reports the TCP services behind a gateway's HTTP listeners. Consul would have rejected the job.
func (b *builder) needHTTP(g proxy.Gateway) {
	for i, u := range g.Spec.Upstreams() {
		if b.clusters[g.Clusters[i]].Protocol.Opaque() && slices.ContainsFunc(g.Spec.Sites, func(s gateway.Site) bool { return s.Service == u.Service && len(s.Hosts) > 0 }) {
			b.problem("gateway "+g.Spec.Ref().String(), "requests for %s fail, because it is not an HTTP service: set the protocol in its service resource, or use a tcp listener", u.Ref().Short())
		}
	}
}

// withWildcard returns the gateway's spec with a site for each HTTP service that an intention lets it call.
func (b *builder) withWildcard(own catalog.Name, in *source.Ingress) gateway.Gateway {
	if len(in.Wildcard) == 0 {
		return in.Spec
	}
	spec := in.Spec
	spec.Sites = slices.Clone(spec.Sites)
	for _, to := range b.view.Directory().Services(own.Namespace) {
		r, host := records{view: b.view, topic: view.Upstream(own, to)}, to.Name+gateway.AnyIngressDomain
		_, denied := r.get("denied")
		if port, _ := b.specs(r).Service.Port(""); denied || !port.Protocol.HTTP() {
			continue
		}
		listeners := slices.DeleteFunc(slices.Clone(in.Wildcard), func(listener string) bool { // a listed service has its own settings
			return slices.ContainsFunc(in.Spec.Sites, func(s gateway.Site) bool { return s.Service == to.String() && slices.Contains(s.Listeners, listener) })
		})
		if len(listeners) > 0 {
			spec.Sites = append(spec.Sites, gateway.Site{Name: source.WildcardSite(to), Hosts: []string{host}, Listeners: listeners, Service: to.String()})
		}
	}
	if err := spec.Validate(); err != nil {
		b.problem("gateway "+spec.Ref().String(), "its wildcard service is not served: list the services in the job, or allow it to call fewer: %v", err)
		return in.Spec
	}
	return spec
}

// ingressListeners adds the listeners of the result of ingresses. It runs last, so that a job never takes a port from the host.
func (b *builder) ingressListeners(places []Place) {
	slices.SortStableFunc(places, func(p, q Place) int { return cmp.Compare(p.Ingress.Created, q.Ingress.Created) })
	for _, p := range places {
		b.listenFor(b.gateways[p.Ingress.Spec.Ref().String()], p.Ingress.Address, p.Network)
	}
}

// OriginatesTLS reports whether a service's policy has tls_origination. It needs the service's intentions topic.
func OriginatesTLS(service catalog.Name, seen *view.Snapshot) bool {
	a, err := admission(seen, service)
	return err == nil && a.TLSOrigination != nil
}

// originateTLS applies the service's tls_origination to an inbound. It returns false if calls would leave the host in plaintext anyway.
func (b *builder) originateTLS(d catalog.Definition, port uint16, in *proxy.Inbound) bool {
	a, _ := admission(b.view, d.Ref()) // until it can be read, the service's policy denies everything
	switch ip, _ := netip.ParseAddr(d.Address); {
	case a.TLSOrigination == nil, d.TLS != nil, in.Egress, b.place(d).Relay != nil, in.Network != "" && ip.IsLoopback():
	case in.Network != "" || in.Protocol == catalog.ProtocolUDP:
		b.problem(in.ServerName, "not serving this port, because tls_origination in the service's policy works only for TCP in the host's network")
		return false
	default:
		d.External, d.TLS = d.Host(), a.TLSOrigination
		in.Outside = outside(d, port)
	}
	return true
}
