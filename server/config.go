package server

import (
	"context"
	"fmt"
	"log/slog"
	"net"
	"net/netip"
	"path/filepath"
	"slices"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/meshd/meshd/ca/provider"
	"github.com/meshd/meshd/ca/spiffe"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/discover"
	"github.com/meshd/meshd/internal/redact"
	"github.com/meshd/meshd/internal/system"
	"github.com/meshd/meshd/server/acme"
	"github.com/meshd/meshd/server/attest"
	"github.com/meshd/meshd/server/cluster"
	"github.com/meshd/meshd/server/cluster/transport"
	"github.com/meshd/meshd/server/oidc"
	"github.com/meshd/meshd/server/vip"
)

// Defaults of Config.
const (
	DefaultPort     = 7400
	DefaultPeerPort = 7401
	DefaultDataDir  = "/var/lib/meshd/server"
	// DefaultRemoveDeadAfter is the default for Autopilot.RemoveDeadAfter.
	DefaultRemoveDeadAfter = 10 * time.Minute
)

// Config is the server configuration, read from server.hcl. Only trust_domain is required.
type Config struct {
	// TrustDomain is the cluster's trust domain. It can never be changed.
	TrustDomain string `json:"trust_domain"`
	// Name is this server's permanent name, stored in DataDir. It defaults to the short hostname at first startup.
	Name string `json:"name,omitempty"`
	// DataDir holds the state; mode 0700.
	DataDir string `json:"data_dir,omitempty"`
	// ClusterKeyFile holds the cluster key, which must be the same on every server. It defaults to cluster.key in DataDir, created at first
	// startup.
	ClusterKeyFile string `json:"cluster_key_file,omitempty"`
	// BootstrapTokenFile holds the first admin token, and is read only while the cluster has none. By default, a token is generated and
	// written to admin.token in DataDir.
	BootstrapTokenFile string `json:"bootstrap_token_file,omitempty"`
	// Bind is the IP address to listen on. The default is all addresses.
	Bind string `json:"bind,omitempty"`
	// Port is the API port, for HTTPS and gRPC. Zero means DefaultPort.
	Port uint16 `json:"port,omitempty"`
	// Advertise is the hostname, IP address, or host:port at which agents reach this server. It defaults to Bind if that is a specific
	// address, and otherwise to one of the machine's addresses.
	Advertise string `json:"advertise,omitempty"`
	// Names are additional hostnames and IP addresses for the server's certificate, such as a DNS name shared by all servers.
	Names []string `json:"names,omitempty"`
	// AdminSocket is the Unix socket that gives the server's user and root admin access. It defaults to admin.sock in DataDir.
	AdminSocket string `json:"admin_socket,omitempty"`
	CA          CA     `json:"ca,omitzero"`

	UI UI `json:"ui,omitzero"`

	VirtualAddresses vip.Config `json:"virtual_addresses,omitzero"`

	// Store configures the external stores. If one is set, Raft runs only if the state is in Raft, or BootstrapExpect or RetryJoin is set.
	Store Stores `json:"store,omitzero"`

	// BootstrapExpect is the number of servers that bootstrap the cluster together: 1, 3, 5, or 7. Zero means 1 without RetryJoin; with
	// RetryJoin, it means that the server only joins an existing cluster.
	BootstrapExpect int `json:"bootstrap_expect,omitempty"`
	// RetryJoin lists the other servers as host, host:port, or IP address. A name with a leading underscore is resolved as a DNS SRV record,
	// and exec=COMMAND runs a program that prints IP addresses.
	// The list may include this server, so that all servers can share it.
	RetryJoin []string `json:"retry_join,omitempty"`
	// PeerPort is the port for server-to-server traffic. Zero means DefaultPeerPort. The server listens on Bind and advertises the host in
	// Advertise.
	PeerPort uint16 `json:"peer_port,omitempty"`
	// ElectionTimeout is how long the Raft leader can be silent before it is replaced. The default is 1.5 seconds.
	ElectionTimeout catalog.Duration `json:"election_timeout,omitzero"`
	// NonVoter makes the server a replica that serves requests but doesn't vote, so it doesn't slow down the others.
	NonVoter  bool      `json:"non_voter,omitempty"`
	Autopilot Autopilot `json:"autopilot,omitzero"`
	Snapshots Snapshots `json:"snapshots,omitzero"`
	Audit     Audit     `json:"audit,omitzero"`
	// OIDC is the identity provider that users log in with.
	OIDC *oidc.Config `json:"oidc,omitempty"`
	// ACMEIssuers are the issuers of ingress gateway certificates.
	ACMEIssuers acme.Issuers `json:"acme_issuers,omitempty"`
	// Alerts configures where alerts are sent.
	Alerts AlertsConfig `json:"alerts,omitzero"`
	// Nomad lists the clusters that join rules can name.
	Nomad attest.Nomads `json:"nomad,omitempty"`
	// Kubernetes lists the clusters, and ECS the regions, whose pods and tasks join rules can admit.
	Kubernetes attest.Clusters `json:"kubernetes,omitempty"`
	ECS        attest.Regions  `json:"ecs,omitempty"`

	// LogLevel is debug, info, warn or error; info by default.
	LogLevel string `json:"log_level,omitempty" keyword:"lower"`

	// Version is the binary's version, reported in the status.
	Version string `json:"-"`
	// LogMetrics, if set, adds the metrics of the process's log to the metrics endpoint.
	LogMetrics prometheus.Collector `json:"-"`
	// Listener, if set, is used instead of Bind and Port, and closed by Run.
	Listener net.Listener `json:"-"`
	// PeerListener, if set, is used instead of Bind and PeerPort, and closed by Run. A server
	// with a Listener and no PeerListener does not listen for others, so none can join it.
	PeerListener net.Listener `json:"-"`
	// PeerDialer, if set, connects to the other servers instead of TCP.
	PeerDialer system.Dialer `json:"-"`
	// LogSegmentBytes, if set, is the size of the Raft log's preallocated files. Small ones make a server cheaper to start in tests.
	LogSegmentBytes int `json:"-"`
	// CommitInterval, if set, is how often an idle Raft leader repeats its commit index. A long one makes simulated time cheaper in tests.
	CommitInterval time.Duration `json:"-"`
	// ListenAdmin, if set, is called instead of creating AdminSocket. Every client of its listener has admin access.
	ListenAdmin func() (net.Listener, error) `json:"-"`
}

