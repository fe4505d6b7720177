package agent

import (
	"github.com/meshd/meshd/agent/consul/consulapi"
	"github.com/meshd/meshd/agent/plan"
	"github.com/meshd/meshd/agent/source"
	"github.com/meshd/meshd/agent/source/nomad"
	"github.com/meshd/meshd/catalog"
)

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
