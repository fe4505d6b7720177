package agent

import (
	"github.com/meshd/meshd/agent/consul/consulapi"
	"github.com/meshd/meshd/agent/internal/outage"
	"github.com/meshd/meshd/agent/localapi"
	"github.com/meshd/meshd/agent/source"
	"github.com/meshd/meshd/agent/view"
	"github.com/meshd/meshd/catalog"
)

func loadOutageMonitor(h *host) *outage.Monitor {
	var candidates func() []catalog.Instance
	if h.consulAPI != nil {
		candidates = func() []catalog.Instance { return consulapi.Candidates(h.consulAPI) }
	}

	return outage.Load(outage.Config{
		Log: h.log, Dir: h.dir, View: h.view, Dialer: h.cfg.Machine, TrustDomain: h.identity.TrustDomain, Roots: h.identity.ProxyRoots,
		Others: candidates,
	})
}

// readyInstances returns the local instances for which the proxy should pass readiness probes.
func readyInstances(h *host, services *source.Snapshot) map[string]bool {
	if !h.outage.Responding(services.Definitions) {
		return nil
	}

	seen := h.view.Snapshot()
	ready := map[string]bool{}

	for _, service := range services.Services {
		d := service.Definition.WithDefaults()
		status := h.health(service)
		drained := status.Drain || drainedIn(seen, localapi.Instance{Service: d.Ref().String(), ID: d.ID})

		// A new instance has no check results at first, which would count as passing.
		checked := service.Egress || len(h.checks.States(source.Key(d))) >= len(d.Checks)

		if checked && status.Health.Usable() && !drained && seen.Has(view.Intentions(d.Ref())) {
			ready[source.Key(d)] = true
		}
	}

	return ready
}
