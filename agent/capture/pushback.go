package capture

import (
	"fmt"
	"net/netip"
	"slices"

	"github.com/meshd/meshd/agent/netns"
)

// Pushback drops one caller's new SYNs to one dialed address, as a server with a full backlog does. See DESIGN.md.

// PushedBack is the packet priority of a redirected SYN that pushback is about to drop, in nft syntax.
const PushedBack = "0x6d710001"

const (
	// pushBackTimeout is how long the kernel remembers a request, in nft syntax.
	pushBackTimeout = "1s"
	// maxPushBacks limits the blocked addresses per network and address family.
	maxPushBacks = 1024
	// pushBackClass is the upper half of the packet priorities that identify callers.
	pushBackClass = 0x6d70
)

// PushBack drops the new SYNs that would be redirected from dialed to the caller's port, for one second after the latest call.
// It has no effect if the rules aren't loaded. It is safe for concurrent use, and doesn't wait for a reload.
func (r Rules) PushBack(port uint16, dialed netip.AddrPort) error {
	address := dialed.Addr()
	unicast := address.IsGlobalUnicast() || address.IsLoopback()

	switch {
	case !slices.ContainsFunc(r.Callers, func(c Caller) bool { return c.Port == port }):
		return fmt.Errorf("port %d doesn't belong to a captured caller", port)
	case !unicast || address.Is4In6() || address.Zone() != "" || dialed.Port() == 0 || !r.hasFamily(address):
		return fmt.Errorf("%s is not an address that can be captured", dialed)
	}

	_, err := netns.In(r.Network, func() (struct{}, error) {
		return struct{}{}, sendPushBack(dialed, callerPriority(port))
	})

	return err
}

// callerPriority returns the packet priority that stands for a caller's port in the pushback sets. Older versions of nft can't
// concatenate a constant, or the original port after NAT. Priorities have no effect on the loopback interface.
func callerPriority(port uint16) int { return pushBackClass<<16 | int(port) }

func pushBackSet(family netip.Addr) string { return "pushback_" + ip(family) }

func (s *script) declarePushBackSets() {
	for _, via := range s.Via() {
		addressType := "ipv4_addr"
		if via.Is6() {
			addressType = "ipv6_addr"
		}

		fmt.Fprintf(&s.text, "\tset %s { type %s . inet_service . classid; flags dynamic, timeout; timeout %s; size %d; }\n",
			pushBackSet(via), addressType, pushBackTimeout, maxPushBacks)
	}
}

// takePushBackRequests diverts the datagrams of sendPushBack.
func (s *script) takePushBackRequests() {
	priorities := set(s.Callers, func(c Caller) any { return fmt.Sprintf("%#x", callerPriority(c.Port)) })
	s.rule("meta l4proto udp meta priority %s goto pushback_request", priorities)
}

// dropPushedBack comes after NAT, so that discovery doesn't mistake the SYN for a direct connection.
func (s *script) dropPushedBack() { s.rule("meta priority %s drop", PushedBack) }

// pushBackChains writes the chains that fill and consult the sets. Only NAT chains lead to them, so they see only a connection's first packet.
func (s *script) pushBackChains() {
	s.chain("pushback_request", "", func() {
		for _, via := range s.Via() {
			s.rule("update @%s { %s saddr . udp dport . meta priority }", pushBackSet(via), ip(via))
		}

		s.rule("drop")
	})

	s.chain("pushback_lookup", "", func() {
		for _, via := range s.Via() {
			s.rule("%s daddr . tcp dport . meta priority @%s meta priority set %s", ip(via), pushBackSet(via), PushedBack)
		}
	})

	// As in streams, the first matching caller decides.
	s.chain("pushback", "", func() {
		for _, c := range s.Callers {
			s.rule("%smeta priority set %#x goto pushback_lookup", s.match(c.Match), callerPriority(c.Port))
		}
	})
}
