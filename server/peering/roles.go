package peering

import (
	"context"
	"slices"
	"time"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/catalog/peers"
	"github.com/meshd/meshd/catalog/traffic"
	"github.com/meshd/meshd/server/state"
)

// rivalName identifies a claim in peers.Service.Rivals.
func rivalName(node, id, role string) string { return node + "/" + catalog.RoleID(id, role) }

// rivals returns the value of peers.Service.Rivals.
func rivals(specs traffic.Specs, local []catalog.Endpoint, peer string) (names []string) {
	for _, claim := range specs.PeerClaims {
		role, _ := specs.Policy.Roles.Find(claim.Role)
		if claim.Peer == peer && role.Exclusive && len(role.Claims(local).Current) > 0 {
			names = append(names, rivalName(claim.Node, claim.ID, claim.Role))
		}
	}

	return atMost(names, peers.MaxInstances)
}

// withoutSuperseded returns an unreachable peer mesh's service with its superseded claims marked as stale, and whether there
// are any. A current local claim supersedes them, unless the peer mesh has reported it as a rival: both claims were then
// made at the same time, and silence must not decide between them.
func withoutSuperseded(imported peers.Service, roles traffic.Roles, local []catalog.Endpoint) (peers.Service, bool) {
	imported.Instances = slices.Clone(imported.Instances)
	changed := false

	for i, instance := range imported.Instances {
		_, name, _ := instance.Claim()

		role, _ := roles.Find(name)
		if !role.Exclusive || instance.Stale {
			continue
		}

		isSuccessor := func(key catalog.InstanceKey) bool {
			return !slices.Contains(imported.Rivals, rivalName(key.Node, key.ID, name))
		}
		if slices.ContainsFunc(role.Claims(local).Current, isSuccessor) {
			imported.Instances[i].Stale = true
			changed = true
		}
	}

	return imported, changed
}

// unreachable reports whether a peer mesh's last known catalog can't be updated. A stream that is still starting is about to.
func unreachable(stream state.PeerStream, now time.Time) bool {
	return stream.ID == "" || now.Sub(stream.Heard) >= 2*heardInterval && now.Sub(stream.Claimed) >= silenceLimit
}

// supersedeClaims lets a local instance take over an exclusive role from one in an unreachable peer mesh. The result is stored
// in the import, so the old claim stays void if the successor fails, until the next stream replaces it.
func (m *Manager) supersedeClaims(ctx context.Context, s *state.Snapshot) error {
	for peer, stream := range state.PeerStreams.All(s) {
		if !unreachable(stream.Value, time.Now()) {
			continue
		}

		for service, policy := range state.ServicePolicies.All(s) {
			if !slices.Contains(policy.Value.RolePeers, peer) {
				continue
			}

			key := state.ImportKey{Peer: peer, Service: service}
			imported, _ := s.Import(key)

			superseded, changed := withoutSuperseded(imported.Value, policy.Value.Roles, endpoints(s, service))
			if !changed {
				continue
			}

			_, err := m.cfg.State.Update(ctx, func(tx *state.Tx) error {
				latest, _ := state.Imports.Get(tx, key)
				status, _ := state.PeerStreams.Get(tx, peer)

				if latest.Revision != imported.Revision || !unreachable(status.Value, time.Now()) {
					return nil // the next check starts over
				}

				status.Value.ID = "" // a stream that has already sent its digests would never restore the claim
				if err := state.PeerStreams.Put(tx, peer, status.Value); err != nil {
					return err
				}

				return state.Imports.Put(tx, key, superseded)
			})
			if err != nil {
				return err
			}
		}
	}

	return nil
}
