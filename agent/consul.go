package agent

import (
	"errors"
	"slices"

	"github.com/meshd/meshd/agent/consul"
	"github.com/meshd/meshd/agent/consul/consulapi"
	"github.com/meshd/meshd/agent/plan"
	"github.com/meshd/meshd/agent/proxyhost"
	"github.com/meshd/meshd/agent/source"
	"github.com/meshd/meshd/agent/source/kube"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/system"
	"github.com/meshd/meshd/proxy"
)

// Catalog is the catalog block in agent.hcl. It lists the external catalogs that this host bridges to
// the mesh.
type Catalog struct {
	Consul     *consul.Config `json:"consul,omitzero"`
	Kubernetes *kube.Config   `json:"kubernetes,omitzero"`
}

func (c Config) validateConsul(p *catalog.Problems) {
	if c.ConsulAPI != nil {
		p.Under("consul_api", c.ConsulAPI.Validate())
	}
	if bridge := c.Catalog.Consul; bridge != nil {
		p.Under("catalog.consul", bridge.Validate())
		if bridge.Connect != nil && (c.Proxy.isEnvoy() || !system.Linux) {
			p.Add("catalog.consul.connect", "requires mesh-proxy on Linux")
		}
		if c.ConsulAPI != nil && bridge.URL().Host == c.ConsulAPI.WithDefaults().Address {
			p.Add("catalog.consul.address", "must be different from consul_api.address")
		}
	}
}

// consulSources returns the enabled Consul sources. The import comes last, because other hosts can write to Consul.
func (h *host) consulSources() (all []source.Source) {
	if h.cfg.ConsulAPI != nil {
		api := consulapi.New(*h.cfg.ConsulAPI, consulapi.Host{
			Log: h.log, Dir: h.dir, Node: h.cfg.NodeName, Version: h.cfg.Version, View: h.view, Checks: h.checks, Leaves: h.identity.Leaves(),
			Services: func() *source.Set { return h.services }, States: h.healthStates,
			TrustDomain: h.identity.TrustDomain, Roots: h.identity.Roots, MeshAddress: h.meshAddress, Plan: func() proxy.Config { return h.proxy.State().Config },
			Nomad: h.sidecars, NomadConfig: h.cfg.Nomad, Captured: func() bool { return h.capture.Active() }, Reregister: h.reregister.Announce,
			Probes: func() consulapi.Probes { return h.outage },
			Bound:  func() { h.reportBound() },
		})
		api.Load()
		h.consulAPI = api
		all = append(all, api)
		h.consulNames, h.nodeChecks = h.cfg.consulDirectory(api), api.NodeChecks
	}
	if bridge := h.cfg.Catalog.Consul; bridge != nil {
		cfg := *bridge
		if cfg.Connect != nil {
			cfg.Connect = &consul.Connect{Socket: h.cfg.Proxy.Socket + ".consul"}
		}
		importer := consul.NewImporter(cfg, h.meshAddress)
		all = append(all, consul.NewExporter(cfg, h.cfg.NodeName, bridgeProxy{h}), importer)
		if cfg.Connect != nil {
			all = append(all, consul.NewRelay(cfg, importer, relayHost(h, cfg.Connect.Socket)))
		}
	}
	return all
}

// bridgeProxy implements consul.Proxy.
type bridgeProxy struct{ h *host }

func (b bridgeProxy) Changed() <-chan struct{} { return b.h.feed.Changed() }

func (b bridgeProxy) Behind(from catalog.Name, u catalog.Upstream) ([]proxy.Cluster, error) {
	name, config := plan.ListenerName(from, u, ""), b.h.proxy.State().Config
	at := slices.IndexFunc(config.Listeners, func(l proxy.Listener) bool { return l.Name == name })
	switch {
	case len(b.h.feed.Status()) == 0:
		return nil, errors.New("mesh-proxy is not running on the bridge host")
	case at < 0 || !slices.ContainsFunc(b.h.proxy.Listeners(), func(l proxyhost.ListenerStatus) bool { return l.Name == name && (l.Open || l.Held) }):
		return nil, errors.New("the port is not open on the bridge host: run meshctl check")
	}
	names := []string{config.Listeners[at].Cluster}
	for _, c := range config.Clusters {
		if c.Name != names[0] {
			continue
		}
		if router, err := c.Router(); err == nil {
			for _, target := range router.Targets {
				names = append(names, c.ClusterOf(target))
			}
		}
	}
	return slices.DeleteFunc(slices.Clone(config.Clusters), func(c proxy.Cluster) bool { return !slices.Contains(names, c.Name) }), nil
}
