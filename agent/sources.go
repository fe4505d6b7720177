package agent

import (
	"github.com/meshd/meshd/agent/consul/consulapi"
	"github.com/meshd/meshd/agent/problems"
	"github.com/meshd/meshd/agent/source"
	"github.com/meshd/meshd/agent/source/containers"
	"github.com/meshd/meshd/agent/source/kube"
	"github.com/meshd/meshd/agent/source/nomad"
	"github.com/meshd/meshd/catalog"
)

// sources returns the sources of this host's services. If two new services conflict, the earlier source
// wins, so sources that require more privileges on the host to write to come first.
func (h *host) sources() []source.Source {
	all := []source.Source{h.registry}
	if h.cfg.Sidecar != nil {
		all = append(all, h.cfg.Sidecar)
	}
	if h.cfg.Containers != nil {
		earlier := func(name string) source.State { return h.services.Earlier(name) }
		all = append(all, containers.New(*h.cfg.Containers, earlier)...)
	}
	if h.cfg.Nomad != nil {
		h.nomad = nomad.New(*h.cfg.Nomad, func() nomad.Host { return h.services }, h.connectConfig())
		all = append(all, h.nomad)
	}
	all = append(append(all, &h.commands, h.egress), h.consulSources()...)
	if bridge := h.cfg.Catalog.Kubernetes; bridge != nil {
		all = append(all, kube.NewImporter(*bridge, bridgeHost{h}))
	}
	return all
}

// loadServices restores the services of the previous process.
func (h *host) loadServices() error {
	err := h.registry.Load()
	h.egress = &egressRules{node: h.cfg.NodeName, view: h.view}
	h.services = source.NewSet(source.Config{
		Log: h.log, Dir: h.dir, Sources: h.sources(), HostClaims: h.cfg.claims(),
		Exclusions: func() map[string]string { return exclusions(h.view.Snapshot()) },
		Site:       func() source.Site { return siteOf(h.cfg, h.view.Snapshot()) },
	})
	h.services.Load()
	h.commands.Update(h.services.Earlier(h.commands.Name()).Services...) // they aren't persisted anywhere else
	return err
}

// sourceProblems reports unavailable sources, rejected credentials, and workloads that could not be added to the mesh.
func (h *host) sourceProblems() []catalog.Problem {
	all := problems.Sources(h.services.Snapshot())
	if h.consulAPI != nil {
		all = append(all, consulapi.CredentialProblems(h.consulAPI)...)
	}
	return append(all, problems.Exclusions(h.services.Snapshot(), exclusions(h.view.Snapshot()))...)
}
