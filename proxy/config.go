// Package proxy defines the plan, which is a proxy's configuration: the sockets it listens on, the upstreams it can call, and the
// callers it accepts. A Config is immutable and contains no private keys or runtime state. Connection pools, ejections and counters
// live in proxy/dataplane, keyed by the names in the plan.
package proxy

import (
	"net/netip"
	"strings"

	"github.com/meshd/meshd/ca"
	"github.com/meshd/meshd/ca/spiffe"
	"github.com/meshd/meshd/catalog"
)

// Config is a proxy's complete plan. The zero value has no listeners and allows no traffic.
type Config struct {
	// Position is the position of the newest data in the plan.
	Position catalog.Position `json:"position"`
	// Bundle has the roots of every trust domain that is allowed, and the revoked keys.
	Bundle ca.Bundle `json:"bundle"`
	// Leaving, unless zero, is the key of a root that is about to leave Bundle. The proxy moves
	// its pools to new connections, and counts the connections that still depend on that root.
	Leaving ca.Hash `json:"leaving,omitzero"`
	// TrustDomain is the proxy's own trust domain.
	TrustDomain string `json:"trust_domain"`
	// Zone is the zone of the proxy, empty if it is not known. The proxy prefers
	// endpoints in its zone.
	Zone      string     `json:"zone,omitempty"`
	Listeners []Listener `json:"listeners,omitempty"`
	Inbounds  []Inbound  `json:"inbounds,omitempty"`
	Gateways  []Gateway  `json:"gateways,omitempty"`
	Clusters  []Cluster  `json:"clusters,omitempty"`
	Policies  []Policy   `json:"policies,omitempty"`
	// Drains lists the local instances whose sessions the proxy must close.
	Drains []Drain `json:"drains,omitempty"`
	// StaleCallers lists the certificate keys of callers whose nodes are stale. Their connections are reset sooner if they go silent.
	StaleCallers []ca.Hash `json:"stale_callers,omitempty"`
	// RevokedCallers names the owners of the revoked keys in Bundle, as far as they are known. It is set only for Envoy.
	RevokedCallers []RevokedCaller `json:"revoked_callers,omitempty"`
	// SwappedPorts lists the applications, as in Inbound.Local, for which the kernel has the rules that preserve callers' addresses.
	SwappedPorts []string `json:"swapped_ports,omitempty"`
	// Roles is nil unless the host runs or calls a service with instance roles.
	Roles *HostRoles `json:"roles,omitempty"`
	// Egress has the rules for names outside the mesh.
	Egress []catalog.Egress `json:"egress,omitempty"`
	// AccessLog is the target of the access log: the absolute path of a file, or
	// AccessLogStdout. If it is empty, there is none. A proxy that can't write
	// there still serves.
	AccessLog string `json:"access_log,omitempty"`
	// Peers lists the peer meshes. Exports lists what they can reach through this proxy as a mesh gateway.
	Peers   []Peer   `json:"peers,omitempty"`
	Exports []Export `json:"exports,omitempty"`
	// Tracing is nil if it is off.
	Tracing *Tracing `json:"tracing,omitempty"`
	// RouteMetrics enables the metrics for named routing rules.
	RouteMetrics bool `json:"route_metrics,omitzero"`
	// Limits caps the resources that clients can make the proxy use.
	Limits Limits `json:"limits,omitzero"`
}

// AccessLogStdout as Config.AccessLog is the proxy's standard output.
const AccessLogStdout = "stdout"

// A ListenerKind identifies the purpose of a listening socket. A new kind also needs an entry in the data plane's table of kinds.
type ListenerKind string

const (
	// ListenMesh accepts mutual TLS from other proxies.
	ListenMesh ListenerKind = "mesh"
	// ListenUpstream accepts plain connections of one local service to one
	// destination.
	ListenUpstream ListenerKind = "upstream"
	// ListenGuarded is like ListenUpstream, but only for the processes of Listener.Workloads. A
	// proxy that can't identify processes rejects the plan, as it does for any unknown kind.
	ListenGuarded ListenerKind = "guarded"
	// ListenSeed accepts no connections. It is one of two idle sockets that a proxy uses to dial in
	// another network namespace; see Inbound.Seeds.
	ListenSeed ListenerKind = "seed"
)

// Upstream reports whether local applications connect to such a listener.
func (k ListenerKind) Upstream() bool { return k == ListenUpstream || k == ListenGuarded }

// Listener describes a listening socket. The agent opens it and passes it to the proxy by name. If there is no agent, the proxy opens
// it itself.
type Listener struct {
	// Name is unique in the plan, and stays the same over restarts:
	// "mesh" or "upstream/SOURCE/DESTINATION/PORT".
	Name string       `json:"name"`
	Kind ListenerKind `json:"kind"`
	// Address is host:port with a numeric host, or an empty one for every
	// address of the host; or "unix:" and the path of a unix socket, for an
	// upstream listener. A passed socket is used only if it is bound there.
	Address string `json:"address"`
	// SocketMode is the mode of a unix socket, see catalog.ParseSocketMode.
	SocketMode string `json:"socket_mode,omitempty"`
	// Source is the service that owns an upstream listener. Its connections have
	// the identity of that service.
	Source spiffe.ID `json:"source,omitzero"`
	// Cluster is the name of an upstream listener's destination.
	Cluster string `json:"cluster,omitempty"`
	// Destinations replaces Cluster on listeners where each caller chooses its destination.
	Destinations []Destination `json:"destinations,omitempty"`
	// Via is the source address that the kernel assigns to a captured listener's connections.
	// No process can connect from it directly.
	Via netip.Addr `json:"via,omitzero"`
	// Egress says which connections of a captured listener are for the outside.
	Egress CapturedEgress `json:"egress,omitzero"`
	// Workloads lists the workloads whose processes a guarded listener serves. If it is empty, none are served.
	Workloads []Workload `json:"workloads,omitempty"`
	// Network names the network namespace of a container, in which only the agent can open
	// the socket. It is empty for the proxy's own.
	Network string `json:"network,omitempty"`
}

