package capture

import (
	"fmt"
	"maps"
	"net/netip"
	"slices"

	"github.com/meshd/meshd/proxy/synhold"
)

// The rules in this file let the proxy hold the SYNs of connections to adopted addresses. They change nothing unless a
// listener has opted in, so they never depend on the state of the proxy or the agent.

const (
	resets = "tcp flags & rst == rst"
	// holdProbe uses every optional feature that these rules need.
	holdProbe = "ip ttl set 1 notrack log group 1"
)

// addHeld gives each network the adopted addresses that it captures. listed are the addresses that nodes list, which aren't adopted.
func (d *derivation) addHeld(listed []netip.AddrPort) {
	for _, r := range d.networks {
		if len(r.Callers) == 0 {
			continue
		}

		r.InProxy = d.Stages.InProxy

		held := slices.Clone(d.Stages.Enforced)
		for _, routed := range r.Routed {
			held = append(held, routed...)
		}

		held = slices.DeleteFunc(held, func(address netip.AddrPort) bool {
			return d.excluded[address.Port()] != "" || slices.Contains(listed, address)
		})
		slices.SortFunc(held, netip.AddrPort.Compare)

		if len(held) > 0 {
			r.Held = slices.Compact(held)
		}
	}
}

func (r Rules) holds() bool { return len(r.Held) > 0 && len(r.Callers) > 0 && !r.NoHold }

// admitsResent reports whether the agent may have to send a held SYN again.
func (r Rules) admitsResent() bool { return r.holds() || r.InProxy && !r.NoHold }

// logDialed writes the rules for SYNs that haven't been translated yet.
func (s *script) logDialed() {
	// The agent sends a SYN in its translated form. Connection tracking already has an entry for it, which the reply uses.
	// Without this rule, the SYN would be refused as a direct connection to a caller's port.
	if s.admitsResent() {
		s.rule("meta mark %#x %s tcp dport %s notrack accept", synhold.Mark, opens, s.ports)
	}

	if s.holds() {
		s.destinations("", s.Held, logStatement(synhold.PrefixDialed))
	}
}

// jumpToHold writes the rules for packets on their way into a listener. Resets reveal the clients that never complete their handshakes.
func (s *script) jumpToHold() {
	if !s.holds() {
		return
	}

	for _, flags := range []string{opens, resets} {
		s.rule(`%s iif "lo" tcp dport %s ct status dnat jump hold`, flags, s.ports)
	}
}

// holdChains writes one rule per port, because older versions of nft can't concatenate the original port with an address.
func (s *script) holdChains() {
	if !s.holds() {
		return
	}

	s.chain("held", "", func() {
		s.rule("%s meta nfproto ipv4 ip ttl set %d", opens, synhold.HeldTTL)
		s.rule("%s meta nfproto ipv6 ip6 hoplimit set %d", opens, synhold.HeldTTL)
		s.rule("%s", logStatement(synhold.PrefixCaptured))
	})

	byPort := map[uint16][]netip.Prefix{}
	for _, address := range s.Held {
		byPort[address.Port()] = append(byPort[address.Port()], netip.PrefixFrom(address.Addr(), address.Addr().BitLen()))
	}

	s.chain("hold", "", func() {
		for _, port := range slices.Sorted(maps.Keys(byPort)) {
			s.addresses(fmt.Sprintf("meta l4proto tcp ct original proto-dst %d ct original %%s daddr %%s goto held", port), byPort[port])
		}
	})
}

func logStatement(prefix string) string {
	return fmt.Sprintf("log prefix %q group %d", prefix, synhold.LogGroup)
}

// guardIdentity writes the rules that keep a socket from inheriting another caller's identity. If a SYN gets no response, its translation
// outlives the socket, and would apply to the next socket with the same source port.
//
// Such a SYN is rejected, which ends the translation, but the reset is dropped. The retransmission then starts afresh.
func (s *script) guardIdentity() {
	s.rule("%s tcp sport %s ct state related ct status dnat drop", resets, s.ports)

	for _, via := range s.Via() {
		s.rule("%s %s daddr %s tcp dport %s ct status dnat jump identity", opens, ip(via), loopback(via), s.ports)
	}
}

// identity returns if streams would redirect a socket to the port that its SYN is going to.
func (s *script) identity() {
	s.rule("meta skuid %s goto refuse", list(s.ExcludedUsers))
	s.guardSharedUsers()

	for _, c := range s.Callers {
		s.rule("%stcp dport %d return", s.match(c.Match), c.Port)
		s.rule("%sgoto refuse", s.match(c.Match))
	}

	s.rule("goto refuse")
}
