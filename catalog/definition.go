package catalog

import (
	"cmp"
	"fmt"
	"net"
	"net/netip"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"time"
)

// DefaultAddress is the default listen address for an application and for its upstream listeners.
const DefaultAddress = "127.0.0.1"

// A Definition describes one service instance to the agent on its host. It corresponds to one service block
// in a service file in services.d.
type Definition struct {
	Name string `json:"name"`
	// ID distinguishes instances of the same service on one node. It defaults to Name.
	ID string `json:"id,omitempty"`
	// Namespace is DefaultNamespace when empty.
	Namespace string `json:"namespace,omitempty"`
	// Port is the number of a single port, which is named DefaultPort. Port and Ports are mutually exclusive. A
	// service with neither is only a client.
	Port  uint16           `json:"port,omitzero"`
	Ports []DefinitionPort `json:"ports,omitempty"`
	// Protocol applies to Port.
	Protocol Protocol `json:"protocol,omitempty" keyword:"lower"`
	// Upgrade applies to Port. See ServicePort.
	Upgrade bool `json:"upgrade,omitzero"`
	// Delivery applies to Port.
	Delivery
	// Address is the IP address that the application listens on. It defaults to DefaultAddress.
	Address string `json:"address,omitempty"`
	// External is the hostname or IP address of a destination outside the mesh, which this node's proxy
	// connects to instead of a local application. It cannot be combined with Address.
	External string `json:"external,omitempty"`
	// TLS encrypts the connection to External. If nil, the connection is plaintext.
	TLS *ExternalTLS `json:"tls,omitempty"`
	// Weight is the instance's relative share of the service's traffic, from 1 to MaxWeight. It defaults to 1.
	Weight    int               `json:"weight,omitzero"`
	Tags      []string          `json:"tags,omitempty"`
	Meta      map[string]string `json:"meta,omitempty"`
	Checks    []Check           `json:"checks,omitempty"`
	Upstreams []Upstream        `json:"upstreams,omitempty"`
	// ConsulHealth makes the Consul API and Consul's DNS names judge the instance only by Checks, as they do for a
	// registration. It doesn't affect mesh routing.
	ConsulHealth bool `json:"consul_health,omitzero"`
	// ForwardProxy, if set, lets the application choose its destinations through an HTTP or SOCKS5 proxy.
	ForwardProxy *ForwardProxy `json:"forward_proxy,omitempty"`
	// EgressPorts are the remote TCP ports that a captured application can reach only through egress rules.
	EgressPorts []uint16 `json:"egress_ports,omitempty"`
	// Gateway, if set, makes the instance an ingress gateway.
	Gateway *GatewayHost `json:"gateway,omitempty"`
	// Metrics, if set, locates the application's own metrics.
	Metrics *AppMetrics `json:"metrics,omitzero"`
	// Workload selects the processes on the host that can call as this service. The zero value allows any
	// process that can reach its upstream listeners.
	Workload Workload `json:"workload,omitzero"`
	// Protect blocks access to the application's ports from outside the mesh. It requires traffic capture.
	Protect bool `json:"protect,omitzero"`
	// Permissive is the time until which Protect counts connections instead of rejecting them.
	Permissive time.Time `json:"permissive,omitzero"`
	// Adoptable lets the service's Adoption affect this instance, which includes closing its ports. It requires traffic capture.
	Adoptable bool `json:"adoptable,omitzero"`
	// Certificate, if set, writes the service's identity to files. Otherwise only the proxy has it.
	Certificate *CertificateFiles `json:"certificate,omitempty"`
	// MeshGateway, if set, makes the instance a mesh gateway.
	MeshGateway *MeshGateway `json:"mesh_gateway,omitzero"`
}

// ExternalTLS configures TLS for connections to a destination outside the mesh.
type ExternalTLS struct {
	// ServerName is the name that is sent as SNI and verified in the certificate. It defaults to External.
	ServerName string `json:"server_name,omitempty"`
	// CAFile is the absolute path of a PEM file with the root certificates to trust. It defaults to the system
	// trust store.
	CAFile string `json:"ca_file,omitempty"`
}

// A DefinitionPort is a named port of an application that listens on several ports.
type DefinitionPort struct {
	Name     string   `json:"name"`
	Port     uint16   `json:"port"`
	Protocol Protocol `json:"protocol,omitempty" keyword:"lower"`
	// Default marks the port that is used when a caller does not specify one.
	Default bool `json:"default,omitzero"`
	// Upgrade has the same meaning as in ServicePort.
	Upgrade bool `json:"upgrade,omitzero"`
	Delivery
}

