package agent

import (
	"fmt"
	"net/netip"
	"slices"
	"time"

	"github.com/meshd/meshd/agent/capture"
	"github.com/meshd/meshd/agent/check"
	"github.com/meshd/meshd/agent/identity/leaf"
	"github.com/meshd/meshd/agent/netns"
	"github.com/meshd/meshd/agent/ondemand"
	"github.com/meshd/meshd/agent/plan"
	"github.com/meshd/meshd/agent/procnet"
	"github.com/meshd/meshd/agent/proxyhost"
	"github.com/meshd/meshd/agent/registry"
	"github.com/meshd/meshd/agent/source"
	"github.com/meshd/meshd/agent/view"
	"github.com/meshd/meshd/ca/spiffe"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/proxy"
	"github.com/meshd/meshd/proxy/feed"
)

// Status is the answer of GET /v1/agent/status: the whole state of the host, for
// diagnosis without a server.
type Status struct {
	Node        string    `json:"node"`
	TrustDomain string    `json:"trust_domain,omitempty"` // empty: not joined
	Version     string    `json:"version,omitempty"`
	Session     string    `json:"session"`
	Started     time.Time `json:"started"`
	Now         time.Time `json:"now"`
	JoinError   string    `json:"join_error,omitempty"`
	Address     string    `json:"address,omitempty"` // of the mesh port
	// ProxyProgram is as in catalog.NodeStatus. ProxySocket is where the proxy connects.
	ProxyProgram string `json:"proxy_program,omitempty"`
	ProxySocket  string `json:"proxy_socket,omitempty"`
	// Server is the connection to the servers.
	Server view.Status `json:"server"`
	// PolicyAge is how many seconds ago a server confirmed that this host has
	// the newest policy; null: never.
	PolicyAge *float64 `json:"policy_age_seconds"`
	// Plan is the position of the newest plan. PlanRefused says why it is not in
	// force, Problems what it lacks.
	Plan         catalog.Position           `json:"plan"`
	PlanRefused  string                     `json:"plan_refused,omitempty"`
	Problems     []plan.Problem             `json:"problems,omitempty"`
	Instances    []Instance                 `json:"instances"`
	Registration registry.SyncStatus        `json:"registration"`
	Leaves       []leaf.Status              `json:"leaves"`
	Proxies      []feed.ProxyStatus         `json:"proxies"`
	Listeners    []proxyhost.ListenerStatus `json:"listeners"`
	// Denied are the upstreams that no intention lets a service of this host call.
	Denied []DeniedUpstream `json:"denied,omitempty"`
	Files  []registry.File  `json:"files"`
	// Uses are the services that were looked up or called without an upstream block.
	Uses []ondemand.Use `json:"uses,omitempty"`
	// FolderError is why the folder of definitions can't be read.
	FolderError string `json:"folder_error,omitempty"`
	// Sources are where the instances come from.
	Sources []source.Status `json:"sources,omitempty"`
	// Capture is nil while that is off.
	Capture *capture.Status `json:"capture,omitempty"`
	// Broken are the problems that are reported to the servers.
	Broken []catalog.Problem `json:"broken,omitempty"`
	// Recent are problems that have not lasted long enough for that.
	Recent []catalog.Problem `json:"recent,omitempty"`
	// Findings are what an operator should change on this host.
	Findings []string `json:"findings,omitempty"`
}

// Instance is one instance of this host.
type Instance struct {
	Service  string                   `json:"service"` // namespace/name
	ID       string                   `json:"id"`
	Identity spiffe.ID                `json:"identity,omitzero"`
	Address  string                   `json:"address"`
	Ports    []catalog.DefinitionPort `json:"ports,omitempty"`
	Health   catalog.Health           `json:"health"`
	Checks   []check.State            `json:"checks,omitempty"`
	// Origin is its file, container, allocation or process.
	Origin string `json:"origin,omitempty"`
	Drain  bool   `json:"drain,omitzero"`
}

