package resource

import (
	"cmp"
	"fmt"
	"maps"
	"slices"
	"strings"

	"github.com/meshd/meshd/ca/spiffe"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/catalog/gateway"
	"github.com/meshd/meshd/catalog/traffic"
	"github.com/meshd/meshd/intentions"
	"github.com/meshd/meshd/server/acl"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/explain"
	"github.com/meshd/meshd/server/internal/apierr"
	"github.com/meshd/meshd/server/internal/dangling"
	"github.com/meshd/meshd/server/peering"
	"github.com/meshd/meshd/server/shape"
	"github.com/meshd/meshd/server/state"
)

// gateways returns the ingress gateway collection. Writing one needs no permission on its target services, whose owners consent through
// intentions.
func gateways() Collection {
	t := inNamespace(client.KindGateway, state.Gateways)
	t.status = func(s *state.Snapshot, k catalog.Name) any { return client.GatewayStatus{Nodes: gatewayNodes(s, k)} }
	t.touched = func(s *state.Snapshot, c state.Change) []catalog.Name {
		if k, ok := state.Instances.Key(c); ok {
			if _, is := state.Gateways.Get(s, k.Service); is {
				return []catalog.Name{k.Service}
			}
		}
		return nil
	}
	return t
}

func gatewayNodes(s *state.Snapshot, name catalog.Name) (nodes []string) {
	for key := range s.InstancesOf(name) {
		nodes = append(nodes, key.Node)
	}
	slices.Sort(nodes)
	return slices.Compact(nodes)
}

// reviewGateways checks gateways against the transaction's final state.
func (t *Transaction) reviewGateways() error {
	policyOf := t.policiesAfter()
	for _, r := range t.written {
		if written, ok := r.(*spec[catalog.Name, gateway.Gateway]); ok {
			if err := t.reviewGateway(written.value, policyOf); err != nil {
				return err
			}
		}
	}
	return nil
}

// policiesAfter returns a function that yields a service's policy after the transaction, or nil if it doesn't compile.
func (t *Transaction) policiesAfter() func(catalog.Name) *intentions.Policy {
	after := t.intentionsAfter()
	compiled := map[catalog.Name]*intentions.Policy{}
	return func(to catalog.Name) *intentions.Policy {
		if _, ok := compiled[to]; !ok {
			covering := slices.Collect(maps.Values(after(to)))
			compiled[to], _ = state.Facts(t.tx.Peek(), to.Namespace, covering...).Compile(t.registry.cfg.TrustDomain, to, covering)
		}
		return compiled[to]
	}
}

func (t *Transaction) reviewGateway(g gateway.Gateway, policyOf func(catalog.Name) *intentions.Policy) error {
	own := g.Ref()
	warn := func(format string, args ...any) {
		t.result.Warnings = append(t.result.Warnings, "gateway "+own.Short()+": "+fmt.Sprintf(format, args...))
	}
	for _, name := range g.Providers() {
		if _, ok := state.JWTProviders.Get(t.tx, name); !ok && !hadReference(t.tx, state.Gateways.Path(own), state.TargetProvider, name) {
			known := readableNames(t.caller.Who, client.KindJWTProvider, state.JWTProviders.Keys(t.tx))
			next := cmp.Or(apierr.NotFound(client.KindJWTProvider, name, known).Next, "create it first, or in the same apply")

			return apierr.BadField("jwt.provider", "gateway %s refers to jwt_provider %s, which does not exist: %s", own.Short(), name, next)
		}
	}
	if len(gatewayNodes(t.tx.Snapshot(), own)) == 0 {
		warn("no host runs it yet: define a service %q with a gateway {} block on a host", own.Name)
	}
	// The remaining warnings reveal information about services and their intentions.
	for _, u := range g.Imports() {
		key := state.ImportKey{Peer: u.Peer(), Service: u.Ref()}
		why := peering.Denial(t.tx.Snapshot(), own, key)
		if _, imported := t.tx.Snapshot().Import(key); !imported && !t.caller.may(acl.Read, acl.Peer, NamedScope(key.Peer)) {
			why = "this mesh does not import that service" // the exact reason reveals whether the peer mesh exists
		}
		if why != "" && t.caller.may(acl.Read, acl.Service, ServiceScope(u.Ref())) {
			warn("requests for %s will be denied: %s", u.Service, why)
		}
	}
	services := g.Services()
	if slices.ContainsFunc(services, func(n catalog.Name) bool {
		return !t.caller.may(acl.Read, acl.Service, ServiceScope(n)) || !t.caller.may(acl.Read, acl.Intention, ServiceScope(n))
	}) {
		return nil
	}

	reported := map[string]bool{} // by warnOfDangling
	for _, f := range t.names.Check(g) {
		reported[f.Field] = true
	}

	specs := shape.Specs(t.tx.Peek())
	mismatches := explain.ProtocolMismatches(g, func(name catalog.Name) catalog.Service { return specs(name).Service })
	for _, m := range mismatches {
		warn("requests will fail with 503: %s; %s", m.Cause(), m.Remedy(t.tx.Snapshot()))
	}

	for _, f := range g.Review(withoutMismatches(specs, mismatches)) {
		if !reported[f.Field] {
			warn("%v", f)
		}
	}

	unstaged := newUnstagedBackends(t.tx, g)
	if len(unstaged) > 0 {
		warn("its clients will reach %s from localhost by default: check for access rules that trust localhost", strings.Join(unstaged, ", "))
	}

	identity := spiffe.Service(t.registry.cfg.TrustDomain, own.Namespace, own.Name)
	for _, to := range services {
		misspelled := slices.ContainsFunc(t.names.CheckUpstream(to), func(f dangling.Finding) bool { return !f.Pending })
		if policy := policyOf(to); policy != nil && !policy.MayAllow(identity) && !misspelled {
			warn("%s: run %s", policy.WhyDenied(identity), explain.AllowCommand(t.tx.Peek(), own.Short(), to.Short()))
		}
	}
	return nil
}

// withoutMismatches returns a lookup in which the mismatched ports accept any protocol, so that they are reported once.
func withoutMismatches(
	lookup func(catalog.Name) traffic.Specs, mismatches []explain.ProtocolMismatch,
) func(catalog.Name) traffic.Specs {
	return func(name catalog.Name) traffic.Specs {
		specs := lookup(name)
		specs.Service.Ports = slices.Clone(specs.Service.Ports)

		for i, port := range specs.Service.Ports {
			isPort := func(m explain.ProtocolMismatch) bool { return m.Service == name && m.Port.Name == port.Name }
			if slices.ContainsFunc(mismatches, isPort) {
				specs.Service.Ports[i].Protocol = catalog.ProtocolAuto
			}
		}

		return specs
	}
}
