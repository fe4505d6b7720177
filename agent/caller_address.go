package agent

import (
	"fmt"
	"net/netip"
	"slices"
	"strings"

	"github.com/meshd/meshd/agent/capture"
	"github.com/meshd/meshd/agent/internal/stages"
	"github.com/meshd/meshd/agent/procnet"
	"github.com/meshd/meshd/agent/source"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/observation"
	"github.com/meshd/meshd/internal/shell"
	"github.com/meshd/meshd/proxy"
)

// dialedRules returns the ports that preserve_dialed_address affects, and their rules.
func dialedRules(h *host) capture.DialedRules {
	return h.capture.Dialed(func() map[catalog.Name][]catalog.AdoptedAddress {
		return stages.Dialed(h.view.Snapshot(), h.services.Definitions())
	})
}

// dialedPort returns a port's entry in dialedRules.
func dialedPort(h *host, s source.Service, port catalog.DefinitionPort) (capture.DialedPort, bool) {
	def := s.Definition.WithDefaults()
	if !def.Adoptable {
		return capture.DialedPort{}, false
	}

	return dialedRules(h).Port(proxy.ServerName(port.Name, def.ID, def.Name, def.Namespace))
}

// dialedSupport returns what a port can't see with preserve_dialed_address, or nil if the setting doesn't affect it.
func dialedSupport(h *host, s source.Service, port catalog.DefinitionPort) *observation.DialedSupport {
	dialed, ok := dialedPort(h, s, port)
	if !ok {
		return nil
	}

	var obstacle string

	switch {
	case h.cfg.Proxy.isEnvoy():
		obstacle = "its host runs Envoy"
	case dialed.KeepsCaller:
		obstacle = dialed.Obstacle
	case dialed.Obstacle != "":
		return &observation.DialedSupport{NoCallerAddress: dialed.Obstacle + ", so callers appear as this host"}
	default:
		return &observation.DialedSupport{}
	}

	support := &observation.DialedSupport{NoCallerAddress: definedAddressGap(h, s, port)}
	if dialed.Local.Addr().IsLoopback() {
		support.NoDialedAddress = obstacle
	}

	return support
}

// callerAddressGap explains why a port can't see its callers' addresses under a stage, or returns "".
func callerAddressGap(h *host, s source.Service, port catalog.DefinitionPort) string {
	if dialed, _ := dialedPort(h, s, port); dialed.Enabled {
		if support := dialedSupport(h, s, port); support != nil {
			return support.NoCallerAddress
		}
	}

	return definedAddressGap(h, s, port)
}

// definedAddressGap is callerAddressGap for the calls that go to the address in the service's definition.
func definedAddressGap(h *host, s source.Service, port catalog.DefinitionPort) string {
	app, obstacle := capture.SwapTarget(h.services.Snapshot(), s, port)
	meshAddress, _ := netip.ParseAddrPort(h.meshAddress()) // a hostname's IP family is unknown

	switch {
	case port.ProxyProtocol: // the header carries the address
		return ""
	case obstacle != "":
		return obstacle
	case h.cfg.Proxy.isEnvoy():
		return "its host runs Envoy, so callers appear as localhost"
	case meshAddress.IsValid() && meshAddress.Addr().Is4() != app.Addr().Is4():
		return "its address and the host's mesh address are in different IP families, so callers appear as a placeholder address"
	case !h.capture.Active():
		return "traffic capture is off, so callers appear as this host"
	case s.Definition.Adoptable && !h.capture.WantsSwap(app):
		return "it is excluded from traffic capture, so callers appear as this host"
	default:
		return ""
	}
}

// callerAddressReady reports whether the kernel and the proxy's plan preserve callers' addresses on each port of a staged instance
// that supports it.
func callerAddressReady(h *host, s source.Service) bool {
	def := s.Definition.WithDefaults()
	planned := h.proxy.State().Config

	for _, port := range def.Ports {
		if port.ProxyProtocol || callerAddressGap(h, s, port) != "" {
			continue
		}

		name := proxy.ServerName(port.Name, def.ID, def.Name, def.Namespace)
		ready := slices.ContainsFunc(planned.Inbounds, func(in proxy.Inbound) bool {
			return in.ServerName == name && in.Staged && slices.Contains(planned.SwappedPorts, in.Local)
		})

		if !ready {
			return false
		}
	}

	return true
}

// callerAddressFindings returns warnings about the applications whose address-based access rules may not work behind the proxy.
func callerAddressFindings(h *host, services []source.Service) []string {
	listeners, _ := procnet.Scan() // if the scan fails, only staged services are reported

	var findings, unstaged []string

	for _, s := range services {
		def := s.Definition.WithDefaults()
		adoption, hasStage := h.view.Snapshot().Adoption(def.Ref())

		if !hasStage || !def.Adoptable {
			if hidesNetworkCallers(h.services.Snapshot(), s, listeners) {
				unstaged = append(unstaged, def.Ref().Short())
			}

			continue
		}

		for _, port := range def.Ports {
			gap := callerAddressGap(h, s, port)
			if gap != "" && !port.PreserveCallerAddress { // that setting has its own errors
				findings = append(findings, fmt.Sprintf("port %d of %s cannot see its callers' addresses: %s", port.Port, def.Ref().Short(), gap))
			}

			if finding := dialedFinding(h, s, port, adoption); finding != "" {
				findings = append(findings, finding)
			}
		}
	}

	if len(unstaged) > 0 {
		slices.Sort(unstaged)
		findings = append(findings, fmt.Sprintf(
			"without an adoption stage, mesh callers reach %s from localhost: access rules for localhost apply to them, "+
				"and rules for their own addresses don't", strings.Join(slices.Compact(unstaged), ", ")))
	}

	return findings
}

// dialedFinding returns a warning if a port receives its routed calls at localhost although it has real addresses, or "".
func dialedFinding(h *host, s source.Service, port catalog.DefinitionPort, adoption catalog.Adoption) string {
	support, service := dialedSupport(h, s, port), adoption.Ref().Short()

	switch {
	case support == nil || !adoption.Stage.AtLeast(catalog.StageRouted):
		return ""
	case support.NoDialedAddress != "":
		return fmt.Sprintf("port %d of %s receives mesh calls at localhost, which can expose a localhost-only site: %s",
			port.Port, service, support.NoDialedAddress)
	case !adoption.PreserveDialedAddress:
		return fmt.Sprintf("port %d of %s does not see the addresses that its mesh callers dial, which can expose a localhost-only site → %s",
			port.Port, service, shell.Command("meshctl adopt %s --to %s --preserve-dialed-address", service, string(adoption.Stage)))
	default:
		return ""
	}
}

// hidesNetworkCallers reports whether the proxy connects from localhost to a port that also listens on the network. Such an
// application is likely to tell local and remote clients apart.
func hidesNetworkCallers(services *source.Snapshot, s source.Service, listeners []procnet.Socket) bool {
	return slices.ContainsFunc(s.Definition.WithDefaults().Ports, func(port catalog.DefinitionPort) bool {
		_, obstacle := capture.SwapTarget(services, s, port)
		if obstacle != "" || port.ProxyProtocol || port.PreserveCallerAddress {
			return false
		}

		return slices.ContainsFunc(listeners, func(l procnet.Socket) bool {
			return l.Address.Port() == port.Port && !l.Address.Addr().IsLoopback()
		})
	})
}
