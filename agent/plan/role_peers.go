package plan

import (
	"slices"
	"strings"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/catalog/peers"
	"github.com/meshd/meshd/catalog/traffic"
	"github.com/meshd/meshd/proxy"
)

// itemRolePeers is the key of a service policy's role peers, and their claims.
const itemRolePeers = "role-peers"

// readRolePeers adds a service's role peers and their claims to its specs.
func readRolePeers(b *builder, r records, specs *traffic.Specs) {
	type item struct {
		Peers  []string            `json:"peers"`
		Claims []traffic.PeerClaim `json:"claims"`
	}

	if read := overlay[item](b, r, itemRolePeers); read != nil {
		specs.Policy.RolePeers, specs.PeerClaims = read.Peers, read.Claims
	}
}

// rolePeers adds a cluster for the holders of c's roles in each role peer. selected is set if c's calls bypass rollouts.
func (b *builder) rolePeers(c *proxy.Cluster, r records, service catalog.Name, selected bool) {
	if c.Roles == nil {
		return
	}

	for _, peer := range b.specs(r).Policy.RolePeers {
		imported := r.inPeer(peer, service)
		far := b.peerCluster(proxy.PeerClusterName(c.Name, peer), imported, peer, service, c.Port, c.Traffic.Settings)

		switch {
		case far.Denied != "":
			b.problem(far.Name, "cannot call a role's holder in %s: %s", peer, far.Denied)
		case len(far.Endpoints) == 0:
		case b.specs(r).Service.Name == "": // the service has never run in this mesh
			c.Protocol = far.Protocol
		case far.Protocol != c.Protocol:
			b.problem(far.Name, "cannot call a role's holder in %s: the port is %s in this mesh but %s there", peer, c.Protocol, far.Protocol)
			continue
		}

		shared, _ := memo(b, "import", imported, readImport)
		far.Endpoints = confirmedHolders(far.Endpoints, shared, far.Port, peer, selected)
		far.RoleHolders = nil // c.RoleHolders covers all sites
		far.Upgrade, far.NoAperture = c.Upgrade, c.NoAperture

		b.clusters[far.Name] = far
		c.Failover = append(c.Failover, far.Name)
	}
}

// confirmedHolders returns the endpoints whose proxy confirms their role for each connection. Unless the calls are selected,
// the endpoints keep only the subsets that the peer mesh's rollout leaves safe.
func confirmedHolders(all []proxy.Endpoint, shared peers.Service, port, peer string, selected bool) (holders []proxy.Endpoint) {
	for _, instance := range shared.Instances {
		if _, _, confirmed := instance.Claim(); !confirmed {
			continue
		}

		at := slices.IndexFunc(all, func(e proxy.Endpoint) bool {
			return e.Instance == instance.ID && e.Node == catalog.WithPeer(peer, instance.Node)
		})
		if at < 0 {
			continue
		}

		holder := all[at]
		if p, _ := instance.Port(port); !selected {
			holder.Subsets = strings.Join(p.Subsets, ",")
		}

		holders = append(holders, holder)
	}

	return holders
}

// peerRoles returns the value of proxy.ClusterRoles.InPeers.
func peerRoles(specs traffic.Specs, port string, instances []catalog.Endpoint) (roles proxy.PeerRoles) {
	if len(specs.PeerClaims) == 0 {
		return roles
	}

	for subset := range specs.Policy.For(port).Subsets {
		peer, role := specs.RoleSite(port, subset, instances)
		if peer == "" {
			continue
		}

		if roles.Sites == nil {
			roles.Sites = map[string]proxy.RoleSite{}
		}

		roles.Sites[subset] = proxy.RoleSite{Peer: peer, Role: role}
	}

	for _, role := range specs.Policy.Roles {
		if role.Exclusive && len(specs.RoleClaims(role, nil).Current) > 0 {
			roles.Claimed = append(roles.Claimed, role.Name)
		}
	}

	return roles
}

// importedRoleHolders returns the value of proxy.Cluster.RoleHolders for a peer mesh's service.
func importedRoleHolders(shared peers.Service, peer string) map[string][]string {
	specs := shared.Specs()
	specs.PeerClaims = shared.RoleClaims(peer)

	return roleHolders(specs, nil)
}
