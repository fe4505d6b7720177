package explain

import (
	"fmt"
	"slices"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/catalog/gateway"
	"github.com/meshd/meshd/internal/platform/consul"
	"github.com/meshd/meshd/internal/shell"
	"github.com/meshd/meshd/proxy/flow"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/diagnosis"
	"github.com/meshd/meshd/server/state"
)

// CodeProtocolMismatch is the code of the alerts about an HTTP site in front of a port that doesn't carry requests.
const CodeProtocolMismatch = "protocol_mismatch"

// A ProtocolMismatch is a port to which an ingress gateway sends HTTP requests, although it is declared as tcp or udp.
// Its texts name no site, because that would need permission to read the gateway.
type ProtocolMismatch struct {
	Service catalog.Name
	Port    catalog.ServicePort
}

// ProtocolMismatches returns the mismatches of a gateway. lookup returns the zero value for an unknown service.
func ProtocolMismatches(g gateway.Gateway, lookup func(catalog.Name) catalog.Service) (all []ProtocolMismatch) {
	for _, u := range httpBackends(g) {
		port, exists := lookup(u.Ref()).Port(u.Port)
		mismatch := ProtocolMismatch{Service: u.Ref(), Port: port}

		if exists && !carriesRequests(port.Protocol) && !slices.Contains(all, mismatch) {
			all = append(all, mismatch)
		}
	}

	return all
}

// httpBackends returns the ports in this mesh that serve a gateway's HTTP sites. A failing mirror affects no client.
func httpBackends(g gateway.Gateway) (all []catalog.Upstream) {
	for i := range g.Sites {
		site := &g.Sites[i]
		if !slices.ContainsFunc(g.Listeners, func(l gateway.Listener) bool { return site.On(&l) && l.Protocol.IsHTTP() }) {
			continue
		}

		for _, rule := range site.AllRules() {
			for _, to := range rule.To {
				u := catalog.Upstream{Service: to.Service, Port: to.Port}
				if u.Peer() == "" && !slices.Contains(all, u) {
					all = append(all, u)
				}
			}
		}
	}

	return all
}

// Cause describes the mismatch.
func (m ProtocolMismatch) Cause() string {
	return fmt.Sprintf("the site's protocol is http, but port %s of %s is %s",
		m.Port.Name, m.Service.Short(), m.Port.Protocol)
}

// Remedy says how to change the protocol in the place where the service is defined.
func (m ProtocolMismatch) Remedy(s *state.Snapshot) string {
	return "if " + m.Service.Short() + " speaks HTTP, " + protocolSetting(s, m.Service)
}

func protocolSetting(s *state.Snapshot, service catalog.Name) string {
	for _, rec := range s.InstancesOf(service) {
		_, fromJob := rec.Value.Meta["nomad_job_version"]
		_, inConsul := rec.Value.Meta[consul.MetaID]

		switch {
		case fromJob && inConsul:
			return `set protocol = "http" in the sidecar's proxy.config in its Nomad job`
		case fromJob:
			return "set the tag mesh.protocol=http in its Nomad job"
		case !inConsul && len(rec.Value.Ports) > 0: // the catalog doesn't tell containers from service files
			return `set protocol = "http" in its service file, or the label mesh.protocol=http on its container`
		}
	}

	return "change the protocol in its service resource"
}

// command changes the protocol for all instances at once, wherever they are defined.
func (m ProtocolMismatch) command() string {
	return shell.Command("meshctl service protocol %s http --port %s", m.Service.Short(), m.Port.Name)
}

// mismatchesOf returns the current mismatches of the gateway with a name, if there is one.
func mismatchesOf(s *state.Snapshot, name catalog.Name) []ProtocolMismatch {
	rec, _ := state.Gateways.Get(s, name)

	return ProtocolMismatches(rec.Value, func(backend catalog.Name) catalog.Service {
		service, _ := called(s, backend)
		return service
	})
}

// ProtocolAlerts returns an alert for each mismatch between a running gateway and a running service.
func ProtocolAlerts(s *state.Snapshot) []client.Alert {
	var found diagnosis.Findings

	for name := range state.Gateways.All(s) {
		for _, m := range mismatchesOf(s, name) {
			if !runs(s, name) || !runs(s, m.Service) {
				continue
			}

			found.Add(client.Alert{
				Code: CodeProtocolMismatch, Severity: client.FactFail, Service: m.Service.String(), Source: name.String(),
				Summary: fmt.Sprintf("requests from gateway %s to %s fail with 503", name.Short(), m.Service.Short()),
				Cause:   m.Cause(), Remedy: m.Remedy(s), Command: m.command(),
			}, m.Port.Name)
		}
	}

	return found
}

// addProtocolMismatches reports a source that is a gateway whose requests the destination can't receive.
func (e *explanation) addProtocolMismatches() {
	caller, _ := e.caller()

	for _, m := range mismatchesOf(e.State, caller) {
		if m.Service == e.Destination && (e.Port == "" || e.Port == m.Port.Name) {
			e.fact(client.FactFail, "%s → %s", m.Cause(), m.Remedy(e.State))
			e.Next = append(e.Next, m.command())
		}
	}
}

// AdviseOnProtocol replaces the next steps for a recorded failure if a mismatch accounts for it.
func AdviseOnProtocol(e *client.Explanation, r flow.Record, s *state.Snapshot) {
	if r.Kind != flow.HTTP || r.Reason != "no-healthy-instance" || r.Source.TrustDomain != r.Destination.TrustDomain {
		return
	}

	for _, m := range mismatchesOf(s, flow.Service(r.Source)) {
		if m.Service == flow.Service(r.Destination) && (r.Port == "" || r.Port == m.Port.Name) {
			e.Next = []string{m.Remedy(s), m.command()}
		}
	}
}

// GatewayWarnings returns the mismatches that a service would have with the given spec. They don't name the gateway.
func GatewayWarnings(r state.Reader, service catalog.Service) (warnings []string) {
	only := map[catalog.Name]catalog.Service{service.Ref(): service.WithDefaults()}

	for _, rec := range state.Gateways.All(r) {
		for _, m := range ProtocolMismatches(rec.Value, func(name catalog.Name) catalog.Service { return only[name] }) {
			warnings = append(warnings, "requests from an ingress gateway will fail with 503: "+m.Cause())
		}
	}

	slices.Sort(warnings)

	return slices.Compact(warnings)
}
