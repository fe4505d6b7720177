package observation

import (
	"net/netip"
	"slices"
	"time"
)

// OverflowPeriod is how long a host's traffic counts as unknown after it has dropped an observation.
const OverflowPeriod = 10 * time.Minute

// Scope is a class of destinations, as seen from one host. Each has its own quota, so calls to the internet can't crowd out
// calls to other nodes.
type Scope string

// The scopes.
const (
	// Nearby addresses are loopback, or share a /16 (IPv4) or a /48 (IPv6) with one of the host's addresses.
	Nearby  Scope = "nearby"
	Private Scope = "private"
	Public  Scope = "public"
)

// ScopeOf returns the scope of a destination for a host with the given addresses.
func ScopeOf(destination netip.Addr, own []netip.Addr) Scope {
	bits := 48
	if destination.Is4() {
		bits = 16
	}

	network := netip.PrefixFrom(destination, bits)

	switch {
	case !destination.IsGlobalUnicast() || slices.ContainsFunc(own, network.Contains):
		return Nearby
	case IsPrivate(destination):
		return Private
	default:
		return Public
	}
}

// IsPrivate reports whether an address is private (RFC 1918, RFC 4193) or shared (RFC 6598).
func IsPrivate(address netip.Addr) bool {
	return address.IsPrivate() || netip.PrefixFrom(netip.AddrFrom4([4]byte{100, 64}), 10).Contains(address)
}

// Summary stands for direct outbound connections that succeeded, but whose destinations exceeded a quota.
type Summary struct {
	Scope Scope `json:"scope"`
	// Port is zero if there were too many ports to list.
	Port uint16 `json:"port,omitzero"`
	// Idle is the time since the last such connection.
	Idle time.Duration `json:"idle,omitzero"`
}

// Incomplete reports whether the host has dropped observations that its summaries don't account for.
func (r Report) Incomplete() bool { return r.Overflowed && !r.OnlySummarized }
