package roles

import (
	"log/slog"
	"slices"
	"testing"

	"github.com/meshd/meshd/catalog/traffic"
	"github.com/meshd/meshd/proxy"
)

func TestProbesWithAHolderInAPeerMesh(t *testing.T) {
	t.Parallel()

	const local, remote = "a/db", "b:vm/db"

	for name, tc := range map[string]struct {
		planned   proxy.RoleMember
		view      viewState
		responses []string // the roles that the local instance reports
		serves    string
		keeps     []string
	}{
		"replica":                       {proxy.RoleMember{}, viewOffline, []string{""}, remote, []string{remote}},
		"former primary still responds": {proxy.RoleMember{Role: "primary", Stale: true}, viewOffline, []string{"primary"}, remote, []string{remote}},
		"promotion without servers":     {proxy.RoleMember{}, viewOffline, []string{"primary"}, local, []string{local}},
		"successor is demoted":          {proxy.RoleMember{}, viewOffline, []string{"primary", ""}, "", nil},
		"promotion on a stale node":     {proxy.RoleMember{Stale: true}, viewSettled, []string{"primary"}, remote, []string{remote}},
	} {
		tc.planned.Node, tc.planned.Instance, tc.planned.Healthy = "a", "db", true
		planned := proxy.Cluster{RoleHolders: map[string][]string{"primary": {remote}}, Roles: &proxy.ClusterRoles{
			Declared: traffic.Roles{{Name: "primary", Exclusive: true}}, Subset: "primary",
			Candidates: []proxy.RoleCandidate{{
				RoleMember: tc.planned, Endpoint: proxy.Endpoint{Node: "a", Instance: "db"}, Subsets: map[string]string{"primary": "primary"},
			}},
			InPeers: proxy.PeerRoles{Claimed: []string{"primary"}, Sites: map[string]proxy.RoleSite{"primary": {Peer: "b", Role: "primary"}}},
		}}

		g := updateGroup(nil, planned.Roles)
		for _, role := range tc.responses {
			g.members[keyOf(tc.planned)].observe(Claim{Role: role, Healthy: true, Rank: Current})
			g.verdicts = g.decide(tc.view)
		}

		cluster := resolveCluster(planned, g.verdicts)
		resolvePeers(&cluster, planned.RoleHolders, g.takenOver)

		serves := ""
		if len(cluster.Endpoints) > 0 {
			serves += local
		}

		if len(cluster.Roles.InPeers.Sites) > 0 {
			serves += remote
		}

		if keeps := cluster.RoleHolders["primary"]; serves != tc.serves || !slices.Equal(keeps, tc.keeps) {
			t.Errorf("%s: %q serves and %q keep their sessions, want %q and %q", name, serves, keeps, tc.serves, tc.keeps)
		}
	}
}

// savedRecords is a Store that only loads.
type savedRecords []Record

func (s savedRecords) Load() ([]Record, error) { return s, nil }
func (savedRecords) Save([]Record) error       { return nil }

func TestTakeoverFromAPeerMeshAfterARestart(t *testing.T) {
	t.Parallel()

	replica := proxy.RoleMember{Node: "a", Instance: "db", Healthy: true}
	saved := savedRecords{{Knowledge: Knowledge{Role: "primary", Healthy: true, Responded: true}, Planned: replica}}

	tracker := Config{Log: slog.New(slog.DiscardHandler), Store: saved}.NewTracker()
	tracker.Update(proxy.Config{Roles: &proxy.HostRoles{Offline: true}, Clusters: []proxy.Cluster{{Roles: &proxy.ClusterRoles{
		Declared: traffic.Roles{{Name: "primary", Exclusive: true}}, Subset: "primary",
		Candidates: []proxy.RoleCandidate{{
			RoleMember: replica, Endpoint: proxy.Endpoint{Node: "a", Instance: "db"}, Subsets: map[string]string{"primary": "primary"},
		}},
		InPeers: proxy.PeerRoles{Claimed: []string{"primary"}, Sites: map[string]proxy.RoleSite{"primary": {Peer: "b", Role: "primary"}}},
	}}}}, nil)

	tracker.observe(tracker.groups[groupKey{}].members[keyOf(replica)], Claim{Role: "primary", Healthy: true, Rank: Current})

	if cluster := tracker.Resolved().Clusters[0]; len(cluster.Endpoints) != 1 || len(cluster.Roles.InPeers.Sites) != 0 {
		t.Errorf("got endpoints %v and peer sites %v, want only the promoted instance", cluster.Endpoints, cluster.Roles.InPeers.Sites)
	}
}
