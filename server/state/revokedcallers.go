package state

import (
	"cmp"
	"maps"
	"slices"

	"github.com/meshd/meshd/ca"
	"github.com/meshd/meshd/ca/spiffe"
)

// A RevokedCaller names the owner of some revoked keys. Agents decode it as a proxy.RevokedCaller.
type RevokedCaller struct {
	TrustDomain string   `json:"trust_domain"`
	Namespace   string   `json:"namespace,omitempty"`
	Name        string   `json:"name,omitempty"`
	Keys        ca.Keys  `json:"keys"`
	Serials     []string `json:"serials,omitempty"`
}

// RevokedCallers returns the services of deleted nodes and the peer meshes that own revoked keys, sorted. It omits every
// key that was also revoked for another reason, because a compromised host may have certificates that aren't on record.
func (s *Snapshot) RevokedCallers() []RevokedCaller {
	compromised := map[ca.Hash]bool{}

	var deleted []LeafKey

	for key, record := range Revocations.All(s) {
		if record.Value.NodeDeleted {
			deleted = append(deleted, key)
			continue
		}

		for _, revoked := range s.RevokedBy(key, record.Value) {
			compromised[revoked] = true
		}
	}

	services := map[spiffe.ID]RevokedCaller{}

	for _, key := range deleted {
		record, ok := Leaves.Get(s, key)
		if !ok || record.Err != nil || record.Value.Reissued || compromised[key.Key] {
			continue
		}

		id := record.Value.ID
		services[id] = RevokedCaller{
			TrustDomain: id.TrustDomain, Namespace: id.Namespace, Name: id.Name,
			Keys: append(services[id].Keys, key.Key), Serials: append(services[id].Serials, record.Value.Serial),
		}
	}

	callers := slices.Collect(maps.Values(services))

	for _, record := range Pairings.All(s) {
		site := record.Value.Site
		peer := RevokedCaller{TrustDomain: site.TrustDomain}

		for _, key := range site.Revoked {
			peer.Keys = append(peer.Keys, key.Within(site.TrustDomain))
		}

		if len(peer.Keys) > 0 {
			callers = append(callers, peer)
		}
	}

	slices.SortStableFunc(callers, func(a, b RevokedCaller) int {
		return cmp.Or(cmp.Compare(a.TrustDomain, b.TrustDomain), cmp.Compare(a.Namespace, b.Namespace), cmp.Compare(a.Name, b.Name))
	})

	return callers
}
