package agent

import (
	"cmp"
	"fmt"
	"log/slog"
	"net"
	"net/netip"
	"os"
	"path/filepath"
	"strconv"
	"strings"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/meshd/meshd/agent/capture"
	"github.com/meshd/meshd/agent/consul/consulapi"
	"github.com/meshd/meshd/agent/dns"
	"github.com/meshd/meshd/agent/identity/join"
	"github.com/meshd/meshd/agent/identity/workloadapi"
	"github.com/meshd/meshd/agent/source"
	"github.com/meshd/meshd/agent/source/containers"
	"github.com/meshd/meshd/agent/source/nomad"
	"github.com/meshd/meshd/agent/telemetry/otlp"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/catalog/manifest"
	"github.com/meshd/meshd/internal/discover"
	"github.com/meshd/meshd/internal/system"
	"github.com/meshd/meshd/proxy"
)

// Default values for Config.
const (
	DefaultDataDir     = system.StateDir + "agent"
	DefaultServicesDir = system.ConfigDir + "services.d"
	DefaultSocket      = system.SocketDir + "agent.sock"
	DefaultProxySocket = system.SocketDir + "proxy.sock"
	DefaultTokenFile   = system.ConfigDir + "join.token"
	DefaultProxyState  = system.ProxyStateDir
	DefaultProxyUser   = "mesh-proxy"
	DefaultGroup       = "mesh"
	DefaultMeshPort    = catalog.DefaultMeshPort
	DefaultServerPort  = join.DefaultPort
	// DefaultMetrics is the host's combined metrics endpoint.
	DefaultMetrics = "127.0.0.1:7490"
	// DefaultProxyMetrics is where mesh-proxy serves its own metrics.
	DefaultProxyMetrics = "127.0.0.1:7491"
)

// Config is the agent's configuration, as read from agent.hcl. Every field has a default. A host that
// has not joined yet also needs a join token or a join rule.
type Config struct {
	// Servers lists the servers, each as host, host:port, a DNS SRV name or exec=COMMAND; see package discover.
	// By default they come from the join token.
	Servers []string `json:"servers,omitempty"`
	// NodeName defaults to the short host name.
	NodeName string `json:"node_name,omitempty"`
	// Advertise picks the address at which other hosts reach this one: an IP address, the
	// name of an interface, or a CIDR that contains one of the addresses. The default is
	// the address from which this host reaches the servers.
	Advertise string `json:"advertise,omitempty"`
	// AdvertisePort is the port at which other hosts reach the mesh port, if port mapping is in use.
	AdvertisePort uint16 `json:"advertise_port,omitempty"`
	// ReadyAddress, IP:PORT, serves GET /ready for a scheduler's health check.
	ReadyAddress string `json:"ready_address,omitempty"`
	// Zone is the location of the host: a data center, a room, a rack. Traffic stays in a
	// zone while enough of a service's instances there are usable. Hosts without a zone
	// have no preference.
	Zone string `json:"zone,omitempty"`
	// DataDir stores keys, certificates, the view and the last valid definitions. Its mode is 0700.
	DataDir string `json:"data_dir,omitempty"`
	// ServicesDir is the directory of service definitions.
	ServicesDir string `json:"services_dir,omitempty"`
	// GatewaysDir contains each gateway's certificate files under NAMESPACE/GATEWAY. It defaults to the
	// "gateways" directory next to ServicesDir.
	GatewaysDir string `json:"gateways_dir,omitempty"`
	// Socket is the unix socket of the local API.
	Socket string `json:"socket,omitempty"`
	// Group is the Unix group that may use the local API, and therefore read the host's state.
	Group string `json:"group,omitempty"`
	Join  Join   `json:"join,omitzero"`
	Proxy Proxy  `json:"proxy,omitzero"`
	// Containers and Nomad, if not nil, are sources of services in addition to ServicesDir.
	Containers *containers.Config `json:"containers,omitzero"`
	Nomad      *nomad.Config      `json:"nomad,omitzero"`
	// WorkloadAPI, if not nil, serves the SPIFFE Workload API.
	WorkloadAPI *workloadapi.Config `json:"workload_api,omitzero"`
	// DNS, if not nil, enables the DNS server for mesh names.
	DNS *dns.Config `json:"dns,omitzero"`
	// Capture configures what is excluded from traffic capture once an operator turns it on.
	Capture capture.Config `json:"capture,omitzero"`
	// Discover reports the host's listeners and direct connections to the servers. It requires CAP_NET_ADMIN.
	Discover bool `json:"discover,omitzero"`
	// ConsulAPI, if not nil, enables the Consul-compatible API.
	ConsulAPI *consulapi.Config `json:"consul_api,omitzero"`
	Catalog   Catalog           `json:"catalog,omitzero"`
	// Metrics configures the host's single Prometheus endpoint.
	Metrics Metrics `json:"metrics,omitzero"`
	// Tracing, if not nil, exports spans and metrics over OTLP.
	Tracing *otlp.Config `json:"tracing,omitzero"`

	// LogLevel is debug, info, warn or error; info by default.
	LogLevel string `json:"log_level,omitempty" keyword:"lower"`

	// AwaitToken makes Run wait for a join token that doesn't exist yet. Otherwise Run
	// fails.
	AwaitToken bool `json:"-"`
	// Sidecar, if not nil, is the pod or task that the agent runs in.
	Sidecar source.Source `json:"-"`
	// Machine, if not nil, is the simulated host that the agent runs on.
	Machine Machine `json:"-"`
	// Version is the binary's version, reported to the servers and in the status.
	Version string `json:"-"`
	// LogMetrics, if set, adds the metrics of the process's log to the metrics endpoint.
	LogMetrics prometheus.Collector `json:"-"`
}

