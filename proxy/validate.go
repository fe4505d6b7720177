package proxy

import (
	"fmt"
	"net/netip"
	"slices"
	"strconv"
	"strings"

	"github.com/meshd/meshd/ca/spiffe"
	"github.com/meshd/meshd/catalog"
)

// Validate returns why a proxy must not run the plan, or nil. A plan is applied or refused as a whole: a part of it could allow what the rest
// denies. The error joins *catalog.FieldError values, whose paths are those of the plan's JSON.
func (c Config) Validate() error {
	v := validator{c: c}
	if v.empty() {
		return nil
	}
	if _, err := spiffe.ParseTrustDomain(c.TrustDomain); err != nil {
		v.Add("trust_domain", "%v", err)
	}
	if len(c.Bundle.Roots(c.TrustDomain)) == 0 {
		v.Add("bundle", "has no root certificates for the proxy's own trust domain %q", c.TrustDomain)
	}
	v.Under("limits", c.Limits.Validate())
	v.clusters()
	v.peers()
	v.listeners()
	v.gateways()
	v.inbounds()
	v.policies()
	v.egress()
	return v.Err()
}

// validator collects the problems of one plan.
type validator struct {
	catalog.Problems
	c            Config
	clusterNames map[string]bool
}

func (v *validator) empty() bool {
	return len(v.c.Listeners)+len(v.c.Inbounds)+len(v.c.Clusters)+len(v.c.Policies)+len(v.c.Gateways) == 0 && v.c.TrustDomain == ""
}

func (v *validator) listeners() {
	names, addresses := map[string]bool{}, map[string]string{}
	for i, l := range v.c.Listeners {
		at := index("listeners", i)
		v.unique(at+".name", l.Name, names)
		v.listenAddress(at+".address", l, addresses)
		switch l.Kind {
		case ListenRelay:
			v.service(at+".source", l.Source, v.c.TrustDomain)
		case ListenMesh, ListenSeed, ListenDelivery:
			if !l.Source.IsZero() || l.Cluster != "" {
				v.Add(at, "a %s listener must not have a source or a cluster", l.Kind)
			}
		case ListenGateway:
			v.gatewayListener(at, l)
		case ListenForward, ListenCaptured, ListenCapturedDatagram:
			v.destinations(at, l)
		case ListenUpstream, ListenGuarded, ListenDatagram:
			v.service(at+".source", l.Source, v.c.TrustDomain)
			if !v.clusterNames[l.Cluster] {
				v.Add(at+".cluster", "unknown cluster %q", l.Cluster)
			}
		default:
			v.Add(at+".kind", "unknown listener kind %q", l.Kind)
		}
	}
}

func (v *validator) listenAddress(at string, l Listener, addresses map[string]string) {
	if path, ok := l.UnixPath(); ok {
		v.Under(at, catalog.CheckSocketPath(path))
		if !l.Kind.Upstream() {
			v.Add(at, "%q: only upstream listeners can use a Unix socket", l.Address)
		}
		if _, err := catalog.ParseSocketMode(l.SocketMode); err != nil {
			v.Add(at, "socket_mode %q is not a valid file mode", l.SocketMode)
		}
		if other := addresses[l.Address]; other != "" {
			v.Add(at, "address %q is already used by listener %q", l.Address, other)
		}
		addresses[l.Address] = l.Name
		return
	}
	ip, port, err := splitAddress(l.Address)
	where := l.Address + "@" + l.Network
	if l.Kind.Datagrams() {
		where += "/udp"
	}
	switch {
	case err != nil:
		v.Add(at, "%v", err)
	case ip != "" && !isIP(ip):
		v.Add(at, "%q: the host must be an IP address or empty", l.Address)
	case port == 0: // the kernel chooses: for tests
	case addresses[where] != "":
		v.Add(at, "address %q is already used by listener %q", l.Address, addresses[where])
	default:
		addresses[where] = l.Name
	}
}

