// Package proposal derives service definitions from the listeners and connections that an agent observes.
//
// Unit and container names are untrusted. A proposal has no effect until root accepts it.
package proposal

import (
	"cmp"
	"net/netip"
	"slices"

	"github.com/meshd/meshd/agent/source"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/observation"
)

// Host is the configuration that proposals must fit into.
type Host struct {
	// Services are already defined.
	Services []source.Service
	// ExcludedPorts and ExcludedUsers are exempt from traffic capture.
	ExcludedPorts map[uint16]string
	ExcludedUsers []string
}

// application is everything that was observed about one unit or container.
type application struct {
	owner observation.Owner
	// listeners are the TCP addresses that other hosts can reach.
	listeners []netip.AddrPort
	calls     bool
	// defined is set if a service already covers the application or one of its ports.
	defined bool
}

// Propose returns a valid proposal for each unit or container that uses the network and has no definition, sorted by name.
// The result doesn't depend on the order of the observations.
func Propose(report observation.Report, host Host) []observation.Proposal {
	called := map[netip.AddrPort]bool{}
	for _, inbound := range report.Inbound {
		called[inbound.Destination] = called[inbound.Destination] || inbound.Outcome.MayWork()
	}

	var proposals []observation.Proposal
	for workload, app := range host.applications(report) {
		if app.defined || !isApplication(workload) {
			continue
		}

		address, ports := choosePorts(app.listeners, called)
		if len(ports) > 0 || app.calls {
			proposals = append(proposals, observation.Proposal{Owner: app.owner, Address: address, Ports: ports})
		}
	}

	assignNames(proposals, host.Services)

	proposals = slices.DeleteFunc(proposals, func(p observation.Proposal) bool { return p.Definition().Validate() != nil })
	slices.SortFunc(proposals, func(a, b observation.Proposal) int { return cmp.Compare(a.Name, b.Name) })
	return proposals
}

// applications groups the observations by unit or container.
func (h Host) applications(report observation.Report) map[catalog.Workload]*application {
	all := map[catalog.Workload]*application{}
	find := func(owner observation.Owner) *application {
		app := all[owner.Workload()]
		if app == nil {
			app = &application{owner: owner, defined: h.definesWorkload(owner.Workload())}
			all[owner.Workload()] = app
		}

		if app.owner.User != owner.User {
			app.owner.User = "" // such as a master process and its workers
		}
		app.defined = app.defined || !owner.Service.IsZero()
		return app
	}

	definedPorts := h.definedPorts()
	for _, listener := range report.Listeners {
		if listener.UDP || !h.canCapture(listener.Address) {
			continue
		}

		address := effectiveAddress(listener, report.Listeners)
		app := find(listener.Owner)
		app.listeners = append(app.listeners, address)
		app.defined = app.defined || slices.ContainsFunc(definedPorts, func(defined netip.AddrPort) bool {
			return accepts(address, defined)
		})
	}

	for _, outbound := range report.Outbound {
		capturable := h.canCapture(outbound.Destination) || h.needsIdentityAtLocalhost(outbound, report.Listeners)
		if capturable && !slices.Contains(h.ExcludedUsers, outbound.User) {
			find(outbound.Owner).calls = true
		}
	}

	return all
}

// canCapture reports whether traffic for an address could ever go through the mesh.
func (h Host) canCapture(address netip.AddrPort) bool {
	ip := address.Addr().Unmap()
	return (ip.IsUnspecified() || ip.IsGlobalUnicast()) && h.ExcludedPorts[address.Port()] == ""
}

func (h Host) definesWorkload(workload catalog.Workload) bool {
	return slices.ContainsFunc(h.Services, func(s source.Service) bool { return s.Definition.Workload == workload })
}

// definedPorts returns the TCP addresses of the services in the host's network.
func (h Host) definedPorts() []netip.AddrPort {
	var all []netip.AddrPort
	for _, service := range h.Services {
		definition := service.Definition.WithDefaults()
		ip, err := netip.ParseAddr(definition.Address)
		if err != nil || service.Guest || service.Network.Name() != "" {
			continue
		}

		for _, port := range definition.Ports {
			if port.Protocol != catalog.ProtocolUDP {
				all = append(all, netip.AddrPortFrom(ip, port.Port))
			}
		}
	}
	return all
}