// Ref returns the name of the defined service with its namespace resolved.
func (d Definition) Ref() Name {
	return Name{Namespace: cmp.Or(d.Namespace, DefaultNamespace), Name: d.Name}
}

// InstanceID returns ID, or Name when that is empty.
func (d Definition) InstanceID() string { return cmp.Or(d.ID, d.Name) }

// WithDefaults returns a copy with all defaults filled in, and a single Port moved into Ports. The only mutable data that it
// shares with d is Tags, Meta and the checks' headers.
func (d Definition) WithDefaults() Definition {
	d.ID = d.InstanceID()
	d.Namespace = cmp.Or(d.Namespace, DefaultNamespace)
	d.Metrics = d.metrics()
	d.Ports = d.allPorts()
	d.Port, d.Protocol, d.Upgrade, d.Delivery = 0, "", false, Delivery{}
	for i := range d.Ports {
		d.Ports[i].Protocol = d.Ports[i].Protocol.OrAuto()
	}
	if len(d.Ports) == 1 {
		d.Ports[0].Default = true
	}
	if d.Address == "" && d.External == "" {
		d.Address = DefaultAddress
	}
	d.Checks = slices.Clone(d.Checks)
	if !slices.ContainsFunc(d.Checks, func(c Check) bool { return c.Role == "" }) {
		d.Checks = append(d.Checks, d.externalChecks()...)
	}
	for i := range d.Checks {
		d.Checks[i] = d.Checks[i].WithDefaults()
	}
	d.Upstreams = slices.Clone(d.Upstreams)
	for i := range d.Upstreams {
		if n := d.Upstreams[i].Ref(); !n.IsZero() {
			d.Upstreams[i].Service = WithPeer(d.Upstreams[i].Peer(), n.String())
		}
		switch u := &d.Upstreams[i]; {
		case u.LocalSocket != "" && u.LocalSocketMode == "":
			u.LocalSocketMode = DefaultSocketMode
		case u.LocalSocket == "" && u.LocalAddress == "":
			u.LocalAddress = DefaultAddress
		}
	}
	return d
}

// externalInterval is the interval of the default check for a destination outside the mesh.
const externalInterval = Duration(10 * time.Second)

// externalChecks returns the checks for a destination outside the mesh that defines none of its own. Without a check, this host
// wouldn't notice that the destination is down.
func (d Definition) externalChecks() []Check {
	if d.External == "" {
		return nil
	}
	var checks []Check
	for _, p := range d.allPorts() {
		if p.Protocol == ProtocolUDP {
			continue // a UDP port can't be probed
		}
		c := Check{Name: "reachable", TCP: net.JoinHostPort(d.External, strconv.Itoa(int(p.Port))), Interval: externalInterval}
		if len(d.Ports) > 1 {
			c.Name += "-" + p.Name
		}
		checks = append(checks, c)
	}
	return checks
}

// Authority returns the HTTP authority for a port of External: the TLS server name or External, plus the port if it is not the default.
func (d Definition) Authority(port uint16) string {
	name, usual := d.External, uint16(80)
	if d.TLS != nil {
		name, usual = cmp.Or(d.TLS.ServerName, name), 443
	}
	if port != usual {
		return net.JoinHostPort(name, strconv.Itoa(int(port)))
	}
	if strings.Contains(name, ":") {
		return "[" + name + "]"
	}
	return name
}

// Host returns where the application listens: External or Address. Defaults must already be filled in.
func (d Definition) Host() string { return cmp.Or(d.External, d.Address) }

// allPorts returns a new slice of the ports, including the single Port.
func (d Definition) allPorts() []DefinitionPort {
	if d.Port != 0 && len(d.Ports) == 0 {
		return []DefinitionPort{{Name: DefaultPort, Port: d.Port, Protocol: d.Protocol, Upgrade: d.Upgrade, Delivery: d.Delivery}}
	}
	return slices.Clone(d.Ports)
}

// Service returns the service spec that the definition implies. It is used to create a missing service.
func (d Definition) Service() Service {
	s := Service{Namespace: d.Namespace, Name: d.Name}
	for _, p := range d.allPorts() {
		s.Ports = append(s.Ports, ServicePort{Name: p.Name, Protocol: p.Protocol, Default: p.Default, Upgrade: p.Upgrade})
	}
	return s
}

