package capture

// confine writes the chain that drops plaintext on its way to or from the proxy, if another program's IP rule has
// routed it off the host. Only the postrouting hook sees the final interface of a translated packet.
func (s *script) confine() {
	s.chain("confine", "filter hook postrouting priority 80", func() { // before sources are translated
		s.rule(`oif "lo" accept`)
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

		for _, app := range s.preserved() {
			s.rule("%s saddr %s tcp sport %d drop", ip(app.Addr()), app.Addr(), app.Port())

			if app.Addr().Is6() { // binding the proxy's socket to the loopback interface confines only IPv4
				s.rule("ip6 saddr %s tcp dport %d drop", app.Addr(), app.Port())
			}
		}
	})
}
