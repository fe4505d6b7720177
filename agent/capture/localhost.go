package capture

import (
	"net/netip"
	"slices"

	"github.com/meshd/meshd/agent/source"
	"github.com/meshd/meshd/catalog"
)

// LocalhostPort is a named port of a local service, at one loopback address.
type LocalhostPort struct {
	Address netip.AddrPort
	Service catalog.Name
	Name    string
}

// LocalhostAddress is a loopback address of a closed port. The host's callers that the port would refuse are captured there instead.
type LocalhostAddress struct {
	Address netip.AddrPort `json:"address"`
	// Allowed are the services whose intentions allow every call. Their direct connections survive closing.
	Allowed []catalog.Name `json:"allowed,omitempty"`
}

// CanCaptureLocalhost reports whether the callers of a port at a loopback address can be captured once the port is closed.
func CanCaptureLocalhost(services *source.Snapshot, s source.Service, port catalog.DefinitionPort, at netip.Addr) bool {
	def := s.Definition.WithDefaults()
	inHost := s.Network.Name() == "" && def.External == "" && !isPublished(services, def.Workload)

	if !def.Adoptable || !inHost || port.Protocol == catalog.ProtocolUDP || port.ProxyProtocol {
		return false
	}

	// An intention for this service must not lead to another application that has the same port number.
	hasAddress := func(other source.Service) bool {
		neighbor := other.Definition.WithDefaults()
		samePort := func(p catalog.DefinitionPort) bool { return p.Port == port.Port && p.Protocol != catalog.ProtocolUDP }
		address, _ := netip.ParseAddr(neighbor.Address) // the zero value matches nothing

		return other.Network.Name() == "" && address.Unmap() == at && slices.ContainsFunc(neighbor.Ports, samePort)
	}

	return hasAddress(s) || !slices.ContainsFunc(services.Services, hasAddress)
}

// addLocalhost captures the loopback addresses of the host's closed ports. Call it once the callers are settled.
func (d *derivation) addLocalhost() {
	host := d.networks[""]

	for _, port := range d.Stages.Localhost {
		if !slices.Contains(host.Closed, port.Address.Port()) || !host.hasFamily(port.Address.Addr()) {
			continue
		}

		address := LocalhostAddress{Address: port.Address}

		for _, c := range host.Callers {
			if d.Allows != nil && d.Allows(c.Service, port.Service, port.Name) && !slices.Contains(address.Allowed, c.Service) {
				address.Allowed = append(address.Allowed, c.Service)
			}
		}

		host.Localhost = append(host.Localhost, address)
		if len(host.Callers) > 0 {
			host.Held = append(host.Held, port.Address)
		}
	}
}

// localhostFor returns the loopback addresses at which a caller is captured. A port's own service connects directly.
func (r Rules) localhostFor(c Caller) (all []netip.AddrPort) {
	for _, local := range r.Localhost {
		if !r.owns(c, local.Address.Port()) {
			all = append(all, local.Address)
		}
	}

	return all
}

func (r Rules) owns(c Caller, port uint16) bool {
	isOwn := func(p Protected) bool {
		return p.Port == port && p.Service == c.Service && p.Transport == "tcp" && !p.Address.IsValid()
	}

	// This runs for every caller and port, so it avoids the copy that blocked makes.
	return slices.ContainsFunc(r.Protected, isOwn) || slices.ContainsFunc(r.Guarded, isOwn)
}

// localhostChains writes the chains for the loopback addresses of closed ports.
func (s *script) localhostChains() {
	if len(s.Localhost) == 0 {
		return
	}

	// It mirrors protect_local: the processes that pass there stay direct, and the ones without an identity are refused there.
	s.chain("localhost", "", func() {
		for _, c := range s.Callers {
			ports := slices.DeleteFunc(slices.Clone(s.Closed), func(port uint16) bool { return !s.owns(c, port) })
			s.rule("tcp dport %s %saccept", list(ports), s.match(c.Match))
		}

		for _, c := range s.Callers {
			s.rule("%sgoto streams", s.match(c.Match))
		}
	})

	s.callerChains("localhost_direct", func(c Caller) {
		var allowed []netip.AddrPort

		for _, local := range s.Localhost {
			if slices.Contains(local.Allowed, c.Service) {
				allowed = append(allowed, local.Address)
			}
		}

		s.endpoints("", "daddr . tcp dport", allowed, "accept")
	})
	s.chain("localhost_direct", "", func() { s.gotoCaller("localhost_direct") })
}

func (r Rules) localhostAddresses() (all []netip.AddrPort) {
	for _, local := range r.Localhost {
		all = append(all, local.Address)
	}

	return all
}

func (s *script) jumpToLocalhost() {
	s.destinations("", s.localhostAddresses(), "jump localhost")
}

// keepAllowedLocalhost lets allowed callers finish the direct connections that they opened before the port closed. They couldn't move
// to the mesh any earlier.
func (s *script) keepAllowedLocalhost() {
	s.endpoints("", "daddr . tcp dport", s.localhostAddresses(), "jump localhost_direct")
}