// Instance returns the instance that the definition declares on a node whose proxy listens at meshAddress. A client-only
// service has no ports or mesh address. The ports' server names are left empty, because package proxy defines their format.
// Tags and Meta are shared with d.
func (d Definition) Instance(node, meshAddress string) Instance {
	i := Instance{
		Namespace: d.Namespace, Service: d.Name, ID: d.InstanceID(), Node: node,
		Tags: d.Tags, Meta: d.Meta, Weight: d.Weight, External: d.External,
	}
	ports := d.allPorts()
	for _, p := range ports {
		i.Ports = append(i.Ports, InstancePort{
			Name: p.Name, Port: p.Port, Protocol: p.Protocol.OrAuto(), Default: p.Default || len(ports) == 1, Upgrade: p.Upgrade,
		})
	}
	if i.MeshGateway = d.MeshGateway; len(i.Ports) > 0 || i.MeshGateway != nil {
		i.MeshAddress = meshAddress
	}
	return i
}

// Limits of one definition.
const (
	maxChecks    = 64
	maxUpstreams = 256
)

// Validate reports every problem with the definition; see FieldErrors.
func (d Definition) Validate() error {
	var p Problems
	p.serviceName("name", d.Name)
	if d.ID != "" {
		p.instanceID("id", d.ID)
	}
	p.namespace(d.Namespace)
	d.validatePorts(&p)
	d.validateCallerAddress(&p)
	d.validateMetrics(&p)
	d.validateForwardProxy(&p)
	d.validateEgressPorts(&p)
	p.address("address", d.Address)
	p.external("external", d.External)
	switch {
	case d.External != "" && d.Address != "":
		p.Add("external", "cannot be combined with address: a service runs either on this host or outside the mesh")
	case d.External != "" && d.Port == 0 && len(d.Ports) == 0:
		p.Add("external", "has no effect without a port: specify the port to connect to")
	}
	if d.TLS != nil {
		if d.External == "" {
			p.Add("tls", "applies only to destinations outside the mesh: add external, or remove tls (traffic between hosts is always encrypted)")
		}
		if slices.ContainsFunc(d.allPorts(), func(o DefinitionPort) bool { return o.Protocol == ProtocolUDP }) {
			p.Add("tls", "is not supported on udp ports: define the udp port in a separate service without tls")
		}
		p.external("tls.server_name", d.TLS.ServerName)
		if d.TLS.CAFile != "" && !filepath.IsAbs(d.TLS.CAFile) {
			p.Add("tls.ca_file", "%q is relative: use an absolute path", d.TLS.CAFile)
		}
	}
	d.Gateway.validate(&p)
	p.weight("weight", d.Weight)
	d.Workload.validate(&p)
	d.MeshGateway.validate(&p)
	d.validateProtection(&p)
	if d.Certificate != nil {
		p.Under("certificate", d.Certificate.Validate())
	}
	p.tags("tags", d.Tags)
	p.meta("meta", d.Meta)
	d.validateRoles(&p)
	p.atMost(maxChecks, "checks", len(d.Checks), "checks")
	for i, c := range d.Checks {
		at := fmt.Sprintf("checks[%d]", i)
		p.Under(at, c.Validate())
		if slices.ContainsFunc(d.Checks[:i], func(o Check) bool { return o.Name == c.Name }) {
			p.Add(at+".name", "duplicate check name %q: each check needs a unique name", c.Name)
		}
	}
	p.atMost(maxUpstreams, "upstreams", len(d.Upstreams), "upstreams")
	for i, u := range d.Upstreams {
		at := fmt.Sprintf("upstreams[%d]", i)
		p.Under(at, u.Validate())
		d.localClash(&p, at, i)
	}
	return p.Err()
}

