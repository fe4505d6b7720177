package agent

import (
	"cmp"
	"context"
	"net/netip"
	"slices"

	"github.com/meshd/meshd/agent/check"
	"github.com/meshd/meshd/agent/consul/consulapi"
	"github.com/meshd/meshd/agent/registry"
	"github.com/meshd/meshd/agent/source"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/listdiff"
)

// checkUpdater runs the checks of the host's instances and watches their ports. It is not safe for concurrent use.
type checkUpdater struct {
	checks *check.Group
	// services and nodeChecks come from the last update.
	services   []source.Service
	nodeChecks []catalog.Check
}

// update applies the differences from the previous call. services must be sorted by source.Key.
func (u *checkUpdater) update(ctx context.Context, services []source.Service, nodeChecks []catalog.Check) {
	ports := map[string][]netip.AddrPort{}

	var udp []string

	for old, s := range source.Diff(u.services, services) {
		key := source.Key(cmp.Or(s, old).Definition)
		if s == nil || s.Egress {
			u.checks.Remove(key)
			continue
		}

		d := s.Definition.WithDefaults()
		u.checks.Set(key, check.Instance{Checks: d.Checks, Redirects: s.Redirects, Network: s.Network, Vouched: s.Vouched})

		addresses, onlyUDP := watchedPorts(d)
		ports[key] = addresses

		if onlyUDP {
			udp = append(udp, key)
		}
	}

	if !listdiff.Identical(u.nodeChecks, nodeChecks) {
		u.checks.Set(consulapi.FileNodeChecks, check.Instance{Checks: nodeChecks, Redirects: registry.Redirects(nodeChecks)})
	}

	u.services, u.nodeChecks = services, nodeChecks
	u.checks.Watch(ctx, ports, udp...)
}

// watchedPorts returns the addresses at which an instance's application must listen. d must have its defaults applied.
func watchedPorts(d catalog.Definition) (addresses []netip.AddrPort, udp bool) {
	address, err := netip.ParseAddr(d.Address)
	if err != nil {
		return nil, false // an external service doesn't listen on this host
	}

	// One port is enough to show that the application is alive, so watch UDP ports only if there are no others.
	udp = !slices.ContainsFunc(d.Ports, func(p catalog.DefinitionPort) bool { return p.Protocol != catalog.ProtocolUDP })

	for _, p := range d.Ports {
		if udp || p.Protocol != catalog.ProtocolUDP {
			addresses = append(addresses, netip.AddrPortFrom(address, p.Port))
		}
	}

	return addresses, udp
}

// watchPlannedHealth returns a function that wakes the planner if the plan depends on a check whose status has changed.
func watchPlannedHealth(h *host) func(context.Context) {
	follower := h.checks.Follow()

	affectsPlan := func(key string) bool {
		s, defined := h.services.Snapshot().Service(key)
		if !defined {
			return key == consulapi.FileNodeChecks
		}

		return servesTraefik(h, s) || slices.ContainsFunc(s.Definition.Checks, isRoleCheck) || h.outage.Responding(h.services.Definitions())
	}

	return func(context.Context) {
		for key := range follower.Take() {
			if affectsPlan(key) {
				h.plannedHealth.Announce()
				return
			}
		}
	}
}