// DeniedUpstream is an upstream that may not be called.
type DeniedUpstream struct {
	Source      spiffe.ID `json:"source"`
	Destination spiffe.ID `json:"destination"`
	Reason      string    `json:"reason"`
	// Peer has the destination, unless it is empty.
	Peer string `json:"peer,omitempty"`
}

// status returns the state of the host.
func (h *host) status() Status {
	s := Status{
		Node: h.cfg.NodeName, TrustDomain: h.identity.TrustDomain(), Version: h.cfg.Version, Session: h.session, Started: h.started, Now: time.Now(),
		Server: h.view.Status(), Registration: h.syncer.Status(), Leaves: h.identity.Leaves().Status(), Proxies: h.feed.Status(), Listeners: h.proxy.Listeners(),
		ProxyProgram: h.cfg.Proxy.program(), ProxySocket: h.cfg.Proxy.Socket, JoinError: h.identity.JoinError(),
	}
	s.Address, s.Broken = h.meshAddress(), h.problems.Reported()
	planned := h.proxy.State()
	s.Plan, s.PlanRefused, s.Problems, s.Denied = planned.Position, planned.Refused, slices.Clone(planned.Problems), deniedIn(planned.Config)
	if age, ok := h.view.Age(); ok {
		seconds := age.Seconds()
		s.PolicyAge = &seconds
	}
	if c := h.capture.Status(); c.Mode != capture.Off {
		s.Capture = &c
	}
	s.Files, s.FolderError = h.registry.Files()
	services := h.services.Snapshot()
	s.Uses = h.topics.inUse(services)
	s.Sources, s.Instances = services.Sources, make([]Instance, 0, len(services.Services))
	for _, service := range services.Services {
		d := service.Definition.WithDefaults()
		i := Instance{
			Service: d.Ref().String(), ID: d.ID, Address: d.Host(), Ports: d.Ports,
			Health: h.health(service).Health, Checks: h.checkStates(service), Origin: service.Origin, Drain: service.Drain,
		}
		if s.TrustDomain != "" {
			i.Identity = spiffe.Service(s.TrustDomain, d.Namespace, d.Name)
		}
		s.Instances = append(s.Instances, i)
	}
	if s.TrustDomain != "" {
		s.Recent = slices.DeleteFunc(catalog.TrimProblems(h.problems.Find()), func(p catalog.Problem) bool { return slices.Contains(s.Broken, p) })
	}
	s.Findings = exposed(h.unprotected(services.Services))
	return s
}

// deniedIn lists the denied upstreams of a plan, each once.
func deniedIn(config proxy.Config) []DeniedUpstream {
	var out []DeniedUpstream
	for _, l := range config.Listeners {
		for _, c := range config.Clusters {
			if c.Denied == "" || !config.Leads(l, c.Name) {
				continue
			}
			one := DeniedUpstream{Source: l.Source, Destination: c.Service, Reason: c.Denied}
			one.Peer = plan.PeerOf(c)
			if !slices.Contains(out, one) {
				out = append(out, one)
			}
		}
	}
	return out
}

// exposed lists the applications that are reachable without the mesh, because they
// don't listen only on the loopback address in their definition.
func exposed(services []source.Service) []string {
	var found []string
	sockets := map[netns.Namespace][]procnet.Socket{}
	for _, s := range services {
		d := s.Definition.WithDefaults()
		local, err := netip.ParseAddr(d.Address)
		if err != nil || !local.IsLoopback() {
			continue
		}
		if _, listed := sockets[s.Network]; !listed {
			sockets[s.Network], _ = netns.In(s.Network, procnet.Scan) // without a list there are no findings
		}
		for _, p := range d.Ports {
			for _, l := range sockets[s.Network] {
				if l.Address.Port() != p.Port || l.Address.Addr().Unmap().IsLoopback() {
					continue
				}
				finding := fmt.Sprintf("%s also listens on %s, reachable without the mesh → bind %s",
					d.Ref().Short(), netip.AddrPortFrom(l.Address.Addr().Unmap(), l.Address.Port()), d.Address)
				if !slices.Contains(found, finding) {
					found = append(found, finding)
				}
			}
		}
	}
	return found
}
