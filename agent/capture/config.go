// Package capture implements traffic capture (transparent proxying). It redirects the connections of
// unmodified applications to mesh-proxy, and blocks access to their ports from outside the mesh. It
// maintains an nftables table, its standby copy and the routes for virtual addresses in the network namespace of the
// host and of each container. See DESIGN.md.
package capture

import (
	"cmp"
	"fmt"
	"math"
	"net/netip"
	"sync"

	"github.com/meshd/meshd/catalog"
)

const (
	// DefaultFirstPort is below the ranges from which Linux and Nomad allocate ports.
	DefaultFirstPort = 15100
	// maxCallers is how many users and containers a host captures, and so how many ports it may use.
	maxCallers = 1024
	// lowestPort is the lowest port that a proxy can open without the agent's help.
	lowestPort = 1024
)

// Config is the capture block in agent.hcl. It tunes capture but does not turn it on.
type Config struct {
	// ExcludePorts are neither captured at instance addresses nor protected.
	ExcludePorts []uint16 `json:"exclude_ports,omitempty"`
	// ExcludeAddresses are IP addresses or CIDRs that are not captured and may reach protected ports.
	ExcludeAddresses []string `json:"exclude_addresses,omitempty"`
	// ExcludeUsers are user names or IDs that are not captured and may reach protected ports.
	ExcludeUsers []string `json:"exclude_users,omitempty"`
	// FirstPort is the start of the range of loopback ports on which the proxy listens, one per caller.
	FirstPort uint16 `json:"first_port,omitzero"`
}

func (c Config) firstPort() uint16 { return cmp.Or(c.FirstPort, DefaultFirstPort) }

// Validate reports every problem as catalog.FieldErrors.
func (c Config) Validate() error {
	var p catalog.Problems
	for i, port := range c.ExcludePorts {
		if port == 0 {
			p.Add(fmt.Sprintf("exclude_ports[%d]", i), "invalid port 0: must be between 1 and 65535")
		}
	}
	for i, text := range c.ExcludeAddresses {
		field := fmt.Sprintf("exclude_addresses[%d]", i)
		switch written, _ := netip.ParsePrefix(text); {
		case !parsePrefix(text).IsValid():
			p.Add(field, "invalid address %q: expected an IP address or a CIDR range such as \"10.9.0.0/24\"", text)
		case written != written.Masked(): // "10.9.0.0/2" would open the protected ports to a quarter of all addresses
			p.Add(field, "%q is ambiguous: use %q for the network or %q for the single address", text, written.Masked(), written.Addr())
		}
	}
	for i, name := range c.ExcludeUsers {
		if name == "" {
			p.Add(fmt.Sprintf("exclude_users[%d]", i), "must not be empty: specify a user name or UID")
		}
	}
	if port, most := int(c.firstPort()), math.MaxUint16+1-maxCallers; port < lowestPort || port > most {
		p.Add("first_port", "invalid port %d: must be between %d and %d", port, lowestPort, most)
	}
	return p.Err()
}

// parsePrefix parses a CIDR or a single address. It returns the zero Prefix for anything else.
func parsePrefix(text string) netip.Prefix {
	p, _ := netip.ParsePrefix(text)
	if a, err := netip.ParseAddr(text); err == nil && a.Zone() == "" {
		p = netip.PrefixFrom(a, a.BitLen())
	}
	if p.Addr().Is4In6() {
		return netip.Prefix{}
	}
	return p.Masked()
}

// neverCaptured returns the built-in address exclusions. The result is cached, because every DNS query
// needs it, and must not be modified.
var neverCaptured = sync.OnceValue(func() (all []netip.Prefix) {
	for _, text := range []string{
		"255.255.255.255",             // DHCP; it lies in 240.0.0.0/4
		"169.254.0.0/16", "fe80::/10", // most clouds' metadata services
		"168.63.129.16", "100.100.100.200", "fd00:ec2::/32", "fd20:ce::254", // Azure, Alibaba, AWS and Google
	} {
		all = append(all, parsePrefix(text))
	}
	return all
})
