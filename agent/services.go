package agent

import (
	"bytes"
	"context"
	"os"
	"os/signal"
	"slices"
	"syscall"
	"time"

	"github.com/meshd/meshd/agent/check"
	"github.com/meshd/meshd/agent/consul/consulapi"
	"github.com/meshd/meshd/agent/source"
	"github.com/meshd/meshd/agent/view"
	"github.com/meshd/meshd/catalog"
)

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