// metricsOff is the value of Metrics.Address that disables the endpoint.
const metricsOff = "off"

// Metrics is the metrics block in agent.hcl.
type Metrics struct {
	// Address is where the agent's and the proxy's metrics are served. A loopback address uses plain HTTP.
	// Any other address uses HTTPS and accepts only mesh nodes, and 127.0.0.1 then serves plain HTTP on
	// the same port. "off" disables the endpoint.
	Address string `json:"address,omitempty"`
	// RouteLabel adds request metrics that are labeled with the name of the matching routing rule.
	RouteLabel bool `json:"route_label,omitempty"`
}

// Proxy is the proxy block in agent.hcl.
type Proxy struct {
	// Program selects the data plane: "mesh-proxy" (the default) or "envoy", which receives xDS on Socket.
	Program string `json:"program,omitempty" keyword:"lower"`
	// Socket is the Unix socket on which mesh-proxy receives its plan.
	Socket string `json:"socket,omitempty"`
	// ID is the ID of the host's proxy: the host name by default, as in mesh-proxy.
	ID string `json:"id,omitempty"`
	// User is the user that runs mesh-proxy. It may connect to Socket, as may root and the agent's own user.
	User string `json:"user,omitempty"`
	// MeshAddress is the IP address on which the mesh port listens. The default is all of the host's addresses.
	MeshAddress string `json:"mesh_address,omitempty"`
	MeshPort    uint16 `json:"mesh_port,omitempty"`
	// AccessLog is where mesh-proxy writes one line of JSON per request and TCP connection: an absolute
	// path, or "stdout". Empty disables the log.
	AccessLog string `json:"access_log,omitempty"`
	// Limits bound the resources that applications and other hosts can make mesh-proxy use.
	Limits proxy.Limits `json:"limits,omitzero"`
	// Supervise makes the agent start mesh-proxy, restart it, and stop it when the agent exits. It is
	// meant for containers and development. Binary and StateDir apply only in this mode.
	Supervise bool `json:"supervise,omitzero"`
	// Binary is the proxy executable. The default is mesh-proxy next to this executable, or in PATH.
	Binary string `json:"binary,omitempty"`
	// StateDir is the directory in which the proxy keeps its last plan.
	StateDir string `json:"state_dir,omitempty"`
	// Metrics is the loopback address of the proxy's own metrics. The agent scrapes it whether or not it supervises the proxy.
	Metrics string `json:"metrics,omitempty"`
}

