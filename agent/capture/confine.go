package capture

import (
	"net/netip"
	"slices"
)

// confine writes the chain that drops plaintext on its way to or from the proxy, if another program's IP rule has
// routed it off the host. Only the postrouting hook sees the final interface of a translated packet.
func (s *script) confine() {
	s.chain("confine", "filter hook postrouting priority 80", func() { // before sources are translated
		s.rule(`oif "lo" accept`)
		s.rule("ip saddr != 127.0.0.0/8 ip daddr != 127.0.0.0/8 meta mark != %#x accept", SwapMark)
		s.rule("ip6 saddr != ::1 ip6 daddr != ::1 meta mark != %#x accept", SwapMark)
		s.rule(`meta oifkind "vrf" accept`) // a VRF's loopback; packets that leave it pass this hook again

		// These errors quote the packet that caused them.
		s.rule("ip daddr 127.0.0.1 icmp type { destination-unreachable, time-exceeded } drop")
		s.rule("ip6 daddr ::1 icmpv6 type { destination-unreachable, time-exceeded } drop")

		for _, via := range s.Via() {
			s.rule("%s daddr %s tcp dport %s drop", ip(via), loopback(via), s.ports)
			s.rule("%s saddr %s tcp sport %s drop", ip(via), loopback(via), s.ports)
		}

		if s.Dialed.Confined {
			s.rule("meta mark %#x drop", SwapMark)
		}

		s.endpoints("", "saddr . tcp sport", s.preserved(), "drop")

		// Binding the proxy's socket to the loopback interface confines only IPv4.
		ipv6 := slices.DeleteFunc(s.preserved(), func(app netip.AddrPort) bool { return app.Addr().Is4() })
		s.endpoints("", "saddr . tcp dport", ipv6, "drop")
	})
}