func (c Config) alone() bool { return c.Listener != nil && c.PeerListener == nil }

// Autopilot is the autopilot block of server.hcl, which configures the leader's automatic cluster maintenance.
type Autopilot struct {
	// RemoveDeadAfter is how long a server may be unreachable before it is removed, provided that three voters remain. The default is 10
	// minutes, and the minimum is 10 seconds.
	RemoveDeadAfter catalog.Duration `json:"remove_dead_after,omitzero"`
}

// settings is the part of server.hcl included in a support bundle. It is an allowlist, so a secret added to Config later is excluded by
// default.
type settings struct {
	// Outline also covers the other blocks, with most string values omitted.
	Outline any `json:"outline"`

	Version            string   `json:"version"`
	TrustDomain        string   `json:"trust_domain"`
	Name               string   `json:"name"`
	DataDir            string   `json:"data_dir"`
	ClusterKeyFile     string   `json:"cluster_key_file,omitempty"`     // its path
	BootstrapTokenFile string   `json:"bootstrap_token_file,omitempty"` // its path
	Bind               string   `json:"bind,omitempty"`
	Port               uint16   `json:"port"`
	Advertise          string   `json:"advertise,omitempty"`
	Names              []string `json:"names,omitempty"`
	AdminSocket        string   `json:"admin_socket"`
	Provider           string   `json:"ca_provider,omitempty"`
	LeafTTL            string   `json:"ca_leaf_ttl"` // 0s: the default
	NodeTTL            string   `json:"ca_node_ttl"`

	UI UI `json:"ui,omitzero"`

	VirtualAddresses vip.Config `json:"virtual_addresses,omitzero"`

	BootstrapExpect int       `json:"bootstrap_expect"`
	RetryJoin       []string  `json:"retry_join,omitempty"`
	PeerPort        uint16    `json:"peer_port"`
	NonVoter        bool      `json:"non_voter,omitempty"`
	RemoveDeadAfter string    `json:"autopilot_remove_dead_after"`
	Snapshots       Snapshots `json:"snapshots"`
	LogLevel        string    `json:"log_level,omitempty"`
	Audit           Audit     `json:"audit"`
	Store           Stores    `json:"store,omitzero"`
}

func (c Config) settings() settings {
	return settings{
		Outline: redact.Config(c, catalog.ParseDuration),
		Version: c.Version, TrustDomain: c.TrustDomain, Name: c.Name, DataDir: c.DataDir, ClusterKeyFile: c.ClusterKeyFile,
		BootstrapTokenFile: c.BootstrapTokenFile, Bind: c.Bind, Port: c.Port, Advertise: c.Advertise, Names: c.Names, AdminSocket: c.AdminSocket,
		VirtualAddresses: c.VirtualAddresses,
		Provider:         c.CA.Provider, LeafTTL: c.CA.LeafTTL.Std().String(), NodeTTL: c.CA.NodeTTL.Std().String(),
		BootstrapExpect: c.BootstrapExpect, RetryJoin: discover.Redact(c.RetryJoin), PeerPort: c.PeerPort, NonVoter: c.NonVoter, UI: c.UI,
		RemoveDeadAfter: c.Autopilot.RemoveDeadAfter.Std().String(), Snapshots: c.Snapshots, Audit: c.Audit, LogLevel: c.LogLevel, Store: c.Store,
	}
}