// WithDefaults returns a copy with all defaults applied, except for Advertise, which the agent determines at run time.
func (c Config) WithDefaults() Config {
	host, _ := os.Hostname() // if this fails, Validate asks for node_name
	if c.NodeName == "" {
		short, _, _ := strings.Cut(host, ".")
		c.NodeName = strings.ToLower(short)
	}
	servers := make([]string, len(c.Servers))
	for i, s := range c.Servers {
		if servers[i] = s; !discover.IsDynamic(s) {
			servers[i] = withPort(s, DefaultServerPort)
		}
	}
	c.Servers = servers
	c.DataDir = cmp.Or(c.DataDir, DefaultDataDir)
	c.ServicesDir = cmp.Or(c.ServicesDir, DefaultServicesDir)
	services, _ := filepath.Abs(c.ServicesDir) // so that Validate reports a relative path only once
	c.GatewaysDir = cmp.Or(c.GatewaysDir, filepath.Join(services, "..", "gateways"))
	c.Socket = cmp.Or(c.Socket, DefaultSocket)
	c.Group = cmp.Or(c.Group, DefaultGroup)
	c.Join.TokenFile = cmp.Or(c.Join.TokenFile, DefaultTokenFile)
	p := &c.Proxy
	p.Socket = cmp.Or(p.Socket, DefaultProxySocket)
	p.ID = cmp.Or(p.ID, host, "host")
	p.User = cmp.Or(p.User, DefaultProxyUser)
	p.MeshPort = cmp.Or(p.MeshPort, DefaultMeshPort)
	p.StateDir = cmp.Or(p.StateDir, DefaultProxyState)
	p.Metrics = cmp.Or(p.Metrics, DefaultProxyMetrics)
	c.Metrics.Address = cmp.Or(c.Metrics.Address, DefaultMetrics)
	return c
}

// withPort adds the port to an address that has none, putting a bare IPv6 address in brackets.
func withPort(address string, port int) string {
	if _, _, err := net.SplitHostPort(address); err == nil {
		return address
	}
	return net.JoinHostPort(strings.Trim(address, "[]"), strconv.Itoa(port))
}

// Validate reports every problem as catalog.FieldErrors. Its only I/O is to read the host
// name.
func (c Config) Validate() error {
	var p catalog.Problems
	d := c.WithDefaults()
	c.Join.validate(&p, len(c.Servers) > 0)
	c.validateReady(&p)
	c.validateSystem(&p)
	for i, s := range c.Servers {
		if err := checkServer(s); err != nil {
			p.Add(fmt.Sprintf("servers[%d]", i), "%v", err)
		}
	}
	if d.LogLevel != "" && new(slog.Level).UnmarshalText([]byte(d.LogLevel)) != nil {
		p.Add("log_level", "unknown log level %q: must be debug, info, warn or error", d.LogLevel)
	}
	if err := catalog.CheckLabel(d.NodeName); err != nil {
		p.Add("node_name", "%v; the hostname is not a valid node name, so set one explicitly", err)
	}
	if strings.ContainsAny(c.Advertise, " ,") {
		p.Add("advertise", "invalid value %q: expected a single IP address, interface name or CIDR range", c.Advertise)
	}
	if c.Containers != nil {
		p.Under("containers", c.Containers.Validate())
	}
	if c.Tracing != nil {
		p.Under("tracing", c.Tracing.Validate())
	}
	c.validateDNS(&p)
	if c.Nomad != nil {
		p.Under("nomad", c.Nomad.Validate())
	}
	if c.WorkloadAPI != nil {
		p.Under("workload_api", c.WorkloadAPI.Validate())
		if socket := c.WorkloadAPI.Socket; socket == d.Socket || socket == d.Proxy.Socket {
			p.Add("workload_api.socket", "%q is already used for another agent socket: choose a separate path for the Workload API", socket)
		}
	}
	c.validateConsul(&p)
	c.Proxy.validateProgram(&p)
	if c.Catalog.Kubernetes != nil {
		p.Under("catalog.kubernetes", c.Catalog.Kubernetes.Validate())
	}
	p.Under("capture", c.Capture.Validate())
	p.Zone("zone", c.Zone)
	if ip, err := netip.ParseAddr(c.Advertise); err == nil && (ip.IsUnspecified() || ip.IsMulticast()) {
		p.Add("advertise", "%q is not a reachable address: specify the address that other hosts connect to", c.Advertise)
	}
	for _, path := range []struct{ field, value string }{
		{"data_dir", d.DataDir},
		{"services_dir", d.ServicesDir},
		{"gateways_dir", d.GatewaysDir},
		{"socket", d.Socket},
		{"join.token_file", d.Join.TokenFile},
		{"proxy.socket", d.Proxy.Socket},
		{"proxy.state_dir", d.Proxy.StateDir},
	} {
		if !filepath.IsAbs(path.value) {
			p.Add(path.field, "%q must be an absolute path", path.value)
		}
	}
	for _, path := range []struct{ field, value string }{{"socket", d.Socket}, {"proxy.socket", d.Proxy.Socket}} {
		// The limit is the size of sockaddr_un.sun_path, less the terminating NUL.
		if len(path.value) > 107 {
			p.Add(path.field, "%q is too long (%d bytes): a Unix socket path is limited to 107 bytes", path.value, len(path.value))
		}
	}
	if a := c.Proxy.MeshAddress; a != "" {
		if _, err := netip.ParseAddr(a); err != nil {
			p.Add("proxy.mesh_address", "%q is not a valid IP address", a)
		}
	}
	if a := c.Proxy.AccessLog; a != "" && a != proxy.AccessLogStdout && !filepath.IsAbs(a) {
		p.Add("proxy.access_log", "%q must be an absolute path or %q", a, proxy.AccessLogStdout)
	}
	p.Under("proxy.limits", c.Proxy.Limits.Validate())
	if problem := metricsProblem(d.Metrics.Address, d.Proxy.Metrics); problem != "" {
		p.Add("metrics.address", "%q: %s", d.Metrics.Address, problem)
	}
	if c.Proxy.Binary != "" && !filepath.IsAbs(c.Proxy.Binary) {
		p.Add("proxy.binary", "%q must be an absolute path", c.Proxy.Binary)
	}
	return p.Err()
}

