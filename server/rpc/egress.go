package rpc

import (
	"slices"

	"github.com/meshd/meshd/ca/spiffe"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/proxy/flow"
	"github.com/meshd/meshd/server/state"
)

const topicEgress = "egress"

// fillEgress shows all rules, and finds the services whose intentions every host may see,
// because it enforces them on its own callers. mu is held.
func (t *topics) fillEgress() {
	var rules []catalog.Egress
	t.egress.refill(t.revision(), func(put func(string, []byte, uint64)) {
		for name, rec := range state.Egresses.All(t.snapshot) {
			put(name, rec.Raw, rec.Revision)
			rules = append(rules, rec.Value)
		}
	})
	before := t.direct
	t.direct = map[catalog.Name]bool{}
	for service, gateways := range catalog.EgressGateways(rules) {
		t.direct[service] = len(gateways) == 0
	}
	for service, set := range t.intentions {
		if before[service] != t.direct[service] {
			set.mark()
		}
	}
}

func (t *topics) touchEgress(changes []state.Change) {
	if slices.ContainsFunc(changes, func(c state.Change) bool { return c.Kind == state.Egresses.Kind() }) {
		t.fillEgress()
	}
}

// addDirect adds the nodes from which calls to a destination may leave the mesh directly. mu
// is held for reading.
func (t *topics) addDirect(destination catalog.Name, nodes map[string]bool) {
	for service, direct := range t.direct {
		if set := t.intentions[service]; set != nil && direct && !destination.IsZero() && covers(destination, service) {
			for sub := range set.subs {
				nodes[sub.stream.caller.node] = true
			}
		}
	}
}

// witnesses returns whether a node may tell what the proxy of own has seen of a source's calls.
func (s *Server) witnesses(snapshot *state.Snapshot, node string) func(own, source spiffe.ID) bool {
	speaksFor := s.speaksFor(snapshot, node)
	direct := memoize(func(id spiffe.ID) bool {
		return id.TrustDomain == s.config.TrustDomain && snapshot.DirectEgress(flow.Service(id)) != nil
	})
	return func(own, source spiffe.ID) bool { return speaksFor(own) || speaksFor(source) && direct(own) }
}
