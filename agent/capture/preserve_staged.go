package capture

import (
	"cmp"
	"context"
	"net/netip"
	"reflect"
	"slices"
	"time"

	"github.com/meshd/meshd/agent/procnet"
	"github.com/meshd/meshd/agent/source"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/retry"
)

const (
	// retentionInterval is how often a removed port is checked for sessions. It exceeds the time for which the proxy serves late calls.
	retentionInterval = 5 * time.Second
	// swapDrainTimeout is how long turning capture off waits for the proxy to finish or reset the connections that need the swap.
	swapDrainTimeout  = 3 * time.Second
	swapDrainInterval = 50 * time.Millisecond
)

// SwapTarget returns the address for which a port needs swap rules, or the reason that they can't work for it.
func SwapTarget(services *source.Snapshot, s source.Service, port catalog.DefinitionPort) (app netip.AddrPort, obstacle string) {
	def := s.Definition.WithDefaults()
	address, _ := netip.ParseAddr(def.Address) // the zero value isn't a loopback address

	switch {
	case port.Protocol == catalog.ProtocolUDP:
		return app, "it uses UDP, so callers appear as this host"
	case def.External != "":
		return app, "it is an external service, so callers appear as this host"
	case s.Network.Name() != "":
		return app, "it runs in its own network namespace, so callers appear as localhost"
	case isPublished(services, def.Workload):
		return app, "a container engine publishes it, so callers appear as the container network's gateway"
	case !address.IsLoopback():
		return app, "its address is " + def.Address + " rather than a loopback address, so callers appear as this host"
	default:
		return netip.AddrPortFrom(address.Unmap().WithZone(""), port.Port), ""
	}
}

// isPublished reports whether a workload is a container that isn't known to run in the host's network.
func isPublished(services *source.Snapshot, w catalog.Workload) bool {
	if w.Container == "" && w.ContainerLabel == "" {
		return false
	}

	cgroups := services.Cgroups(w)

	return !slices.ContainsFunc(services.Groups, func(g source.Group) bool {
		return g.Network.Name() == "" && len(g.Cgroups) > 0 && slices.Contains(cgroups, g.Cgroups[0])
	})
}

// preserveAdoptable adds the ports of an adoptable instance, even if it has no stage. The rules do nothing until the proxy uses them,
// so they are ready when a stage is set, and still serve open sessions after it is removed.
func (d *derivation) preserveAdoptable(s source.Service) {
	if !s.Definition.Adoptable {
		return
	}

	host := d.networks[""]

	for _, port := range s.Definition.WithDefaults().Ports {
		app, obstacle := SwapTarget(d.Services, s, port)
		if obstacle == "" && d.excluded[port.Port] == "" && !slices.Contains(host.Preserved, app) {
			host.Preserved = append(host.Preserved, app)
		}
	}
}

// swapRetention keeps the swap rules of removed ports until their sessions have closed. The zero value is ready to use.
type swapRetention struct {
	nextCheck map[netip.AddrPort]time.Time
}

// extend adds the ports of last that may still have sessions to next. last may be nil.
func (r *swapRetention) extend(next, last *Rules, now time.Time) {
	if last == nil {
		return
	}

	before := r.nextCheck
	r.nextCheck = map[netip.AddrPort]time.Time{}

	retain := func(entrance netip.AddrPort) bool {
		due, retained := before[entrance]
		if !now.Before(due) {
			if retained && !last.hasSwappedConnections(entrance) {
				return false
			}

			due = now.Add(retentionInterval)
		}

		r.nextCheck[entrance] = due

		return true
	}

	for _, app := range last.Preserved {
		if !slices.Contains(next.Preserved, app) && retain(app) {
			next.Preserved = append(next.Preserved, app)
		}
	}

	for _, swap := range last.Dialed.Swaps {
		if !slices.ContainsFunc(next.Dialed.Swaps, swap.sameTarget) && retain(swap.entrance()) {
			next.Dialed.Swaps = append(next.Dialed.Swaps, swap)
		}
	}
}

// hasSwappedConnections reports whether the proxy may have a connection that needs the swap rules of one of apps.
func (r Rules) hasSwappedConnections(apps ...netip.AddrPort) bool {
	connections, err := procnet.UnfinishedConnections()

	return err != nil || slices.ContainsFunc(connections, func(c procnet.Connection) bool {
		caller := c.Remote.Addr()
		app := netip.AddrPortFrom(c.Local.Addr(), c.Remote.Port())

		return slices.Contains(apps, app) && !caller.IsLoopback() && !within(r.Ranges, caller)
	})
}

// drainSwapped waits briefly until no connection needs the swap rules. loaded may be nil.
func drainSwapped(ctx context.Context, loaded *Rules) {
	if loaded == nil || len(loaded.entrances()) == 0 {
		return
	}

	ctx, cancel := context.WithTimeout(ctx, swapDrainTimeout)
	defer cancel()

	for loaded.hasSwappedConnections(loaded.entrances()...) {
		if !retry.Sleep(ctx, swapDrainInterval) {
			return
		}
	}
}

// SwappedPorts returns the sorted addresses of the applications whose swap rules the proxy may use. Changed signals a new result.
// It does not block.
func (m *Manager) SwappedPorts() []string {
	if !m.Active() {
		return nil
	}

	return swappedPorts(m.loaded.Load())
}

// WantsSwap reports whether an application's swap rules are loaded, or about to be. It does not block.
func (m *Manager) WantsSwap(app netip.AddrPort) bool {
	return slices.ContainsFunc(m.Rules(), func(r *Rules) bool { return slices.Contains(r.preserved(), app) })
}

// setLoaded publishes the host's rules in the kernel, which may be nil.
func (m *Manager) setLoaded(loaded *Rules) {
	before := m.loaded.Swap(loaded)
	if before == loaded {
		return
	}

	sameDialed := reflect.DeepEqual(cmp.Or(before, &Rules{}).Dialed, cmp.Or(loaded, &Rules{}).Dialed)
	if !sameDialed || !slices.Equal(swappedPorts(before), swappedPorts(loaded)) {
		m.changed.Announce()
	}
}

func swappedPorts(r *Rules) []string {
	if r == nil {
		return nil
	}

	var all []string
	for _, app := range r.preserved() {
		all = append(all, app.String())
	}

	for _, swap := range r.swaps() {
		all = append(all, swap.Local.String())
	}

	slices.Sort(all)

	return slices.Compact(all)
}
