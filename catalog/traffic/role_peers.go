package traffic

import (
	"maps"
	"slices"
	"strings"

	"github.com/meshd/meshd/catalog"
)

// A PeerClaim is a claim to a role by an instance in one of ServicePolicy.RolePeers.
type PeerClaim struct {
	Peer string `json:"peer"`
	Node string `json:"node"`
	ID   string `json:"id"`
	Role string `json:"role"`
	// Stale is set if the instance's node has lost its lease, or if a local claim has superseded this one while the peer
	// mesh was unreachable.
	Stale bool `json:"stale,omitzero"`
	// Disputed is set if the claim is current, but the peer mesh refuses calls for the role because it sees a second claim.
	Disputed bool `json:"disputed,omitzero"`
	// Serving is set if the instance takes calls for the role, and its proxy confirms the role for each connection.
	Serving bool `json:"serving,omitzero"`
}

// Key returns the key under which the claim appears in Claims. Its Node is "PEER:NODE".
func (c PeerClaim) Key() catalog.InstanceKey { return c.endpoint().Instance.Key() }

// endpoint returns a stand-in for the instance, so that the rules for local claims apply to it.
func (c PeerClaim) endpoint() catalog.Endpoint {
	instance := catalog.Instance{
		Node: catalog.WithPeer(c.Peer, c.Node), ID: c.ID,
		Meta: map[string]string{catalog.MetaRole: c.Role}, Ports: make([]catalog.InstancePort, 1),
	}

	return catalog.Endpoint{Instance: instance, Stale: c.Stale}
}

func withClaimants(instances []catalog.Endpoint, claims []PeerClaim) []catalog.Endpoint {
	all := slices.Clip(instances)
	for _, claim := range claims {
		all = append(all, claim.endpoint())
	}

	return all
}

// RoleClaims is like Role.Claims, but includes the claims in peer meshes.
func (s Specs) RoleClaims(role Role, instances []catalog.Endpoint) Claims {
	return role.Claims(withClaimants(instances, s.PeerClaims))
}

// ResolveRoles is like Roles.Resolve, but a claim in a peer mesh also contests an exclusive role.
func (s Specs) ResolveRoles(instances []catalog.Endpoint) []catalog.Endpoint {
	return s.Policy.Roles.Resolve(withClaimants(instances, s.PeerClaims))[:len(instances)]
}

// RoleHolders is like Role.Retained, for the instances of all sites. A disputed claim keeps its sessions, but isn't the
// successor of a stale one: if the link is cut during a conflict, it may have been withdrawn long ago.
func (s Specs) RoleHolders(role Role, instances []catalog.Endpoint) []catalog.InstanceKey {
	var undisputed []PeerClaim
	var holders []catalog.InstanceKey

	for _, claim := range s.PeerClaims {
		if !claim.Disputed {
			undisputed = append(undisputed, claim)
		} else if claim.Role == role.Name {
			holders = append(holders, claim.Key())
		}
	}

	return append(holders, role.Retained(role.Claims(withClaimants(instances, undisputed)))...)
}

// RoleSite returns the peer mesh that serves the calls to a subset of a port, and the role that the subset selects. peer is
// empty if the calls stay in this mesh, even if they fail there. instances are the service's local instances.
func (s Specs) RoleSite(port, subset string, instances []catalog.Endpoint) (peer, role string) {
	name, _, _ := strings.Cut(subset, "@") // without the suffix that a rollout adds
	selector := s.Policy.For(port).Subsets[name]

	selected, declared := s.Policy.Roles.Find(selector[catalog.MetaRole])
	if !declared || !maps.Equal(selector, selected.selector()) {
		return "", ""
	}

	servesLocally := slices.ContainsFunc(instances, func(e catalog.Endpoint) bool {
		return e.Instance.Meta[catalog.MetaRole] == selected.Name && len(e.Instance.Ports) > 0 && e.Tier() == catalog.TierServing
	})
	if servesLocally || selected.Contested(s.RoleClaims(selected, instances)) {
		return "", ""
	}

	for _, claim := range s.PeerClaims {
		if claim.Role == selected.Name && claim.Serving {
			return claim.Peer, selected.Name
		}
	}

	return "", ""
}

func (c *checker) rolePeers(p ServicePolicy) {
	if len(p.RolePeers) == 0 {
		return
	}

	c.Peers("role_peers", p.RolePeers)

	if len(p.Roles) == 0 {
		c.Add("role_peers", "has no effect without roles: declare a role, or remove role_peers")
	}
}
