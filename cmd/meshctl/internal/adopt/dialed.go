package adopt

import (
	"net/netip"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/server/client"
)

// proposeDialed adds preserve_dialed_address to a step. A new adoption gets it in its first step, so that the destinations are ready
// before any caller is redirected.
func (r *runner) proposeDialed(s *step) {
	if s.backward() || s.closing() || s.after.PreserveDialedAddress {
		return
	}

	// The setting changes what a routed application sees, so a repeated command must not add it.
	if s.From.AtLeast(catalog.StageRouted) && !r.preserveDialed {
		return
	}

	s.PreserveDialedAddress, s.after.PreserveDialedAddress = true, true

	if s.From == "" && !r.mesh.preservesDialed() {
		s.warnf("Hosts of adopted services turn on the sysctl net.ipv4.tcp_fwmark_accept")
	}
}

// preservesDialed reports whether any adoption has preserve_dialed_address.
func (m *mesh) preservesDialed() bool {
	for _, adoption := range m.adoptions {
		if adoption.value.PreserveDialedAddress {
			return true
		}
	}

	return false
}

// changesDialed reports whether the step turns on preserve_dialed_address for an existing adoption, which needs approval.
func (s *step) changesDialed() bool { return s.PreserveDialedAddress && s.From != "" }

// reviewDialed records which addresses a port's application will not see.
func (s *step) reviewDialed(m *mesh, node string, port client.DiscoveredPort, where string) {
	if s.closing() {
		return // an earlier step has reported it
	}

	noCaller := port.NoCallerAddress

	if s.after.PreserveDialedAddress && port.Dialed != nil {
		noCaller = port.Dialed.NoCallerAddress

		if port.Dialed.NoDialedAddress != "" {
			s.warnf("Port %s will receive mesh calls at localhost, which can expose a localhost-only site: %s", where, port.Dialed.NoDialedAddress)
		} else if noCaller == "" {
			s.reviewFamilies(m, node, port, where)
		}
	}

	if noCaller != "" {
		s.warnf("Port %s will not see its callers' addresses: %s", where, noCaller)
	}
}

// reviewFamilies warns about calls to an address whose IP family differs from the mesh link's. A caller is known only by the link's
// source address.
func (s *step) reviewFamilies(m *mesh, node string, port client.DiscoveredPort, where string) {
	for _, instance := range m.instances[s.Service] {
		link, err := netip.ParseAddrPort(instance.value.MeshAddress)
		if err != nil || instance.value.Node != node {
			continue
		}

		for _, call := range s.calls {
			toPort := call.Destination.Node == node && call.To.Port() == port.Port && !call.To.Addr().IsLoopback()
			if toPort && call.Source.Node != node && call.To.Addr().Is4() != link.Addr().Is4() {
				s.warnf("Port %s will see other addresses for remote calls to %s: the host's mesh address is in a different IP family", where, call.To)
			}
		}
	}
}

func (p *printer) dialed(s *step) {
	if s.changesDialed() {
		p.line(" + setting    preserve_dialed_address: the application will see the dialed address instead of localhost")
		p.line("              This needs the sysctl net.ipv4.tcp_fwmark_accept")
	}
}
