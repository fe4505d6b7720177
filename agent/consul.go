package agent

import (
	"cmp"
	"context"
	"net"
	"reflect"

	"github.com/meshd/meshd/agent/consul"
	"github.com/meshd/meshd/agent/consul/consulapi"
	"github.com/meshd/meshd/agent/plan"
	"github.com/meshd/meshd/agent/proxyhost"
	"github.com/meshd/meshd/agent/source"
	"github.com/meshd/meshd/agent/source/kube"
	"github.com/meshd/meshd/agent/source/nomad"
	"github.com/meshd/meshd/agent/view"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/system"
	"github.com/meshd/meshd/proxy"
)

// This file connects the packages under agent/consul to the rest of the agent.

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

// consulTokenFile returns the file with the token for Consul's names, or "" if they are off or have no token.
func (c Config) consulTokenFile() string {
	if c.DNS == nil || c.DNS.Consul == nil || c.ConsulAPI == nil {
		return ""
	}
	return cmp.Or(c.DNS.Consul.TokenFile, c.ConsulAPI.DefaultTokenFile)
}

// consulSources returns the enabled Consul sources. The bridge comes last, because other hosts can write to Consul.
func (h *host) consulSources() (all []source.Source) {
	if h.cfg.ConsulAPI != nil {
		api := consulapi.New(*h.cfg.ConsulAPI, consulapi.Host{
			Log: h.log, Dir: h.dir, Node: h.cfg.NodeName, Version: h.cfg.Version, View: h.view, Checks: h.checks, Leaves: h.identity.Leaves(),
			Services: func() *source.Set { return h.services }, States: h.healthStates,
			TrustDomain: h.identity.TrustDomain, Roots: h.identity.Roots, MeshAddress: h.meshAddress, Plan: func() proxy.Config { return h.proxy.State().Config },
			Nomad: h.sidecars, NomadConfig: h.cfg.Nomad, Captured: func() bool { return h.capture.Active() }, Reregister: h.reregister.Announce,
			Probes: func() consulapi.Probes { return h.outage },
			Synced: func() <-chan struct{} { return h.syncer.Changed() },
			Flush:  h.flushRegistrations,
			Bound:  func() { h.reportBound() },
		})
		api.Load()
		h.consulAPI = api
		all = append(all, api)
		h.nodeChecks = api.NodeChecks
		if file := h.cfg.consulTokenFile(); file != "" {
			h.consulNames = consulapi.LoadDirectory(api, file)
		}
	}
	if bridge := h.cfg.Catalog.Consul; bridge != nil {
		socket := h.cfg.Proxy.Socket + ".consul"
		all = append(all, consul.Sources(*bridge, consul.Agent{
			Log: h.log, Node: h.cfg.NodeName, View: h.view, Identity: h.identity, Feed: h.feed, MeshAddress: h.meshAddress,
			Planner:     func() *proxyhost.Manager { return h.proxy },
			RelaySocket: socket,
			Listen: func(ctx context.Context) (net.Listener, error) {
				l, err := listenLocal(ctx, socket, h.access.gid)
				return guardedListener{Listener: l, allows: h.access.relay}, err
			},
		})...)
	}
	return all
}

// reportedDatacenter returns the name that the host's Consul API reports, or "" if there is no such API.
func reportedDatacenter(cfg Config) string {
	if cfg.ConsulAPI == nil {
		return ""
	}

	return cfg.ConsulAPI.WithDefaults().Datacenter
}

func siteOf(cfg Config, seen *view.Snapshot) source.Site {
	datacenter := ""
	if cfg.ConsulAPI != nil {
		datacenter = cfg.ConsulAPI.Datacenter
	}

	return consul.Site(datacenter, seen)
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
	return consul.DatacenterProblems(siteOf(cfg, seen), reportedDatacenter(cfg), services.Services, seen)
}

// connectConfig links the Nomad source to the Consul API, which together run stock Connect jobs. It restores Nomad's registrations.
func (h *host) connectConfig() nomad.Connect {
	if h.cfg.ConsulAPI == nil {
		return nomad.Connect{}
	}
	h.sidecars = consulapi.NewNomad(consulapi.NomadHost{
		Log: h.log, Dir: h.dir, Admission: h.admission, States: h.healthStates, DNS: h.cfg.allocationDNS(),
		Services:    func() *source.Snapshot { return h.services.Snapshot() },
		Allocations: func() consulapi.Allocations { return h.nomad },
	})
	h.sidecars.Load()
	return nomad.Connect{
		Datacenter: h.cfg.ConsulAPI.WithDefaults().Datacenter, Registered: h.sidecars.Registered, RegisteredChanged: h.sidecars.Changed,
		ServesDNS: h.cfg.allocationDNS().IsValid(),
		Declared:  func(name catalog.Name) catalog.Service { return plan.Declared(name, h.view.Snapshot()) }, DeclaredChanged: h.view.SettingsChanged,
	}
}

// connectProblems reports the settings of Connect jobs that have no effect or a different one.
func (h *host) connectProblems() []catalog.Problem {
	if h.nomad == nil {
		return nil
	}
	return append(h.nomad.ConnectProblems(), linkProblems(h.services.Snapshot().Services, h.view.Snapshot())...)
}
