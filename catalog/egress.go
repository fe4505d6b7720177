package catalog

import (
	"fmt"
	"net"
	"net/netip"
	"slices"
	"strconv"
	"strings"
)

// An Egress is an egress rule. It maps hosts outside the mesh to a service name, so that intentions can allow
// calls to them. The rule itself does not allow any calls.
type Egress struct {
	// Name is a hostname, "*." followed by a domain to match its subdomains, "*" to match every host, or an IP
	// address. The most specific rule wins.
	Name string `json:"name"`
	// Service is "service" or "namespace/service". Several rules can use the same service.
	Service string `json:"service"`
	// Ports are the ports that callers can connect to. They default to 80 and 443.
	Ports []uint16 `json:"ports,omitempty"`
	// Protocol is ProtocolAuto for HTTP and TLS traffic, which must name the requested host, or ProtocolTCP for
	// any traffic.
	Protocol Protocol `json:"protocol,omitempty" keyword:"lower"`
	// TLS, if set, encrypts the application's plaintext traffic.
	TLS *EgressTLS `json:"tls,omitempty"`
	// Addresses are the non-public IP addresses and CIDR ranges that the hosts are allowed to resolve to.
	Addresses []string `json:"addresses,omitempty"`
	// Gateways are the nodes that act as egress gateways for all calls to Service. If none of the service's
	// rules lists any, calls leave directly from the caller's host.
	Gateways []string `json:"gateways,omitempty"`
	// Proxy, if set, is the URL of the parent proxy through which calls leave, such as "http://proxy.example.com:3128".
	Proxy string `json:"proxy,omitempty"`
	// ProxyCredentialsFile is a file with lines of the form "HOST:PORT USER:PASSWORD", on the hosts where calls leave.
	ProxyCredentialsFile string `json:"proxy_credentials_file,omitempty"`
}

// EgressTLS configures TLS origination: the proxy encrypts the application's plaintext traffic.
type EgressTLS struct {
	// CAFile has the same meaning as in ExternalTLS.
	CAFile string `json:"ca_file,omitempty"`
}

// ForwardProxy configures a local proxy port for applications that support HTTP or SOCKS5 proxies.
type ForwardProxy struct {
	Port uint16 `json:"port"`
}

// EgressHost is the External value of an instance that is an egress gateway.
const EgressHost = "egress"

// maxEgressList bounds each list of an Egress.
const maxEgressList = 32

// Ref returns the name of Service; the zero Name if that is malformed.
func (e Egress) Ref() Name {
	n, _ := ParseName(e.Service)
	return n
}

// WithDefaults returns a copy with all defaults filled in.
func (e Egress) WithDefaults() Egress {
	if e.Protocol = e.Protocol.OrAuto(); len(e.Ports) == 0 {
		e.Ports = []uint16{80, 443}
	}
	return e
}

// Ranges returns the valid entries of Addresses.
func (e Egress) Ranges() (all []netip.Prefix) {
	for _, text := range e.Addresses {
		if r, ok := parseEgressRange(text); ok {
			all = append(all, r)
		}
	}
	return all
}

func parseEgressRange(text string) (netip.Prefix, bool) {
	r, err := netip.ParsePrefix(text)
	if a, single := netip.ParseAddr(text); single == nil && a.Zone() == "" {
		r, err = a.Prefix(a.BitLen())
	}
	return r, err == nil && r == r.Masked() && !r.Addr().Is4In6()
}

// IsHostName reports whether text is a host name. It is false for an IP address in any notation.
func IsHostName(text string) bool {
	var p Problems
	p.external("", text)
	top := text[strings.LastIndexByte(text, '.')+1:]
	return p.Err() == nil && top != "" && (top[0] < '0' || top[0] > '9') && !strings.Contains(text, ":")
}

// CheckEgressName returns an error if name is not a valid Name for an Egress.
func CheckEgressName(name string) error {
	if a, err := netip.ParseAddr(name); err == nil {
		if usual := a.Unmap().WithZone("").String(); usual != name {
			return fmt.Errorf("%q is not in canonical form: use %q", name, usual)
		}
		return nil
	}
	host := strings.TrimPrefix(name, "*.")
	switch {
	case name == "*":
		return nil
	case !IsHostName(host):
		return fmt.Errorf(`invalid host %q: expected "api.example.com", "*.example.com", "*" or an IP address, without a scheme, port or trailing dot`, name)
	case name != strings.ToLower(name):
		return fmt.Errorf("%q must be lowercase: use %q", name, strings.ToLower(name))
	case strings.HasSuffix("."+host, ".mesh"):
		return fmt.Errorf("%q is inside the mesh: use an intention instead of an egress rule", name)
	default:
		return nil
	}
}

