package agent

import (
	"maps"
	"net/netip"
	"sync"
	"time"

	"github.com/meshd/meshd/agent/capture"
	"github.com/meshd/meshd/agent/plan"
	"github.com/meshd/meshd/agent/source"
	"github.com/meshd/meshd/agent/view"
	"github.com/meshd/meshd/ca/spiffe"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/intentions"
)

// localhostAddresses returns the loopback addresses at which a port's callers are captured once it is closed.
func localhostAddresses(services *source.Snapshot, s source.Service, port catalog.DefinitionPort) (all []netip.AddrPort) {
	for _, address := range plan.LocalhostAddresses() {
		if capture.CanCaptureLocalhost(services, s, port, address) {
			all = append(all, netip.AddrPortFrom(address, port.Port))
		}
	}

	return all
}

// localhostCandidates returns stages.Inputs.Localhost.
func localhostCandidates(h *host) (all []plan.AdoptedAddress) {
	services := h.services.Snapshot()

	for _, s := range services.Services {
		if !s.Definition.Adoptable {
			continue
		}

		def := s.Definition.WithDefaults()
		instance := catalog.InstanceKey{Service: def.Ref(), Node: h.cfg.NodeName, ID: def.InstanceID()}

		for _, port := range def.Ports {
			for _, address := range localhostAddresses(services, s, port) {
				all = append(all, plan.AdoptedAddress{Address: address, Target: view.ListedPort{InstanceKey: instance, Port: port.Name}})
			}
		}
	}

	return all
}

// localPolicies evaluates the intentions of the host's own services for the capture rules, which are derived every second. The zero
// value is ready to use. It is safe for concurrent use.
type localPolicies struct {
	mu          sync.Mutex
	seen        *view.Snapshot
	trustDomain string
	compiled    map[catalog.Name]*intentions.Policy
}

// allows returns capture.Inputs.Allows.
func (p *localPolicies) allows(seen *view.Snapshot, trustDomain string) func(caller, service catalog.Name, port string) bool {
	return func(caller, service catalog.Name, port string) bool {
		identity := spiffe.Service(trustDomain, caller.Namespace, caller.Name)
		request := intentions.Request{Source: identity, Destination: service, Port: port, Now: time.Now()}

		return p.get(seen, trustDomain, service).Decide(request).Allowed
	}
}

func (p *localPolicies) get(seen *view.Snapshot, trustDomain string, service catalog.Name) *intentions.Policy {
	p.mu.Lock()
	defer p.mu.Unlock()

	if trustDomain != p.trustDomain {
		clear(p.compiled)
		p.trustDomain = trustDomain
	}

	if seen != p.seen {
		maps.DeleteFunc(p.compiled, func(cached catalog.Name, _ *intentions.Policy) bool {
			return !seen.Shares(p.seen, view.Intentions(cached))
		})
		p.seen = seen
	}

	policy, ok := p.compiled[service]
	if ok {
		return policy
	}

	if p.compiled == nil {
		p.compiled = map[catalog.Name]*intentions.Policy{}
	}

	p.compiled[service] = plan.ConnectionPolicy(seen, trustDomain, service)

	return p.compiled[service]
}