func (v *validator) inbounds() {
	names := map[string]bool{}
	for i, in := range v.c.Inbounds {
		at := index("inbounds", i)
		v.unique(at+".server_name", in.ServerName, names)
		v.service(at+".service", in.Service, v.c.TrustDomain)
		if want := ServerName(in.Port, in.Instance, in.Service.Name, in.Service.Namespace); in.ServerName != want {
			v.Add(at+".server_name", "got %q, expected %q for this service, instance and port", in.ServerName, want)
		}
		v.protocol(at+".protocol", in.Protocol)
		v.dialAddress(at+".local", in.Local)
		if _, err := netip.ParseAddrPort(in.Local); in.Network != "" && (err != nil || in.Outside != nil) {
			v.Add(at+".local", "%q must be the IP address and port of an application when it is in another network namespace", in.Local)
		}
		if o := in.Outside; o != nil && o.Authority == "" {
			v.Add(at+".outside.authority", "is required")
		} else if o != nil && o.TLS != nil && o.TLS.ServerName == "" {
			v.Add(at+".outside.tls.server_name", "is required")
		}
	}
}

func (v *validator) policies() {
	names := map[string]bool{}
	for i, p := range v.c.Policies {
		at := index("policies", i)
		v.unique(at+".service", p.Service.String(), names)
		if _, err := p.Compile(v.c.TrustDomain); err != nil {
			v.Under(at+".intentions", err)
		}
		v.Under(at+".admission", p.Admission.Validate())
	}
}

func (v *validator) unique(at, name string, seen map[string]bool) {
	if name == "" {
		v.Add(at, "must not be empty")
	}
	if seen[name] {
		v.Add(at, "%q is listed twice", name)
	}
	seen[name] = true
}

// service checks the identity of a service; an empty trust domain means any.
func (v *validator) service(at string, id spiffe.ID, trustDomain string) {
	switch err := id.Valid(); {
	case err != nil:
		v.Add(at, "%v", err)
	case id.Kind != spiffe.KindService:
		v.Add(at, "%s is a %s, expected a service", id, id.Kind)
	case trustDomain != "" && id.TrustDomain != trustDomain:
		v.Add(at, "%s is not in the proxy's trust domain %q", id, trustDomain)
	}
}

func (v *validator) protocol(at string, p catalog.Protocol) {
	if p != "" && !slices.Contains(catalog.Protocols(), p) {
		v.Add(at, "unknown protocol %q", p)
	}
}

func (v *validator) dialAddress(at, address string) {
	host, port, err := splitAddress(address)
	switch {
	case err != nil:
		v.Add(at, "%v", err)
	case host == "" || strings.ContainsAny(host, "/ "):
		v.Add(at, "%q has no host", address)
	case port == 0:
		v.Add(at, "%q has no port", address)
	}
}

func index(list string, i int) string { return list + "[" + strconv.Itoa(i) + "]" }

// splitAddress cuts host:port, with brackets around an IPv6 host.
func splitAddress(address string) (host string, port uint16, err error) {
	host, digits, ok := strings.CutLast(address, ":")
	if !ok {
		return "", 0, fmt.Errorf("invalid address %q: expected host:port", address)
	}
	n, err := strconv.ParseUint(digits, 10, 16)
	if err != nil {
		return "", 0, fmt.Errorf("%q: the port must be a number no greater than 65535", address)
	}
	if inner, ok := strings.CutPrefix(host, "["); ok {
		host, ok = strings.CutSuffix(inner, "]")
		if !ok || !strings.Contains(host, ":") || !isIP(host) {
			return "", 0, fmt.Errorf("%q: the brackets must contain an IPv6 address", address)
		}
	} else if strings.ContainsAny(host, ":[]") {
		return "", 0, fmt.Errorf("%q: an IPv6 address must be enclosed in brackets", address)
	}
	return host, uint16(n), nil
}

func isIP(s string) bool {
	_, err := netip.ParseAddr(s)
	return err == nil
}
