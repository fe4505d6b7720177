package alert

import (
	"iter"
	"slices"

	"github.com/meshd/meshd/ca/spiffe"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/proxy/flow"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/state"
)

// markPeers marks the services of peer meshes that this mesh calls.
func (g *callGraph) markPeers(snapshot *state.Snapshot) {
	peers := map[string]string{} // by trust domain
	for name, domain := range state.PeerDomains(snapshot) {
		peers[domain] = name
	}

	localNames := snapshot.LocalNames()

	for _, s := range g.services {
		if s.local || len(s.callers) == 0 {
			continue
		}

		id := s.callers[0].pair.to
		s.peer = peers[id.TrustDomain]

		// With any other name, a team could take over another team's alerts by writing a route.
		if slices.Contains(localNames[id], s.name) {
			s.calledAs = s.name.String()
		}
	}
}

// title returns the service's name as users write it.
func (s *service) title() string { return catalog.WithPeer(s.peer, s.name.Short()) }

// withOwner returns an alert as it is published. One about a peer mesh's service goes to the team whose name that service
// stands in for. If there is none, it names the service as users write it.
func (g *callGraph) withOwner(a client.Alert) client.Alert {
	switch s := g.byName[a.Service]; {
	case s == nil || s.peer == "":
	case s.calledAs != "":
		a.Service = s.calledAs
	default:
		a.Service = catalog.WithPeer(s.peer, s.name.String())
	}

	return a
}

// diagnosePeer explains the failed or slow calls to a peer mesh's service. Only the callers' proxies report to this
// mesh, so the counts can't tell the network from the service.
func diagnosePeer(e *edge, cause string) verdict {
	v := verdict{cause: cause, command: instancesOf(e.to), dueTo: []condition{is(peerDown, e.to.peer), is(cannotCall, e.from.key)}}
	if e.to.calledAs != "" {
		v.dueTo = append(v.dueTo, is(misrouted, e.to.calledAs), is(serviceGone, e.to.calledAs))
	}

	return v
}

// asCalled replaces each destination in a peer mesh with the local names that it serves, whose intentions those calls need.
func asCalled(s *state.Snapshot, trustDomain string, pairs iter.Seq2[spiffe.ID, spiffe.ID]) iter.Seq2[spiffe.ID, catalog.Name] {
	return func(yield func(spiffe.ID, catalog.Name) bool) {
		localNames := s.LocalNames()

		for source, destination := range pairs {
			names := localNames[destination]
			if destination.TrustDomain == trustDomain {
				names = []catalog.Name{flow.Service(destination)}
			}

			for _, name := range names {
				if !yield(source, name) {
					return
				}
			}
		}
	}
}
