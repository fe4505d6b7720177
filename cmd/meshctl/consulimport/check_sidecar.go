package consulimport

import (
	"fmt"
	"slices"

	"github.com/meshd/meshd/internal/platform/consul"
)

// The range from which Consul assigns ports to sidecars by default.
const (
	minSidecarPort = 21000
	maxSidecarPort = 21255
)

// readSidecarChecks gives an instance the checks of its sidecar that probe the application. Any other check could
// depend on Envoy, such as one of its admin port, and would fail forever after the move.
func (i *instance) readSidecarChecks(sidecar consul.Object) {
	for n, o := range consul.ConfiguredChecks(sidecar) {
		port := consul.CheckedPort(o)

		switch {
		case port != 0 && port == i.Definition.Port:
			c := consul.ReadCheck(o, consul.SidecarCheckID(i.ID, n))
			i.Checks = append(i.Checks, c)
			i.movedChecks++
			o.Differ("", consul.Difference{
				Kind:   "sidecar-check",
				Text:   fmt.Sprintf("the sidecar's check %q moved to its service, so it also affects DNS and the Consul API", c.ID),
				Remedy: "move the check to the service in Consul too",
			})
		case len(o.Keys()) == 0, o.Text("AliasService") == i.ID, o.Has("TCP") && isSidecarPort(sidecar, port):
			// The mesh already follows the health of the service and of its proxy.
			o.Skip("ID", "CheckID", "Name", "Notes", "Status", "TCP", "AliasService")
		default:
			o.Drop("", "the host's proxy replaces the sidecar: if this check doesn't need Envoy, move it to the service")
		}
	}
}

// reportUnaliasedSidecars reports the sidecars that get calls in Consul while their service's own checks fail.
func (h *host) reportUnaliasedSidecars() {
	for _, i := range h.instances {
		checked := len(i.Checks) > i.movedChecks || h.live != nil && len(h.live.checks[i.ID]) > 0
		if !checked || len(i.Definition.Service().Ports) == 0 {
			continue
		}

		for _, sidecar := range i.sidecars {
			if !h.followsService(sidecar, i) {
				sidecar.Differ("", consul.Difference{
					Kind: "unaliased-sidecar", Value: i.ID,
					Text:   "has no alias check, so it gets calls in Consul while its service is critical, but not in the mesh",
					Remedy: "give the sidecar an alias check, or accept this if a failing instance should get no calls",
				})
			}
		}
	}
}

// followsService reports whether a sidecar has an alias check of its service.
func (h *host) followsService(sidecar consul.Object, i *instance) bool {
	checks := slices.Concat(sidecar.Anew().Objects("Checks"), sidecar.Anew().Objects("Check"))
	if slices.ContainsFunc(checks, func(o consul.Object) bool { return o.Text("AliasService") == i.ID }) {
		return true
	}

	if h.live != nil {
		return slices.ContainsFunc(h.live.checks[sidecar.Text("ID")], liveCheck.isDefaultAlias)
	}

	// Consul adds the default checks only to a nested sidecar that has none.
	nested := sidecar.Equal(i.from.Object("Connect").Object("SidecarService"))

	return nested && !sidecar.Anew().Has("Checks", "Check")
}

func isSidecarPort(sidecar consul.Object, port uint16) bool {
	if sidecar.Has("Port") {
		return port == sidecar.Port("Port")
	}

	return port >= minSidecarPort && port <= maxSidecarPort
}
