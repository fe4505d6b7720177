package capture

import (
	"net/netip"
	"slices"
	"time"

	"github.com/meshd/meshd/agent/netns"
	"github.com/meshd/meshd/catalog"
)

// Rules are the capture rules for one network namespace. They are immutable once built.
type Rules struct {
	Network netns.Namespace `json:"network,omitzero"`
	// Ranges are the virtual address ranges, one for each address family that the network has.
	Ranges []netip.Prefix `json:"ranges"`
	// Instances are the other destinations that are captured.
	Instances []netip.AddrPort `json:"instances,omitempty"`
	// Routed are the destinations that are captured only for one service.
	Routed map[catalog.Name][]netip.AddrPort `json:"routed,omitempty"`
	// Held are the adopted addresses among these, whose SYNs the proxy can hold.
	Held []netip.AddrPort `json:"held,omitempty"`
	// InProxy is as in Stages. The proxy may then still hold the SYNs of an address that has left Held.
	InProxy bool `json:"in_proxy,omitzero"`
	// Callers are tried in order.
	Callers []Caller `json:"callers,omitempty"`
	// Refused are callers without an identity or a port. The calls that would be captured are
	// reset, because they would otherwise bypass intentions and egress rules.
	Refused   []Caller    `json:"refused,omitempty"`
	Protected []Protected `json:"protected,omitempty"`
	// Guarded are the protected or closed ports of instances whose address is absent. They get rules in advance, but aren't
	// reported as protected, because the application may run on another machine.
	Guarded []Protected `json:"guarded,omitempty"`
	// OwnAddresses are the addresses at which protected or adoptable instances are, or once were, present on this host.
	OwnAddresses []netip.Addr `json:"own_addresses,omitempty"`
	// Preserved are the loopback addresses of the application ports that can see their callers' addresses.
	Preserved []netip.AddrPort `json:"preserved,omitempty"`
	// Dialed is zero unless an adoption has set preserve_dialed_address. Only the host's rules have it.
	Dialed DialedRules `json:"dialed,omitzero"`
	// Closed are the TCP ports that an adoption stage has closed at all addresses.
	Closed []uint16 `json:"closed,omitempty"`
	// Localhost are the loopback addresses of Closed ports that are captured. Only the host's rules have them.
	Localhost []LocalhostAddress `json:"localhost,omitempty"`
	// Adoptable lists the accepted ports of all networks. Only the host's rules have it.
	Adoptable []AdoptablePort `json:"adoptable,omitempty"`
	// SSH are the ports of sshd.
	SSH []uint16 `json:"ssh,omitempty"`
	// Trusted are root and the users of the agent and the proxy.
	Trusted           []uint32       `json:"trusted,omitempty"`
	ExcludedUsers     []uint32       `json:"excluded_users,omitempty"`
	ExcludedAddresses []netip.Prefix `json:"excluded_addresses,omitempty"`
	// TCP connections to BypassPorts or BypassAddresses are not captured. Unlike ExcludedAddresses, they affect nothing else.
	BypassPorts     []uint16       `json:"-"`
	BypassAddresses []netip.Prefix `json:"-"`
	// OneWay omits the rules for UDP replies. Newer kernels don't let rules modify packets in a network
	// owned by a user namespace, such as a rootless container's.
	OneWay bool `json:"-"`
	// NoHold omits the rules for Held, if the kernel rejects them.
	NoHold bool `json:"-"`
	// CgroupPaths matches cgroups by path, for kernels without the nft_hash module.
	CgroupPaths bool `json:"-"`
	// Units is zero unless a caller is an exact unit.
	Units UnitRules `json:"units,omitzero"`
}

// Match selects a service's sockets within its network namespace. The zero value matches all sockets.
type Match struct {
	// User is 0 to match any user. Root is never matched by user ID.
	User uint32 `json:"user,omitzero"`
	// Cgroup is the path of a v2 cgroup, and CgroupID is its inode. The kernel compares the inode, so a recreated cgroup needs new rules.
	Cgroup   string `json:"cgroup,omitempty"`
	CgroupID uint64 `json:"cgroup_id,omitzero"`
	// Unit is set if Cgroup belongs to an exact unit. A set in the kernel has its ID instead of CgroupID, so it can restart.
	Unit bool `json:"unit,omitzero"`
}

// overlaps reports whether some socket matches both m and o, with neither being more specific.
func (m Match) overlaps(o Match) bool {
	return m.Cgroup == o.Cgroup && (m.User == o.User || m.User == 0 || o.User == 0)
}

// Caller is a user or container whose connections use a service's identity.
type Caller struct {
	Service catalog.Name `json:"service"`
	Match
	// Who is a human-readable description of the caller.
	Who string `json:"who"`
	// Port is where the proxy accepts its connections, on loopback.
	Port uint16 `json:"port"`
	// EgressPorts are destination ports that are captured for every remote address that isn't excluded.
	EgressPorts []uint16 `json:"egress_ports,omitempty"`
}

// Protected is an application port that is reachable only through the mesh.
type Protected struct {
	Service catalog.Name `json:"service"`
	// Transport is "tcp" or "udp".
	Transport string `json:"transport"`
	Port      uint16 `json:"port"`
	// Address limits the rules to one destination. It is set only in Rules.Guarded.
	Address netip.Addr `json:"address,omitzero"`
	// Permissive is the time until which connections that bypass the mesh are counted but not rejected.
	Permissive time.Time `json:"permissive,omitzero"`
}

// Via returns, for each family, the source address with which captured connections reach the proxy. It is
// the first address in the range: no service has it, and no process can connect from it.
func (r Rules) Via() (all []netip.Addr) {
	for _, p := range r.Ranges {
		all = append(all, p.Addr())
	}
	return all
}

func (r Rules) host() bool { return r.Network.Name() == "" }

// untouched returns the destinations that are never captured: the built-in and the configured exclusions.
func (r Rules) untouched() []netip.Prefix { return slices.Concat(neverCaptured(), r.ExcludedAddresses) }

// virtual reports whether the rules treat a as a virtual address.
func (r Rules) virtual(a netip.Addr) bool {
	return within(r.Ranges, a) && !within(neverCaptured(), a) && !within(r.ExcludedAddresses, a)
}

func within(networks []netip.Prefix, a netip.Addr) bool {
	return slices.ContainsFunc(networks, func(p netip.Prefix) bool { return p.Contains(a) })
}

func loopback(family netip.Addr) netip.Addr {
	if family.Is4() {
		return netip.AddrFrom4([4]byte{127, 0, 0, 1})
	}
	return netip.IPv6Loopback()
}
