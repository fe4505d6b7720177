package agent

import (
	"context"
	"reflect"

	"github.com/meshd/meshd/agent/problems"
	"github.com/meshd/meshd/agent/source"
	"github.com/meshd/meshd/agent/view"
	"github.com/meshd/meshd/catalog"
)

// reportedDatacenter returns the name that the host's Consul API reports, or "" if there is no such API.
func reportedDatacenter(cfg Config) string {
	if cfg.ConsulAPI == nil {
		return ""
	}

	return cfg.ConsulAPI.WithDefaults().Datacenter
}

func siteOf(cfg Config, seen *view.Snapshot) source.Site {
	site := source.Site{PeersKnown: seen.Has(view.Peers())}
	if cfg.ConsulAPI != nil {
		site.Datacenter = cfg.ConsulAPI.Datacenter
	}

	for name := range seen.Items(view.Peers()) {
		site.Peers = append(site.Peers, name)
	}

	return site
}

// watchSite returns a function that resolves the upstreams' datacenters again when the peers change.
func watchSite(h *host) func(context.Context) {
	var known source.Site

	return func(context.Context) {
		if current := h.services.Site(); !reflect.DeepEqual(current, known) {
			known = current
			h.services.Refresh()
		}
	}
}

func datacenterProblems(cfg Config, services *source.Snapshot, seen *view.Snapshot) []catalog.Problem {
	return problems.Datacenters(siteOf(cfg, seen), reportedDatacenter(cfg), services.Services, seen)
}
