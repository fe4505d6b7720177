package nomad

import (
	"cmp"
	"net"
	"slices"
	"strconv"
	"strings"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/catalog/gateway"
	"github.com/meshd/meshd/catalog/traffic"
	"github.com/meshd/meshd/internal/platform/consul"
)

// anyService is the service name that stands for all services of a namespace.
const anyService = "*"

// Spec translates the block into an ingress gateway with the given name, whose services are in its namespace. wildcard names the
// listeners that also serve every other HTTP service. The spec is valid unless Review reports an unsupported setting.
func (g *IngressGateway) Spec(name catalog.Name) (spec gateway.Gateway, wildcard []string) {
	// Envoy doesn't limit clients, which are often a few load balancers.
	spec = gateway.Gateway{Namespace: name.Namespace, Name: name.Name, PerClient: gateway.PerClient{Exempt: gateway.Networks{"0.0.0.0/0", "::/0"}}}
	for _, l := range g.Listeners {
		listener := gateway.Listener{Name: strconv.Itoa(l.Port), Protocol: gateway.TCP}
		if l.Port > 0 && l.Port <= 65535 {
			listener.Port = uint16(l.Port)
		}
		if l.isHTTP() {
			// Envoy passes on every client's X-Forwarded-For and X-Forwarded-Proto. Only a load balancer has a reason to send them.
			listener.Protocol, listener.KeepTraces = gateway.HTTP, true
			listener.TrustedProxies = gateway.Networks{"10.0.0.0/8", "100.64.0.0/10", "127.0.0.0/8", "172.16.0.0/12", "192.168.0.0/16", "::1", "fc00::/7"}
		}
		spec.Listeners = append(spec.Listeners, listener)
		for _, s := range l.Services {
			spec.Sites = append(spec.Sites, s.site(name.Namespace, listener))
			if s.Name == anyService {
				wildcard = append(wildcard, listener.Name)
			}
		}
	}
	return spec, wildcard
}

func (l IngressListener) isHTTP() bool { return catalog.Protocol(strings.ToLower(l.Protocol)).HTTP() }

func (s IngressService) site(namespace string, on gateway.Listener) gateway.Site {
	site := gateway.Site{Name: on.Name, Listeners: []string{on.Name}}
	if s.Name == anyService {
		// A gateway needs a site, and must listen even while the wildcard matches no service.
		site.Hosts, site.Rules = []string{"wildcard.invalid"}, []traffic.Rule{{Redirect: &traffic.Redirect{Scheme: "https"}}}
		return site
	}
	site.Name, site.Service = consul.Label(on.Name+"-"+s.Name), consul.Name(namespace, s.Name).String()
	for _, host := range s.Hosts {
		if name, _, err := net.SplitHostPort(host); err == nil {
			host = name // sites match any port
		}
		if host = strings.ToLower(host); !slices.Contains(site.Hosts, host) {
			site.Hosts = append(site.Hosts, host)
		}
	}
	if len(s.Hosts) == 0 && on.Protocol.IsHTTP() {
		site.Hosts = []string{strings.ToLower(s.Name) + gateway.AnyIngressDomain}
	}
	if rule := (traffic.Rule{RequestHeaders: s.RequestHeaders.change(), ResponseHeaders: s.ResponseHeaders.change()}); cmp.Or(rule.RequestHeaders, rule.ResponseHeaders) != nil {
		site.Rules = []traffic.Rule{rule}
	}
	return site
}

// change returns nil if the block changes nothing.
func (h *HeaderModifiers) change() *traffic.HeaderChange {
	if h == nil || len(h.Add)+len(h.Set)+len(h.Remove) == 0 {
		return nil
	}
	return &traffic.HeaderChange{Add: h.Add, Set: h.Set, Remove: h.Remove}
}

// BindAddresses returns the distinct addresses in envoy_gateway_bind_addresses, or only a wildcard address if it is among them.
func (p GatewayProxy) BindAddresses() (all []string) {
	for _, bind := range p.EnvoyGatewayBindAddresses {
		if net.ParseIP(bind.Address).IsUnspecified() {
			return []string{"0.0.0.0"}
		}
		all = append(all, bind.Address)
	}
	slices.Sort(all)
	return slices.Compact(all)
}

// UsesTLS reports whether the gateway would connect to the service with TLS.
func (s LinkedService) UsesTLS() bool { return s.CAFile != "" }
