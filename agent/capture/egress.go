package capture

import (
	"net/netip"
	"slices"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/proxy"
)

// egressPorts returns the definition's egress ports that are not excluded.
func (d *derivation) egressPorts(def catalog.Definition) (ports []uint16) {
	for _, port := range def.EgressPorts {
		if why := d.excluded[port]; why != "" {
			d.problem(def.Ref(), "egress port %d of %s is not captured: it is excluded (%s)", port, def.Ref().Short(), why)
		} else {
			ports = append(ports, port)
		}
	}
	return ports
}

// Egress describes which of a caller's captured connections are egress traffic.
func (r Rules) Egress(c Caller) (e proxy.CapturedEgress) {
	if len(c.EgressPorts) == 0 {
		return e
	}
	e.Ports, e.Virtual = c.EgressPorts, r.Ranges
	for _, a := range slices.Concat(r.Instances, r.Routed[c.Service], r.localhostFor(c)) {
		if slices.Contains(e.Ports, a.Port()) {
			e.Instances = append(e.Instances, a)
		}
	}
	return e
}

// leaves reports whether the rules treat a connection to another machine as egress.
func (r Rules) leaves(c Caller, to netip.AddrPort) bool {
	return r.Egress(c).Takes(to) && !within(r.untouched(), to.Addr())
}

// egress writes the end of the capture chain. As in streams, the first matching caller wins, so that a
// container doesn't inherit the ports of a service that runs as the same user.
func (s *script) egress() {
	var ports []uint16
	for _, c := range slices.Concat(s.Callers, s.Refused) {
		ports = append(ports, c.EgressPorts...)
	}
	if len(ports) == 0 {
		return
	}
	s.rule("meta l4proto != tcp accept")
	s.rule("tcp dport != %s accept", list(ports))
	s.rule("fib daddr type local accept")
	for _, c := range s.Callers {
		s.rule("%stcp dport %s %s goto streams", s.match(c.Match), list(c.EgressPorts), opens)
		s.rule("%saccept", s.match(c.Match))
	}
	for _, c := range s.Refused {
		s.rule("%stcp dport %s %s goto streams", s.match(c.Match), list(c.EgressPorts), opens)
	}
}
