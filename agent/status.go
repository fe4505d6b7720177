package agent

import (
	"encoding/json"
	"fmt"
	"net/netip"
	"slices"
	"time"

	"github.com/meshd/meshd/agent/capture"
	"github.com/meshd/meshd/agent/localapi"
	"github.com/meshd/meshd/agent/netns"
	"github.com/meshd/meshd/agent/plan"
	"github.com/meshd/meshd/agent/procnet"
	"github.com/meshd/meshd/agent/source"
	"github.com/meshd/meshd/agent/view"
	"github.com/meshd/meshd/ca/spiffe"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/proxy"
)

// status returns the state of the host.
func (h *host) status() localapi.Status {
	s := localapi.Status{
		Node: h.cfg.NodeName, TrustDomain: h.identity.TrustDomain(), Version: h.cfg.Version, Session: h.session, Started: h.started, Now: time.Now(),
		Server: h.view.Status(), Registration: h.syncer.Status(), Leaves: h.identity.Leaves().Status(), Proxies: h.feed.Status(), Listeners: h.proxy.Listeners(),
		ProxyProgram: h.cfg.Proxy.program(), ProxySocket: h.cfg.Proxy.Socket, JoinError: h.identity.JoinError(), NodeExpired: h.identity.Expired(),
	}
	s.HostChecks = h.hostChecks.passed()
	s.Address, s.Broken = h.meshAddress(), h.problems.Reported()
	if record, _ := h.view.Snapshot().Get(view.Node(), "spec"); json.Unmarshal(record, &s.NodeRecord) != nil {
		s.NodeRecord = nil
	}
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
	s.Sources, s.Instances = services.Sources, make([]localapi.Instance, 0, len(services.Services))
	for _, service := range services.Services {
		d := service.Definition.WithDefaults()
		i := localapi.Instance{
			Service: d.Ref().String(), ID: d.ID, Address: d.Host(), Ports: d.Ports,
			Health: h.health(service).Health, Checks: append(h.checkStates(service), h.nodeStates()...),
			Origin: service.Origin, Drain: service.Drain,
		}
		if s.TrustDomain != "" {
			i.Identity = spiffe.Service(s.TrustDomain, d.Namespace, d.Name)
		}
		s.Instances = append(s.Instances, i)
		if d.Gateway != nil || d.MeshGateway != nil {
			s.Gateway = true
			s.GatewayDrained = s.GatewayDrained || h.health(service).Drain || drainedIn(h.view.Snapshot(), i)
		}
	}
	if s.TrustDomain != "" {
		s.Recent = slices.DeleteFunc(catalog.TrimProblems(h.problems.Find()), func(p catalog.Problem) bool { return slices.Contains(s.Broken, p) })
	}
	s.Findings = slices.Concat(exposed(h.capture.Status().Unprotected(services.Services), s.NodeRecord), h.capture.Status().Findings)
	s.Findings = append(s.Findings, callerAddressFindings(h, services.Services)...)
	return s
}

// drainedIn reports whether an operator has drained an instance or its node.
func drainedIn(s *view.Snapshot, i localapi.Instance) bool {
	_, node := s.Get(view.Node(), "drained")
	_, instance := s.Get(view.Node(), "drained/"+i.Service+"/"+i.ID)
	return node || instance
}

// deniedIn returns the denied upstreams in a plan, without duplicates.
func deniedIn(config proxy.Config) []localapi.DeniedUpstream {
	var out []localapi.DeniedUpstream
	for _, l := range config.Listeners {
		for _, c := range config.Clusters {
			if c.Denied == "" || !config.Leads(l, c.Name) {
				continue
			}
			one := localapi.DeniedUpstream{Source: l.Source, Destination: c.Service, Reason: c.Denied}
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
func exposed(services []source.Service, node *catalog.Node) []string {
	var found []string
	sockets := map[netns.Namespace][]procnet.Socket{}
	for _, s := range services {
		d := s.Definition.WithDefaults()
		local, err := netip.ParseAddr(d.Address)
		if err != nil || !local.IsLoopback() {
			continue
		}
		if d.Adoptable {
			continue // its stage closes the port, and binding to loopback would cut its direct callers
		}
		if _, listed := sockets[s.Network]; !listed {
			sockets[s.Network], _ = netns.In(s.Network, procnet.Scan) // if the scan fails, report nothing
		}
		for _, p := range d.Ports {
			for _, l := range sockets[s.Network] {
				if l.Address.Port() != p.Port || l.Address.Addr().Unmap().IsLoopback() {
					continue
				}
				finding := fmt.Sprintf("%s also listens on %s, where it is reachable from outside the mesh%s",
					d.Ref().Short(), netip.AddrPortFrom(l.Address.Addr().Unmap(), l.Address.Port()), exposureAdvice(d, node))
				if !slices.Contains(found, finding) {
					found = append(found, finding)
				}
			}
		}
	}
	return found
}

// exposureAdvice returns how to close an exposed port, as the end of a sentence. A node lists its addresses so that cluster
// members can be called at them, and such software usually advertises the address that it is bound to.
func exposureAdvice(d catalog.Definition, node *catalog.Node) string {
	switch {
	case d.Protect: // the port closes when capture is on and the permissive period is over
		return ""
	case node != nil && len(node.Addresses) > 0:
		return " → once all its callers use the mesh, set protect = true, which keeps the address that it advertises"
	default:
		return " → once all its callers use the mesh, bind it to " + d.Address
	}
}
