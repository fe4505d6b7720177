package agent

import (
	"cmp"
	"errors"
	"net/netip"
	"slices"
	"time"

	"github.com/meshd/meshd/agent/capture"
	"github.com/meshd/meshd/agent/internal/stages"
	"github.com/meshd/meshd/agent/plan"
	"github.com/meshd/meshd/agent/source"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/changes"
	"github.com/meshd/meshd/internal/observation"
	"github.com/meshd/meshd/proxy/synhold"
)

func loadStages(h *host) *stages.Tracker {
	return stages.Load(stages.Config{
		Log: h.log, Dir: h.dir, View: h.view, Capture: h.capture, MaxTopics: maxTopics,
		Definitions: h.services.Definitions, DefinitionsChanged: h.services.Changed,
		Localhost: func() []plan.AdoptedAddress { return localhostCandidates(h) },
		Routes: func(service catalog.Name, address netip.AddrPort) bool {
			// An address that its node lists is captured regardless of the stage.
			_, listed := h.topics.listing(h.view.Snapshot()).ByAddress[address]
			return listed || h.proxy.Routes(service, address)
		},
		RoutesChanged: []changes.Source{h.feed.Changed, func() <-chan struct{} { return h.proxy.Planned() }},
	})
}

// portStages returns the stages that are in effect for an instance's ports, by name.
func portStages(inEffect capture.InEffect, def catalog.Definition) map[string]catalog.Stage {
	if !def.Adoptable {
		return nil
	}

	byPort := map[string]catalog.Stage{}
	for _, port := range def.WithDefaults().Ports {
		byPort[port.Name] = inEffect.Port(def, port.Name).Stage
	}

	return byPort
}

// adoptedInstances returns the adoption state of every defined instance, adoptable or not.
func adoptedInstances(h *host) (all []observation.Instance) {
	status, inEffect := h.capture.Status(), h.capture.InEffect()
	rules := h.capture.Rules()

	for _, s := range h.services.Snapshot().Services {
		def := s.Definition.WithDefaults()
		if s.Guest || s.Egress || def.External != "" {
			continue
		}

		instance := observation.Instance{Service: def.Ref(), ID: def.InstanceID(), Adoptable: def.Adoptable}
		instance.Captured = slices.ContainsFunc(status.Callers, func(c capture.Caller) bool { return c.Service == def.Ref() })

		if def.Adoptable && len(def.Ports) > 0 && len(rules) > 0 {
			instance.Users = rules[0].UnitUsers(def)
		}

		if def.Adoptable && callerAddressReady(h, s) {
			instance.Stage = inEffect.Stages.Local[def.Ref()].Stage
		}

		for _, port := range def.Ports {
			instance.Ports = append(instance.Ports, observation.Port{
				Name: port.Name, Port: port.Port, Closed: refusesDirect(status, s, port), Dialed: dialedSupport(h, s, port),
				Excluded: inEffect.Port(def, port.Name).Excluded, NoCallerAddress: callerAddressGap(h, s, port),
				Localhost: localhostAddresses(h.services.Snapshot(), s, port),
			})
		}

		all = append(all, instance)
	}

	return all
}

// connectMode predicts what connect() to an adopted address does on this host.
func connectMode(h *host) observation.ConnectMode {
	gap := cmp.Or(h.leases.Unavailable(), h.leases.Gap(h.proxy.State().Config, h.capture.Status().NoHold))

	switch {
	case gap == nil:
		return observation.ConnectHeld
	case errors.Is(gap, synhold.ErrNoCapability):
		return observation.ConnectUnprivileged
	default:
		return observation.ConnectUnavailable
	}
}

// refusesDirect reports whether the kernel refuses direct connections to a port, because of its stage or of protect.
func refusesDirect(status capture.Status, s source.Service, port catalog.DefinitionPort) bool {
	return slices.ContainsFunc(status.Protected, func(p capture.PortStatus) bool {
		sameTransport := (p.Transport == "udp") == (port.Protocol == catalog.ProtocolUDP)

		return p.Network.Name() == s.Network.Name() && p.Port == port.Port && sameTransport && p.Permissive.Before(time.Now())
	})
}