// checkServer validates an entry of Config.Servers.
func checkServer(entry string) error {
	if err := discover.Check(entry); err != nil || discover.IsDynamic(entry) {
		return err
	}
	host, port, err := net.SplitHostPort(withPort(entry, DefaultServerPort))
	n, perr := strconv.ParseUint(port, 10, 16)
	if err != nil || perr != nil || n == 0 || host == "" || strings.ContainsAny(host, " /@") {
		return fmt.Errorf("invalid address %q: expected HOST, HOST:PORT, a DNS SRV name or exec=COMMAND", entry)
	}
	return nil
}

// metricsProblem returns what is wrong with the address of the host's metrics, or "".
func metricsProblem(address, proxys string) string {
	if address == metricsOff {
		return ""
	}
	ap, err := netip.ParseAddrPort(address)
	switch {
	case err != nil || ap.Port() == 0:
		return "expected IP:PORT or " + metricsOff
	case ap.Addr().IsUnspecified() || ap.Addr().IsMulticast():
		return "must be a specific address of this host; the same port is always served on 127.0.0.1 as well"
	case address == proxys:
		return "already used for mesh-proxy's own metrics; see proxy.metrics"
	default:
		return ""
	}
}

// meshListen is the address of the mesh listener.
func (c Config) meshListen() string {
	return net.JoinHostPort(c.Proxy.MeshAddress, strconv.Itoa(int(c.Proxy.MeshPort)))
}

// claims returns the ports and sockets that the agent and proxy use. A service that took one would prevent them from restarting.
func (c Config) claims() []catalog.Claim {
	all := []catalog.Claim{
		catalog.HostClaim(c.meshListen(), "the mesh port"), catalog.HostClaim(c.Proxy.Metrics, "the mesh-proxy metrics endpoint"),
		catalog.HostClaim(c.Socket, "the agent's local API"), catalog.HostClaim(c.Proxy.Socket, "the proxy control socket"),
	}
	if c.ReadyAddress != "" {
		all = append(all, catalog.HostClaim(c.ReadyAddress, "the agent's ready_address"))
	}
	if c.WorkloadAPI != nil {
		all = append(all, catalog.HostClaim(c.WorkloadAPI.WithDefaults().Socket, "the Workload API"))
	}
	if c.DNS != nil {
		for _, address := range c.DNS.WithDefaults().Addresses {
			claim := catalog.HostClaim(address, "the agent's DNS server")
			all = append(all, claim, claim.For(catalog.ProtocolUDP))
		}
	}
	if c.ConsulAPI != nil {
		all = append(all, catalog.HostClaim(c.ConsulAPI.WithDefaults().Address, "the Consul API"))
	}
	if c.Metrics.Address != metricsOff {
		all = append(all, catalog.HostClaim(c.Metrics.Address, "the host's metrics endpoint"))
	}
	return all
}

// ValidateJSON rejects a null list of services. An empty list means none, whereas null would mean all.
func (Config) ValidateJSON(raw []byte) error {
	return manifest.Limits{Refused: []string{"engines.services", "import.services"}, EmptyListIsNone: true}.Check(raw)
}

func (c Config) validateReady(p *catalog.Problems) {
	if at, err := netip.ParseAddrPort(c.ReadyAddress); c.ReadyAddress != "" && (err != nil || at.Port() == 0) {
		p.Add("ready_address", "invalid address %q: expected IP:PORT, such as 0.0.0.0:7492", c.ReadyAddress)
	}
}
