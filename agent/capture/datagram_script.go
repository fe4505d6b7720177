package capture

import (
	"fmt"
	"net/netip"
)

// The last 32 bits of an IPv6 packet's addresses. Virtual addresses differ only in these.
const (
	ipv6SourceSuffix      = "@nh,160,32"
	ipv6DestinationSuffix = "@nh,288,32"
)

// portMap is an nftables map from a virtual address and a client's UDP port to the port that the client sent to.
type portMap struct {
	name string
	// source and destination are the expressions for the address in a key.
	source, destination string
}

// portMapFor returns the map for a range's address family.
//
// nft 1.0.6 can't set a port from a map whose key has a whole IPv6 address, and 1.0.2 accepts no raw part of a packet in a key. So
// IPv6 rules pass the address's suffix through the packet mark.
func portMapFor(virtual netip.Prefix) portMap {
	if virtual.Addr().Is4() {
		return portMap{name: "ports_ip", source: "ip saddr", destination: "ip daddr"}
	}

	return portMap{name: "ports_ipv6", source: "meta mark", destination: "meta mark"}
}

func (s *script) declarePortMaps() {
	for _, p := range s.Ranges {
		ports := portMapFor(p)
		fmt.Fprintf(&s.text, "\tmap %s { typeof %s . udp sport : udp dport; flags dynamic, timeout; timeout 5m; size 262144; }\n",
			ports.name, ports.destination)
	}
}

// portMapChains writes the chains that forget, record and restore a flow's original port.
func (s *script) portMapChains() {
	for _, p := range s.Ranges {
		ports := portMapFor(p)
		request := fmt.Sprintf("@%s { %s . udp sport : udp dport }", ports.name, ports.destination)

		s.portMapChain("forget", p, ipv6DestinationSuffix, "delete "+request)
		s.portMapChain("record", p, ipv6DestinationSuffix, "update "+request)

		if s.restoresPorts() {
			restore := fmt.Sprintf("udp sport set %[2]s . udp dport map @%[1]s update @%[1]s { %[2]s . udp dport : udp sport }",
				ports.name, ports.source)
			s.portMapChain("restore", p, ipv6SourceSuffix, restore)
		}
	}
}

func (s *script) portMapChain(action string, virtual netip.Prefix, ipv6Suffix, statement string) {
	s.chain(action+"_"+ip(virtual.Addr()), "", func() {
		if virtual.Addr().Is4() {
			s.rule("%s", statement)
			return
		}

		// The sender chooses the suffix, and marks identify callers. A separate rule clears the mark even if the statement fails.
		s.rule("meta mark set %s", ipv6Suffix)
		s.rule("%s", statement)
		s.rule("meta mark set 0")
	})
}

// datagramChains writes the chains that mark a caller's datagrams, and that hand them to the caller's port.
func (s *script) datagramChains() {
	s.callerChains("mark", func(c Caller) {
		s.rule("meta mark set %#x accept comment %q", c.mark(), c.Service.Short())
	})
	s.callerChains("divert", func(c Caller) {
		for _, p := range s.Ranges {
			s.rule("%s daddr %s meta l4proto udp tproxy %[1]s to %[3]s meta mark set 0 goto record_%[1]s",
				ip(p.Addr()), p, netip.AddrPortFrom(loopback(p.Addr()), c.Port))
		}
	})
	s.chain("datagrams", "", s.datagrams)
}

// datagrams marks each datagram with its caller.
func (s *script) datagrams() {
	s.rule("meta skuid %s goto refuse", list(s.ExcludedUsers))
	s.guardSharedUsers()

	// An update keeps an element's value, which may belong to an earlier socket on this port, so a new flow deletes the element.
	for _, p := range s.Ranges {
		s.rule("%s daddr %s ct status & confirmed == 0 jump forget_%[1]s", ip(p.Addr()), p)
	}

	s.gotoCaller("mark")
	s.rule("goto refuse")
}

// prerouting hands marked datagrams to the proxy, and records their original destination port.
func (s *script) prerouting() {
	s.rule("meta l4proto != udp accept")
	s.rule(`iif != "lo" accept`)

	// The standby table sees the datagram after the original has cleared its mark.
	for _, p := range s.Ranges {
		s.rule("meta mark 0 %s daddr %s goto record_%[1]s", ip(p.Addr()), p)
	}

	var branches []branch

	seen := map[int]bool{} // a service's callers can share a port

	for i, c := range s.Callers {
		if !seen[c.mark()] {
			seen[c.mark()] = true
			branches = append(branches, branch{fmt.Sprintf("%#x", c.mark()), "goto " + numbered("divert", i)})
		}
	}

	s.rule("meta mark vmap %s", list(branches))
}

// answer restores the original port in replies, and refreshes the entry for clients that only receive.
// An unprivileged proxy can choose only the source address of a reply.
func (s *script) answer() {
	if !s.restoresPorts() {
		return
	}

	for _, p := range s.Ranges {
		s.rule("%s saddr %s udp sport %s goto restore_%[1]s", ip(p.Addr()), p, s.ports)
	}
}

func (s *script) restoresPorts() bool { return !s.OneWay && len(s.Callers) > 0 }
