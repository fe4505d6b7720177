package proxy

import (
	"net/netip"
	"slices"
)

// ListenForward is an HTTP and SOCKS5 proxy for one local service. Each call names one of
// Listener.Destinations, or a host of Config.Egress.
const ListenForward ListenerKind = "forward"

// PartEgress is one rule of Config.Egress.
const PartEgress PartKind = "egress"

// CapturedEgress tells captured connections to the outside from those to the mesh, without the
// agent. The zero value takes none.
type CapturedEgress struct {
	Ports []uint16 `json:"ports,omitempty"`
	// Virtual and Instances are the destinations with these ports that are in the mesh.
	Virtual   []netip.Prefix   `json:"virtual,omitempty"`
	Instances []netip.AddrPort `json:"instances,omitempty"`
}

// Takes reports whether egress rules decide about a connection that was meant for an address.
func (e CapturedEgress) Takes(to netip.AddrPort) bool {
	return slices.Contains(e.Ports, to.Port()) && !slices.Contains(e.Instances, to) &&
		!slices.ContainsFunc(e.Virtual, func(p netip.Prefix) bool { return p.Contains(to.Addr()) })
}

// Guarded reports whether a listener with Destinations serves only its Workloads. Otherwise the
// kernel has told the callers apart: by the rules of capture, or by a network of their own.
func (l Listener) Guarded() bool {
	return !l.Via.IsValid() && (l.Network == "" || len(l.Workloads) > 0)
}

func (v *validator) egress() {
	names := map[string]bool{}
	for i, e := range v.c.Egress {
		v.unique(index("egress", i)+".name", e.Name, names)
		v.Under(index("egress", i), e.Validate())
	}
}