// CA is the ca block of server.hcl.
type CA = provider.Config

// Validate reports every problem as catalog.FieldErrors. It does no I/O.
func (c Config) Validate() error {
	var p catalog.Problems
	if c.TrustDomain == "" {
		p.Add("trust_domain", "missing: choose a name such as \"mesh.example.com\"; it can't be changed later")
	} else if _, err := spiffe.ParseTrustDomain(c.TrustDomain); err != nil {
		p.Add("trust_domain", "%v", err)
	}
	p.Under("virtual_addresses", c.VirtualAddresses.Validate())
	if c.Name != "" {
		if err := catalog.CheckLabel(c.Name); err != nil {
			p.Add("name", "%v", err)
		}
	}
	for _, path := range []struct{ field, value string }{
		{"data_dir", c.DataDir},
		{"cluster_key_file", c.ClusterKeyFile},
		{"bootstrap_token_file", c.BootstrapTokenFile},
		{"admin_socket", c.AdminSocket},
		{"snapshots.dir", c.Snapshots.Dir},
	} {
		if path.value != "" && !filepath.IsAbs(path.value) {
			p.Add(path.field, "%q must be an absolute path", path.value)
		}
	}
	// sockaddr_un.sun_path holds 108 bytes, including the terminating zero.
	if path := c.withDefaults().AdminSocket; len(path) > 107 {
		p.Add("admin_socket", "%q is %d bytes long, but a Unix socket path is limited to 107: use a shorter path", path, len(path))
	}
	if c.Bind != "" {
		if _, err := netip.ParseAddr(c.Bind); err != nil {
			p.Add("bind", "%q is not a valid IP address", c.Bind)
		}
	}
	if c.Advertise != "" {
		if host, _ := splitAdvertise(c.Advertise, DefaultPort); !isHost(host) {
			p.Add("advertise", "%q must be a hostname, IP address or host:port that agents can reach", c.Advertise)
		}
	}
	if len(c.Names) > maxNames {
		p.Add("names", "too many names: %d (maximum %d)", len(c.Names), maxNames)
	}
	for i, name := range c.Names {
		if !isHost(name) {
			p.Add(fmt.Sprintf("names[%d]", i), "%q must be a lowercase hostname or an IP address", name)
		}
	}
	p.Under("ca", c.CA.Validate())
	c.Nomad.Validate(&p)
	c.Kubernetes.Validate(&p)
	c.ECS.Validate(&p)
	if c.OIDC != nil {
		p.Under("oidc", c.OIDC.Validate())
	}
	if c.LogLevel != "" && new(slog.Level).UnmarshalText([]byte(c.LogLevel)) != nil {
		p.Add("log_level", "unknown log level %q: must be debug, info, warn or error", c.LogLevel)
	}
	c.UI.validate(&p)
	p.Under("acme_issuers", c.ACMEIssuers.Validate())
	p.Under("alerts", c.Alerts.Validate())
	c.validateCluster(&p)
	c.validateStores(&p)
	c.Snapshots.validate(&p)
	c.Audit.validate(&p)
	return p.Err()
}

func (c Config) validateCluster(p *catalog.Problems) {
	switch n := c.BootstrapExpect; {
	case n < 0 || n > cluster.MaxVoters:
		p.Add("bootstrap_expect", "%d is out of range: must be 1, 3, 5 or 7", n)
	case n != 0 && n%2 == 0:
		p.Add("bootstrap_expect", "%d servers tolerate no more failures than %d: use %d or %d", n, n-1, n-1, n+1)
	case n > 1 && len(c.RetryJoin) == 0:
		p.Add("retry_join", "missing: bootstrap_expect is %d, so the addresses of the other servers are required", n)
	case n > 0 && c.NonVoter:
		p.Add("non_voter", "a non-voting server cannot bootstrap a cluster: remove bootstrap_expect")
	}
	if len(c.RetryJoin) > 0 && c.ClusterKeyFile == "" {
		p.Add("cluster_key_file", "missing: servers authenticate each other with a shared cluster key; generate it once with meshctl operator keygen FILE")
	}
	if c.NonVoter && len(c.RetryJoin) == 0 {
		p.Add("retry_join", "missing: a non-voting server must join an existing cluster")
	}
	for i, join := range c.RetryJoin {
		if err := transport.CheckJoin(join); err != nil {
			p.Add(fmt.Sprintf("retry_join[%d]", i), "%v", err)
		}
	}
	if c.withDefaults().Port == c.withDefaults().PeerPort {
		p.Add("peer_port", "%d is already the port for agents and clients: choose a different port", c.PeerPort)
	}
	if d := c.Autopilot.RemoveDeadAfter.Std(); d != 0 && d < minRemoveDead {
		p.Add("autopilot.remove_dead_after", "%s is too short to distinguish a failed server from a restarting one: must be at least %s", d, minRemoveDead)
	}

	timeout := c.withDefaults().ElectionTimeout.Std()
	if timeout < cluster.MinElectionTimeout || timeout > cluster.MaxElectionTimeout {
		p.Add("election_timeout", "%s is out of range: must be between %s and %s", timeout, cluster.MinElectionTimeout, cluster.MaxElectionTimeout)
	}
}

