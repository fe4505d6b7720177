package state

import (
	"slices"

	"github.com/meshd/meshd/ca/spiffe"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/catalog/traffic"
)

// PeerServices returns the services of peer meshes to which a local name's route, failover or roles can send its calls.
// They need not exist or be exported.
func (s *Snapshot) PeerServices(name catalog.Name) []traffic.Ref {
	route, _ := Routes.Get(s, name)
	policy, _ := ServicePolicies.Get(s, name)

	all := route.Value.Imports()
	for _, peer := range policy.Value.Peers() {
		if ref := (traffic.Ref{Peer: peer, Service: name}); !slices.Contains(all, ref) {
			all = append(all, ref)
		}
	}

	return all
}

// LocalNames is the inverse of PeerServices: it maps the identity of a peer mesh's service to the sorted local names whose
// calls it can serve. Traffic is recorded under that identity, and not under the name that was called.
func (s *Snapshot) LocalNames() map[spiffe.ID][]catalog.Name {
	domains := PeerDomains(s)
	if len(domains) == 0 {
		return nil
	}

	names := map[spiffe.ID][]catalog.Name{}

	for _, name := range s.ConfiguredNames(catalog.Name{Namespace: anyName, Name: anyName}) {
		for _, ref := range s.PeerServices(name) {
			if domain, paired := domains[ref.Peer]; paired {
				id := spiffe.Service(domain, ref.Service.Namespace, ref.Service.Name)
				names[id] = append(names[id], name)
			}
		}
	}

	return names
}
