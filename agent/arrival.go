package agent

import (
	"cmp"
	"maps"
	"time"

	"github.com/meshd/meshd/agent/source"
	"github.com/meshd/meshd/agent/view"
	"github.com/meshd/meshd/catalog"
)

// arrivals keeps callers away from a new instance until the host's proxy has been given all that it needs to take
// their calls. Without the intentions it would deny them, and without the certificate or the port it would refuse them,
// which ejects the instance and counts against it in a rollout.
//
// It has all instances of the last plan: since when one waits, or the zero time once it has arrived.
type arrivals map[string]time.Time

// canServe reports whether the servers have sent all that a service needs for its ports.
func (h *host) canServe(d catalog.Definition, seen *view.Snapshot) bool {
	return h.identity.HasCertificate(d) && seen.Has(view.Intentions(d.Ref()))
}

// arriving returns the state after the next plan. An instance arrives once, and after startPatience at the latest: then
// its callers get the reason as an answer. Call it before the certificates are passed on.
func (p *planner) arriving(services *source.Snapshot) (next arrivals, waits bool) {
	next, now := arrivals{}, time.Now()
	for _, s := range services.Services {
		if len(s.Definition.WithDefaults().Ports) == 0 {
			continue
		}
		key := source.Key(s.Definition)
		since, known := p.arrivals[key]
		if !known {
			since = now
		}
		if !since.IsZero() && (now.Sub(since) > startPatience || p.h.canServe(s.Definition, p.inputs.View)) {
			since = time.Time{}
		}
		next[key], waits = since, waits || !since.IsZero()
	}
	return next, waits
}

// announce is for when the plan has been passed on.
func (p *planner) announce(next arrivals) {
	if p.arrivals != nil && maps.Equal(p.arrivals, next) {
		return
	}
	p.h.mu.Lock()
	p.arrivals, p.h.planned.arrivals = next, next
	p.h.mu.Unlock()
	p.h.addressChanged.Announce() // the instances are registered anew
}

// announcedHealth returns the status of an instance for the servers.
func (h *host) announcedHealth(service source.Service) catalog.InstanceStatus {
	status, d := h.health(service), service.Definition
	if status.Health == catalog.HealthCritical || len(d.WithDefaults().Ports) == 0 {
		return status
	}
	h.mu.Lock()
	since, planned := h.planned.arrivals[source.Key(d)]
	restarted := h.planned.arrivals == nil
	h.mu.Unlock()
	// After a restart of the agent, the proxy still has what is on the disk.
	if planned && since.IsZero() || restarted && h.canServe(d, h.view.Snapshot()) {
		return status
	}
	status.Health = catalog.HealthUnknown
	status.Checks = append(status.Checks, catalog.CheckState{
		Name: "mesh-proxy", Health: catalog.HealthUnknown, Since: cmp.Or(since, time.Now()).Truncate(time.Second),
		Output: "the host is getting the certificate and the intentions of this service",
	})
	return status
}
