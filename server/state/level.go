package state

import (
	"fmt"
	"strings"

	"github.com/meshd/meshd/catalog"
)

// groupsLevel is the feature level of a policy or role: an older server would give the groups no rights.
func groupsLevel(groups []string) int {
	if len(groups) > 0 {
		return 3
	}
	return 1
}

// nodeLevel is the feature level of a node: the hosts of an older server would call its addresses past the mesh.
func nodeLevel(n catalog.Node) int {
	if len(n.Addresses) > 0 {
		return 4
	}
	return 1
}

// needLevel raises the feature level of the cluster to what a write needs, if every member
// knows it. It rises no earlier, so that an upgrade can be taken back until something new is used.
func (tx *Tx) needLevel(need int, what string) error {
	if need <= tx.base.FeatureLevel() {
		return nil
	}
	cluster, ok := Clusters.Get(tx, Singleton{})
	if cluster.Value.FeatureLevel >= need {
		return nil // by an earlier write of this transaction
	}
	behind := tx.base.membersBelow(need)
	if !ok || cluster.Err != nil || need > catalog.FeatureLevel {
		behind = []string{"the servers"}
	}
	if most := 5; len(behind) > most {
		behind = append(behind[:most], fmt.Sprintf("%d more", len(behind)-most))
	}
	if len(behind) > 0 {
		return fmt.Errorf("%w: %s needs feature level %d: first upgrade or remove %s", ErrFeatureLevel, what, need, strings.Join(behind, ", "))
	}
	cluster.Value.FeatureLevel = need
	return Clusters.Put(tx, Singleton{}, cluster.Value)
}

// membersBelow names the servers and nodes that don't know a feature level, except those that have left.
func (s *Snapshot) membersBelow(level int) (names []string) {
	for name, server := range Servers.All(s) {
		if server.Err != nil || server.Value.ID != "" && server.Value.FeatureLevel < level {
			names = append(names, "server "+name)
		}
	}
	for name, node := range NodeStatuses.All(s) {
		if _, member := Leases.Get(s, name); member && node.Value.FeatureLevel < level {
			names = append(names, "node "+name)
		}
	}
	return names
}
