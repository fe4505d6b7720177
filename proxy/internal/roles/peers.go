package roles

import (
	"maps"
	"strings"

	"github.com/meshd/meshd/proxy"
)

// yieldToPeer takes an exclusive role that an instance in a peer mesh claims from the local claimants. Probes don't cross
// sites, so they can't overturn the servers' decision. The exception is a promotion that the caller discovers without servers:
// it is newer than anything that the caller knows about the peer mesh.
func (g *group) yieldToPeer(role string, view viewState, verdicts map[memberKey]verdict) {
	if view == viewSettled {
		delete(g.takenOver, role)
	}

	promoted := func(m *member) bool { return m.Role == role && m.planned.Role != role }
	contested := false

	for _, m := range g.members {
		contested = contested || m.planned.Role == role && !m.planned.Stale
	}

	for _, m := range g.members {
		if view == viewOffline && !contested && promoted(m) && m.rank > Frozen {
			g.takenOver[role] = true
		}
	}

	for key, m := range g.members {
		if m.Role != role || g.takenOver[role] && promoted(m) {
			continue
		}

		m.Superseded = m.Superseded || m.planned.Stale // or its frozen claim would win once the successor is gone

		v := verdicts[key]
		v.serves = ""
		v.byPlan = true
		verdicts[key] = v
	}
}

// resolvePeers applies the takeovers to a cluster whose local holders have been resolved. planned is its former RoleHolders.
func resolvePeers(cluster *proxy.Cluster, planned map[string][]string, takenOver map[string]bool) {
	for role, holders := range planned {
		if _, tracked := cluster.RoleHolders[role]; !tracked || takenOver[role] {
			continue
		}

		for _, holder := range holders {
			if node, _, _ := strings.Cut(holder, "/"); strings.Contains(node, ":") { // PEER:NODE
				cluster.RoleHolders[role] = append(cluster.RoleHolders[role], holder)
			}
		}
	}

	if len(takenOver) > 0 {
		cluster.Roles = new(*cluster.Roles)
		cluster.Roles.InPeers.Sites = maps.Clone(cluster.Roles.InPeers.Sites)
		maps.DeleteFunc(cluster.Roles.InPeers.Sites, func(_ string, site proxy.RoleSite) bool { return takenOver[site.Role] })
	}
}
