package state

import (
	"slices"

	"github.com/meshd/meshd/catalog/traffic"
)

// PeerClaims returns the claims to a service policy's roles in its role peers. It adds no dependency to a transaction.
func PeerClaims(r Reader, policy traffic.ServicePolicy) (all []traffic.PeerClaim) {
	for _, peer := range slices.Sorted(slices.Values(policy.RolePeers)) {
		imported, _ := r.snapshot().Import(ImportKey{Peer: peer, Service: policy.Ref()})

		for _, claim := range imported.Value.RoleClaims(peer) {
			if _, declared := policy.Roles.Find(claim.Role); declared {
				all = append(all, claim)
			}
		}
	}

	return all
}