// Validate reports every problem with the spec; see FieldErrors.
func (e Egress) Validate() error {
	var p Problems
	if err := CheckEgressName(e.Name); err != nil {
		p.Add("name", "%v", err)
	}
	if _, err := ParseName(e.Service); e.Service == "" {
		p.Add("service", `missing: specify the service name that intentions use for these hosts, such as "s3"`)
	} else if err != nil {
		p.Add("service", "%v", err)
	}
	p.egressPorts("ports", e.Ports)
	if protocol := e.Protocol.OrAuto(); protocol != ProtocolAuto && protocol != ProtocolTCP {
		p.Add("protocol", `unsupported protocol %q: use "auto" for HTTP, gRPC and TLS, or "tcp" for anything else`, protocol)
	} else if protocol == ProtocolTCP && len(e.Ports) == 0 {
		p.Add("ports", "missing: the tcp protocol has no default ports")
	}
	if e.TLS != nil && e.TLS.CAFile != "" && !strings.HasPrefix(e.TLS.CAFile, "/") {
		p.Add("tls.ca_file", "%q is relative: use an absolute path", e.TLS.CAFile)
	}
	p.atMost(maxEgressList, "addresses", len(e.Addresses), "addresses")
	for i, text := range e.Addresses {
		if _, ok := parseEgressRange(text); !ok {
			p.Add(fmt.Sprintf("addresses[%d]", i), `invalid address %q: expected an IP address or a CIDR range with no host bits set, such as "10.20.0.0/16"`, text)
		}
	}
	p.atMost(maxEgressList, "gateways", len(e.Gateways), "gateways")
	for i, node := range e.Gateways {
		p.label(fmt.Sprintf("gateways[%d]", i), node)
	}
	e.validateProxy(&p)
	return p.Err()
}

// ProxyAddress returns the host and port in Proxy. The port is 0 if Proxy is empty or invalid.
func (e Egress) ProxyAddress() (host string, port uint16) {
	address, isHTTP := strings.CutPrefix(strings.ToLower(e.Proxy), "http://")
	host, digits, _ := net.SplitHostPort(strings.TrimSuffix(address, "/"))
	number, err := strconv.ParseUint(digits, 10, 16)
	if !isHTTP || err != nil || strings.Contains(host, "*") || CheckEgressName(host) != nil {
		return "", 0
	}
	return host, uint16(number)
}

// validateProxy never quotes the values, which may contain a password.
func (e Egress) validateProxy(p *Problems) {
	switch _, port := e.ProxyAddress(); {
	case strings.Contains(e.Proxy, "@"):
		p.Add("proxy", "must not contain credentials, because every host can read egress rules: use proxy_credentials_file instead")
	case e.Proxy != "" && port == 0:
		p.Add("proxy", `invalid URL: expected http://HOST:PORT, such as "http://proxy.example.com:3128"`)
	case e.ProxyCredentialsFile == "":
	case e.Proxy == "":
		p.Add("proxy_credentials_file", "has no effect without proxy")
	case !strings.HasPrefix(e.ProxyCredentialsFile, "/"):
		p.Add("proxy_credentials_file", "is relative: use an absolute path")
	}
}

// EgressGateways returns the gateways of each service that the rules name.
func EgressGateways(rules []Egress) map[Name][]string {
	all := map[Name][]string{}
	for _, e := range rules {
		all[e.Ref()] = append(all[e.Ref()], e.Gateways...)
	}
	return all
}

func (d Definition) validateForwardProxy(p *Problems) {
	switch f := d.ForwardProxy; {
	case f == nil:
	case f.Port == 0:
		p.Add("forward_proxy.port", "missing: specify the local port that the application uses in HTTP_PROXY, such as 3128")
	case slices.ContainsFunc(d.Upstreams, func(u Upstream) bool { return u.LocalPort == f.Port }),
		slices.ContainsFunc(d.allPorts(), func(own DefinitionPort) bool { return own.Port == f.Port }):
		p.Add("forward_proxy.port", "%d is already used by the application or one of its upstreams: choose a different port", f.Port)
	}
}

func (d Definition) validateEgressPorts(p *Problems) {
	if p.egressPorts("egress_ports", d.EgressPorts); len(d.EgressPorts) > 0 && d.External != "" {
		p.Add("egress_ports", "cannot be combined with external: traffic capture works only for applications on this host")
	}
}

func (p *Problems) egressPorts(field string, ports []uint16) {
	p.atMost(maxEgressList, field, len(ports), "ports")
	if i := slices.Index(ports, 0); i >= 0 {
		p.Add(fmt.Sprintf("%s[%d]", field, i), "must be between 1 and 65535")
	}
}

// CallsOutside reports whether the application can ask its proxy for hosts outside the mesh.
func (d Definition) CallsOutside() bool { return d.ForwardProxy != nil || len(d.EgressPorts) > 0 }