// UnixAddress returns the Address of a listener on a unix socket.
func UnixAddress(path string) string { return unixPrefix + path }

const unixPrefix = "unix:"

// UnixPath returns the path of a listener's unix socket, and false if it
// listens on TCP.
func (l Listener) UnixPath() (path string, ok bool) { return strings.CutPrefix(l.Address, unixPrefix) }

// Inbound is a port of a local instance that is reachable from the mesh.
type Inbound struct {
	// ServerName is the SNI that picks the instance and the port, see ServerName.
	ServerName string `json:"server_name"`
	// Service is the identity that the proxy presents.
	Service  spiffe.ID        `json:"service"`
	Instance string           `json:"instance"`
	Port     string           `json:"port"`
	Protocol catalog.Protocol `json:"protocol"`
	// Local is the application's own host:port.
	Local string `json:"local"`
	// Network is the network namespace of Local, as in Listener.
	Network string `json:"network,omitempty"`
	// Delivery controls how requests and connections are passed to the application.
	catalog.Delivery
	// Staged is set if an adoption stage applies. The application then sees its callers' addresses if it is in Config.SwappedPorts,
	// and otherwise this host's address.
	Staged bool `json:"staged,omitzero"`
	// Dialed is nil unless the port is staged, and calls go to the application's real addresses instead of Local.
	Dialed *DialedAddresses `json:"dialed,omitempty"`
	// AddressRelays lists the ingress gateways whose clients' addresses are preserved instead of their own.
	AddressRelays []spiffe.ID `json:"address_relays,omitempty"`
	// Localhost has the routes for callers on this host that dialed a loopback address.
	Localhost []LocalhostRoute `json:"localhost,omitempty"`
	// Outside is not nil if Local is a destination outside the mesh, rather than
	// an application of this host.
	Outside *Outside `json:"outside,omitempty"`
	// Egress is set if each call names a host from Config.Egress instead of going to Local.
	Egress bool `json:"egress,omitzero"`
	// Role is nil unless this is a port's second name, for calls to the instance's role.
	Role *InboundRole `json:"role,omitempty"`
	// ConsulName, if not empty, is the SNI by which Traefik reaches the port; see ca.ConsulID. Instances of one service share it.
	ConsulName string `json:"consul_name,omitempty"`
	// NoMultiplex makes the proxy decline multiplexed links, even from callers that don't know Cluster.NoMultiplex.
	NoMultiplex bool `json:"no_multiplex,omitzero"`
	// MultiplexSessions makes the proxy accept TCP sessions on multiplexed links.
	MultiplexSessions bool `json:"multiplex_sessions,omitzero"`
}

// DialedAddresses are the real addresses of an application's port. They may belong to other hosts.
type DialedAddresses struct {
	// Listed are the addresses that a caller may choose.
	Listed []netip.Addr `json:"listed,omitempty"`
	// Selectors has the addresses at which the kernel's rules can preserve the caller's address, and the destination port that
	// selects each one. They are usable while Inbound.Local is in Config.SwappedPorts.
	Selectors map[netip.Addr]uint16 `json:"selectors,omitempty"`
}

// Seeds returns the two listeners needed for an inbound in another network namespace, or nil for other
// inbounds. Their address only selects the address family. UDP needs a single ListenDelivery listener.
func (in Inbound) Seeds() []Listener {
	if in.Network == "" {
		return nil
	}
	if in.Protocol == catalog.ProtocolUDP {
		return []Listener{{Name: "delivery@" + in.Network, Kind: ListenDelivery, Address: "0.0.0.0:0", Network: in.Network}}
	}
	family, address := "ipv4", "127.0.0.1:0"
	if local, _ := netip.ParseAddrPort(in.Local); local.Addr().Unmap().Is6() {
		family, address = "ipv6", "[::1]:0"
	}
	seed := func(name string) Listener {
		return Listener{Name: "seed/" + family + "-" + name + "@" + in.Network, Kind: ListenSeed, Address: address, Network: in.Network}
	}
	return []Listener{seed("a"), seed("b")}
}

// Outside describes how to connect to an external destination.
type Outside struct {
	// Authority replaces the authority of HTTP requests.
	Authority string `json:"authority"`
	// TLS, if not nil, protects the connection.
	TLS *OutsideTLS `json:"tls,omitempty"`
	// Relay, if not nil, is used instead of Local. Local is then the sidecar's port.
	Relay *Relay `json:"relay,omitempty"`
}

// OutsideTLS holds the TLS settings for an external destination.
type OutsideTLS struct {
	// ServerName is the SNI, and the name that the certificate must have.
	ServerName string `json:"server_name"`
	// CAFile is a PEM file of roots that the certificate must chain to. If it is
	// empty, the system roots are used.
	CAFile string `json:"ca_file,omitempty"`
}
