package agent

import (
	"bytes"
	"context"
	"log/slog"
	"net/netip"
	"os"
	"os/signal"
	"slices"
	"syscall"
	"time"

	"github.com/meshd/meshd/agent/check"
	"github.com/meshd/meshd/agent/consul"
	"github.com/meshd/meshd/agent/consul/consulapi"
	"github.com/meshd/meshd/agent/netns"
	"github.com/meshd/meshd/agent/plan"
	"github.com/meshd/meshd/agent/registry"
	"github.com/meshd/meshd/agent/source"
	"github.com/meshd/meshd/agent/view"
	"github.com/meshd/meshd/catalog"
)

// updateServices applies the current definitions: it runs their checks and requests their
// registrations, certificates and topics from the servers.
func (h *host) updateServices(ctx context.Context) {
	services := h.services.Snapshot()
	h.updateChecks(ctx, services.WithExcluded())
	services = h.departure.withStopped(withRoles(services, h.checks))
	registrations, err := registry.Registrations(h.withListings(h.proxy.AnnouncedPorts(h.withProxies(services.WithExcluded().Services))), h.cfg.NodeName, h.cfg.Zone, h.meshAddress(), func(s source.Service) catalog.InstanceStatus {
		status := registeredStatus(h.health(s))
		if services.IsExcluded(s) {
			return status // it doesn't wait for the proxy, which never serves it
		}

		return h.proxy.AnnouncedHealth(s.Definition, status)
	})
	if err != nil {
		h.log.ErrorContext(ctx, "cannot register services", slog.Any("error", err))
	} else {
		h.syncer.Set(registrations, services.Crashes...)
	}
	h.identity.Want(services.Definitions)
	targets, _ := traefikTargets(h, services)
	h.identity.Traefik().Want(targets)
	topics := h.topics.withUses(append(slices.Concat(plan.Topics(services.Definitions), h.topics.egressTopics(), h.topics.remoteTopics(), consul.RelayTopics(h.cfg.Catalog.Consul, h.view.Snapshot()), plan.DepartedTopics(services.DepartedServices())), view.CA(), view.Peers()), services)
	h.view.Subscribe(h.departure.withHeldTopics(topics))
}

// updateChecks runs the checks of the current definitions and watches their ports.
func (h *host) updateChecks(ctx context.Context, services *source.Snapshot) {
	checks, ports := map[string][]catalog.Check{}, map[string][]netip.AddrPort{}
	var udp []string
	redirects := map[string]map[string]check.Redirects{}
	vouched := map[string]bool{}
	networks := map[string]netns.Namespace{}
	for _, s := range services.Services {
		if s.Egress {
			continue
		}
		key, d := source.Key(s.Definition), s.Definition.WithDefaults()
		checks[key], networks[key], vouched[key] = d.Checks, s.Network, s.Vouched
		redirects[key] = s.Redirects
		address, err := netip.ParseAddr(d.Address)
		if err != nil {
			continue // an external service doesn't listen on this host
		}
		// One port is enough to show that the application is alive, so watch UDP ports only if there are no others.
		onlyUDP := !slices.ContainsFunc(d.Ports, func(p catalog.DefinitionPort) bool { return p.Protocol != catalog.ProtocolUDP })
		if onlyUDP {
			udp = append(udp, key)
		}
		for _, p := range d.Ports {
			if onlyUDP || p.Protocol != catalog.ProtocolUDP {
				ports[key] = append(ports[key], netip.AddrPortFrom(address, p.Port))
			}
		}
	}
	if nodeChecks := h.registry.NodeChecks(); len(nodeChecks) > 0 {
		checks[consulapi.FileNodeChecks], redirects[consulapi.FileNodeChecks] = nodeChecks, registry.Redirects(nodeChecks)
	}
	h.checks.Place(networks)
	h.checks.Vouch(vouched)
	h.checks.FollowRedirects(redirects)
	h.checks.Set(checks)
	h.checks.Watch(ctx, ports, udp...)
}

// hopGuard returns the host's check.Config.GuardHop.
func hopGuard(h *host) func(string, check.Hop) error {
	return func(instance string, hop check.Hop) error {
		services := h.services.Snapshot()
		owner, _ := services.Service(instance) // a removed instance has no ports of its own

		return owner.GuardHop(hop, services.Services)
	}
}

// health returns the status of an instance, derived from its checks and its node's.
func (h *host) health(service source.Service) catalog.InstanceStatus {
	s := catalog.InstanceStatus{Drain: service.Drain || h.departure.draining.Load()}
	for _, state := range append(h.healthStates(service), h.nodeStates()...) {
		s.Checks = append(s.Checks, state.CheckState())
	}
	s.Health = catalog.WorstHealth(s.Checks)
	return s
}

// nodeStates returns the states of the checks that apply to every instance on the host.
func (h *host) nodeStates() []check.State { return consulapi.NodeStates(h.checks, h.nodeChecks) }

// healthStates returns the states of the checks that determine an instance's health, rather than its role.
func (h *host) healthStates(s source.Service) []check.State {
	return slices.DeleteFunc(h.checkStates(s), func(state check.State) bool { return state.Role != "" })
}

// checkStates returns the states of an instance's checks, from both the agent and the instance's platform.
func (h *host) checkStates(s source.Service) []check.State {
	all := h.checks.States(source.Key(s.Definition))
	for _, c := range s.Checks {
		all = append(all, check.State{Name: c.Name, Kind: "platform", Health: c.Health, Since: c.Since, Reason: c.Output, Output: c.Output})
	}
	return all
}

// retryRefused returns a function that retries rejected requests when the cause may have cleared:
// after a registration is accepted, or after the node's own record changes.
func (h *host) retryRefused() func(context.Context) {
	var accepted time.Time // time of the latest accepted registration
	record, _ := h.view.Snapshot().Get(view.Node(), "spec")
	return func(context.Context) {
		if s := h.syncer.Status(); s.Current && !s.At.Equal(accepted) {
			accepted = s.At
			h.identity.Leaves().Retry()
		}
		if now, _ := h.view.Snapshot().Get(view.Node(), "spec"); !bytes.Equal(now, record) {
			record = now
			h.reregister.Announce() // its addresses are part of each listing
			h.syncer.Retry()
			h.identity.Leaves().Retry()
		}
	}
}

// reloadOnHangup reloads the service definitions immediately on SIGHUP, until ctx is done. Without the
// signal, the agent notices changes slightly later.
func (h *host) reloadOnHangup(ctx context.Context) error {
	hangups := make(chan os.Signal, 1)
	signal.Notify(hangups, syscall.SIGHUP)
	defer signal.Stop(hangups)
	for {
		select {
		case <-ctx.Done():
			return nil
		case <-hangups:
			h.log.InfoContext(ctx, "reloading service definitions")
			h.registry.Reload()
		}
	}
}
