package traffic_test

import (
	"slices"
	"strings"
	"testing"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/catalog/traffic"
)

func TestExclusiveRoleAcrossSites(t *testing.T) {
	t.Parallel()

	role := traffic.Role{Name: "primary", Exclusive: true}
	local := func(health catalog.Health, stale bool) []catalog.Endpoint {
		instance := catalog.Instance{Node: "here", ID: "db", Meta: map[string]string{catalog.MetaRole: role.Name}, Ports: make([]catalog.InstancePort, 1)}

		return []catalog.Endpoint{{Instance: instance, Status: catalog.InstanceStatus{Health: health}, Stale: stale}}
	}
	current, critical, stale := local(catalog.HealthPassing, false), local(catalog.HealthCritical, false), local(catalog.HealthPassing, true)

	for name, tc := range map[string]struct {
		local         []catalog.Endpoint
		remote        traffic.PeerClaim
		serves, keeps string
	}{
		"only remote":            {nil, traffic.PeerClaim{Serving: true}, "b", "b:there"},
		"remote is unhealthy":    {nil, traffic.PeerClaim{}, "", "b:there"},
		"remote is stale":        {nil, traffic.PeerClaim{Stale: true}, "", "b:there"},
		"local succeeds remote":  {current, traffic.PeerClaim{Stale: true}, "local", "here"},
		"remote succeeds local":  {stale, traffic.PeerClaim{Serving: true}, "b", "b:there"},
		"conflict":               {current, traffic.PeerClaim{Serving: true}, "", "b:there here"},
		"conflict with critical": {critical, traffic.PeerClaim{Serving: true}, "", "b:there here"},
		"disputed is no heir":    {stale, traffic.PeerClaim{Disputed: true}, "", "b:there here"},
	} {
		tc.remote.Peer, tc.remote.Node, tc.remote.ID, tc.remote.Role = "b", "there", "db", role.Name
		specs := traffic.Specs{Policy: traffic.ServicePolicy{Roles: traffic.Roles{role}}, PeerClaims: []traffic.PeerClaim{tc.remote}}

		serves, _ := specs.RoleSite("sql", role.Name+traffic.SuffixOld, tc.local)

		for _, e := range specs.ResolveRoles(tc.local) {
			if e.Instance.Meta[catalog.MetaRole] == role.Name {
				serves += "local"
			}
		}

		var nodes []string
		for _, key := range specs.RoleHolders(role, tc.local) {
			nodes = append(nodes, key.Node)
		}

		slices.Sort(nodes)

		if keeps := strings.Join(nodes, " "); serves != tc.serves || keeps != tc.keeps {
			t.Errorf("%s: %q serves and %q keep their sessions, want %q and %q", name, serves, keeps, tc.serves, tc.keeps)
		}
	}
}

func TestRolePeersNeedRoles(t *testing.T) {
	t.Parallel()

	problems := catalog.FieldErrors(traffic.ServicePolicy{Name: "db", RolePeers: []string{"site-b"}}.Validate())
	if len(problems) != 1 || problems[0].Field != "role_peers" {
		t.Errorf("got %v", problems)
	}
}