func (d Definition) validatePorts(p *Problems) {
	switch {
	case d.Port != 0 && len(d.Ports) > 0:
		p.Add("port", "port and ports are mutually exclusive: specify either a single port number or named ports")
	case len(d.Ports) > 0 && d.Protocol != "":
		p.Add("protocol", "applies only to a single port: set protocol in each entry of ports")
	case d.Port == 0 && len(d.Ports) == 0 && d.Protocol != "":
		p.Add("protocol", "has no effect without a port: add a port, or remove protocol if the service is only a client")
	case len(d.Ports) > 0 && d.Upgrade:
		p.Add("upgrade", "applies only to a single port: set upgrade in each entry of ports")
	case len(d.Ports) > 0 && !d.Delivery.isZero():
		p.Add("ports", "accept_upgrades, forwarded, ingress_from_localhost, proxy_protocol and preserve_caller_address apply only to a single port: set them in each entry of ports")
	default:
		p.protocol("protocol", d.Protocol)
		p.upgrade("upgrade", d.Upgrade, d.Protocol)
		p.delivery("", d.Delivery, d.Protocol)
	}
	named := make([]ServicePort, len(d.Ports))
	for i, port := range d.Ports {
		named[i] = ServicePort{Name: port.Name, Protocol: port.Protocol, Default: port.Default, Upgrade: port.Upgrade}
		p.delivery(fmt.Sprintf("ports[%d].", i), port.Delivery, port.Protocol)
		at := fmt.Sprintf("ports[%d].port", i)
		if port.Port == 0 {
			p.Add(at, "missing: specify the port that the application listens on (1 to 65535)")
		} else if slices.ContainsFunc(d.Ports[:i], func(o DefinitionPort) bool { return o.Port == port.Port && o.Protocol.SameTransport(port.Protocol) }) {
			p.Add(at, "duplicate port number %d: each port needs a unique number", port.Port)
		}
	}
	p.ports("ports", named)
}

// localClash records a problem if upstream i uses the same address as an earlier upstream or the application.
func (d Definition) localClash(p *Problems, at string, i int) {
	u := d.Upstreams[i]
	for n, o := range d.Upstreams[:i] {
		if u.LocalSocket != "" && o.LocalSocket == u.LocalSocket {
			p.Add(at+".local_socket", "%q is already used by upstreams[%d]: choose a different path", u.LocalSocket, n)
			return
		}
	}
	if u.LocalPort == 0 {
		return
	}
	local := cmp.Or(u.LocalAddress, DefaultAddress)
	for n, o := range d.Upstreams[:i] {
		if o.LocalPort == u.LocalPort && o.Protocol.SameTransport(u.Protocol) && cmp.Or(o.LocalAddress, DefaultAddress) == local {
			p.Add(at+".local_port", "%d is already used by upstreams[%d]: choose a different port", u.LocalPort, n)
			return
		}
	}
	for _, port := range d.allPorts() {
		if d.External == "" && port.Port == u.LocalPort && port.Protocol.SameTransport(u.Protocol) && cmp.Or(d.Address, DefaultAddress) == local {
			p.Add(at+".local_port", "%d is the application's own port: choose a different port", u.LocalPort)
			return
		}
	}
}

// address validates the optional IP address v at path.
func (p *Problems) address(path, v string) {
	if v == "" {
		return
	}
	a, err := netip.ParseAddr(v)
	switch {
	case err != nil || strings.ContainsAny(a.Zone(), "/ []"): // ParseAddr accepts any zone, but the proxy doesn't
		p.Add(path, "invalid IP address %q: use an address such as %q", v, DefaultAddress)
	case a.IsUnspecified() || a.IsMulticast():
		p.Add(path, "%q is not an address that can be connected to: use a specific unicast address, such as %q", v, DefaultAddress)
	}
}

// maxHost is the maximum length of a host name, without the final dot (RFC 1035, section 2.3.4).
const maxHost = 253

// external validates the optional host name or IP address v at path. Names follow RFC 1123, section 2.1, but may also contain
// "_", as in DNS and /etc/hosts.
func (p *Problems) external(path, v string) {
	if v == "" {
		return
	}
	if a, err := netip.ParseAddr(v); err == nil {
		if a.IsUnspecified() || a.IsMulticast() || a.IsLinkLocalUnicast() || a.Zone() != "" {
			p.Add(path, "%q cannot be a destination: use a specific, routable unicast address", v)
		}
		return
	}
	good := len(v) <= maxHost
	numeric := true // an all-numeric name is a malformed IP address
	for label := range strings.SplitSeq(v, ".") {
		for i := range len(label) {
			c := label[i]
			digit := c >= '0' && c <= '9'
			good = good && (digit || c >= 'a' && c <= 'z' || c >= 'A' && c <= 'Z' || c == '-' || c == '_')
			numeric = numeric && digit
		}
		good = good && label != "" && len(label) <= maxLabel && label[0] != '-' && label[len(label)-1] != '-'
	}
	if !good || numeric {
		p.Add(path, "%q is neither a hostname nor an IP address: use a name such as \"db.example.com\", and specify the port separately", v)
	}
}