// maxNames is the maximum number of names in a certificate.
const maxNames = 64

// minRemoveDead is the shortest remove_dead_after.
const minRemoveDead = 10 * time.Second

func (c Config) withDefaults() Config {
	if c.DataDir == "" {
		c.DataDir = DefaultDataDir
	}
	if c.AdminSocket == "" {
		c.AdminSocket = filepath.Join(c.DataDir, "admin.sock")
	}
	if c.Port == 0 {
		c.Port = DefaultPort
	}
	if c.PeerPort == 0 {
		c.PeerPort = DefaultPeerPort
	}
	if c.BootstrapExpect == 0 && len(c.RetryJoin) == 0 && c.Store == (Stores{}) {
		c.BootstrapExpect = 1
	}
	c.Snapshots, c.Audit = c.Snapshots.withDefaults(c.DataDir), c.Audit.withDefaults()
	if c.ElectionTimeout == 0 {
		c.ElectionTimeout = catalog.Duration(cluster.DefaultElectionTimeout)
	}
	if c.Autopilot.RemoveDeadAfter == 0 {
		c.Autopilot.RemoveDeadAfter = catalog.Duration(DefaultRemoveDeadAfter)
	}
	return c
}

// splitAdvertise parses "host", "host:port", "::1", or "[::1]:port".
func splitAdvertise(s string, port uint16) (host, number string) {
	number = fmt.Sprint(port)
	if _, err := netip.ParseAddr(s); err == nil {
		return s, number
	}
	if h, p, err := net.SplitHostPort(s); err == nil {
		return h, p
	}
	return s, number
}

// isHost reports whether s is a host that agents could connect to.
func isHost(s string) bool {
	if addr, err := netip.ParseAddr(s); err == nil {
		return !addr.IsUnspecified() && !addr.IsMulticast()
	}
	_, err := spiffe.ParseTrustDomain(s) // same syntax as lowercase hostnames
	return err == nil
}

// advertised returns the host and port at which agents reach the listener.
func (c Config) advertised(ctx context.Context, listener net.Addr) (host, port string, err error) {
	number := c.Port
	if tcp, ok := listener.(*net.TCPAddr); ok {
		number = uint16(tcp.Port) //nolint:gosec // a port
		if c.Advertise == "" && !tcp.IP.IsUnspecified() {
			return tcp.IP.String(), fmt.Sprint(number), nil
		}
	}
	if c.Advertise != "" {
		host, port = splitAdvertise(c.Advertise, number)
		return host, port, nil
	}
	host, err = machineAddress(ctx)
	return host, fmt.Sprint(number), err
}

// machineAddress picks one of this machine's addresses, preferring the source address of outgoing packets, and IPv4 over IPv6. It accepts
// private addresses but not link-local ones, and falls back to loopback.
func machineAddress(ctx context.Context) (string, error) {
	// Connecting a UDP socket consults the routing table without sending anything. These are documentation addresses (RFC 5737, RFC 3849), so
	// only a default route matches them.
	for _, far := range []struct{ network, address string }{{"udp4", "192.0.2.1:9"}, {"udp6", "[2001:db8::1]:9"}} {
		var d net.Dialer
		conn, err := d.DialContext(ctx, far.network, far.address)
		if err != nil {
			continue
		}
		host, _, err := net.SplitHostPort(conn.LocalAddr().String())
		_ = conn.Close() // nothing was sent
		if err == nil && isHost(host) {
			return host, nil
		}
	}
	addrs, err := net.InterfaceAddrs()
	if err != nil {
		return "", fmt.Errorf("cannot detect an address to advertise (set advertise to specify one): %w", err)
	}
	var usable []netip.Addr
	for _, a := range addrs {
		prefix, err := netip.ParsePrefix(a.String())
		if err == nil && prefix.Addr().IsGlobalUnicast() {
			usable = append(usable, prefix.Addr().Unmap())
		}
	}
	slices.SortStableFunc(usable, func(a, b netip.Addr) int { return a.BitLen() - b.BitLen() })
	if len(usable) == 0 {
		return "127.0.0.1", nil
	}
	return usable[0].String(), nil
}
