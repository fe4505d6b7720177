package server_test

import (
	"encoding/json"
	"fmt"
	"net/http"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/go-jose/go-jose/v4"
	"github.com/go-jose/go-jose/v4/jwt"
	"github.com/google/go-cmp/cmp"

	"github.com/meshd/meshd/ca"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/meshpb"
)

// undoSite is a server whose hosts are only certificates.
type undoSite struct {
	logins

	admissions *admissions
	hosts      map[string]*ca.Leaf
}

func newUndoSite(t *testing.T) undoSite {
	t.Helper()

	a := newAdmissions(t)
	admin := certain(client.New(client.Config{Address: "unix://" + a.AdminSocket()}))

	return undoSite{logins: logins{T: t, server: a.instance, admin: admin}, admissions: a, hosts: map[string]*ca.Leaf{}}
}

// team returns a client that may write all sets and nodes, one namespace's services, and the join tokens that match a pattern.
func (s undoSite) team(name, namespace, joinTokens string) *client.Client {
	s.do(http.MethodPut, "policies/"+name, fmt.Sprintf(`{"name":%q,"rules":[
		{"kinds":["set","node"],"name":"*","verbs":["write"]},
		{"kinds":["join_token"],"name":%q,"verbs":["write"]},
		{"kinds":["service"],"namespace":%q,"name":"*","verbs":["write"]}]}`, name, joinTokens, namespace))

	return s.as(certain(s.admin.CreateToken(s.Context(), client.TokenRequest{Policies: []string{name}})).Secret)
}

// applySet applies a node to a set, or prunes it if it has no services.
func (s undoSite) applySet(api *client.Client, set, node string, services ...string) {
	nodes := []catalog.Node{{Name: set + "-anchor"}}
	if len(services) > 0 {
		nodes = append(nodes, catalog.Node{Name: node, Services: services})
	}

	request := client.ApplyRequest{Set: set, Prune: true, PruneConnected: true}
	for _, n := range nodes {
		request.Resources = append(request.Resources, client.Resource{Kind: client.KindNode, Spec: certain(json.Marshal(n))})
	}

	certain(api.Apply(s.Context(), request))
}

func (s undoSite) joinWith(node string, token issued) {
	s.hosts[node] = certain(s.server.join(s, node, token.secret))
}

func (s undoSite) joinBy(api *client.Client, node string, services ...string) {
	s.joinWith(node, s.invite(api, client.JoinTokenRequest{Node: node, Services: services}))
}

// accepts reports whether a host is a member, or becomes one as soon as its agent connects.
func (s undoSite) accepts(host *ca.Leaf) bool {
	request := &meshpb.SignRequest{Id: host.ID().String(), Csr: certain(ca.NewCSR(certain(ca.GenerateKey())))}
	_, err := s.server.mesh(s.T, host).Sign(s.Context(), request)
	reason, _ := meshpb.ReasonOf(err)

	return err == nil || reason == meshpb.ReasonLeft
}

func TestWhoCanUndoAPrune(t *testing.T) {
	t.Parallel()

	s := newUndoSite(t)
	shop, pipeline, pay := s.team("shop", "shop", "*"), s.team("pipeline", "shop", "none"), s.team("pay", "pay", "*")

	// Each row has its own node, and a set with the same name.
	type step func(node string)

	applyAs := func(api *client.Client, services ...string) step {
		return func(node string) { s.applySet(api, node, node, services...) }
	}
	undo := applyAs(shop, "shop/web")
	deleteNode := func(node string) { s.do(http.MethodDelete, "nodes/"+node, "") }
	deleteSet := func(node string) { certain(shop.DeleteSet(t.Context(), node, true)) }
	revoke := func(node string) { certain(s.admin.Revoke(t.Context(), client.RevokeRequest{Node: node})) }
	create := func(node string) { s.do(http.MethodPut, "nodes/"+node, `{"name":"`+node+`"}`) }
	otherSet := func(node string) { s.applySet(shop, "other", node, "shop/web") }
	otherHost := func(node string) { s.joinBy(shop, node, "shop/web") }

	var snapshot string

	save := func(string) { snapshot = s.server.snapshot(t) }
	restore := func(string) { s.do(http.MethodPut, "snapshot", snapshot) }

	for _, row := range []struct {
		node  string
		steps []step
		want  bool
	}{
		{"still-pruned", nil, false},
		{"undone", []step{undo}, true},
		{"pruned-twice", []step{undo, applyAs(shop), undo}, true},
		{"no-join-permission", []step{applyAs(pipeline, "shop/web")}, false},
		{"applied-again-with-permission", []step{applyAs(pipeline, "shop/web"), undo}, true},
		{"other-team", []step{applyAs(pay, "pay/api")}, false},
		{"gains-foreign-service", []step{applyAs(s.admin, "shop/web", "pay/api")}, false},
		{"other-set", []step{otherSet}, false},
		{"deleted", []step{deleteNode, undo}, false},
		{"revoked", []step{revoke, undo}, false},
		{"revoked-after-undo", []step{undo, revoke}, false},
		{"recreated", []step{create, undo}, false},
		{"replaced", []step{otherHost, undo}, false},
		{"replaced-after-undo", []step{undo, otherHost}, false},
		{"set-deleted", []step{undo, deleteSet, undo}, true},
		{"set-name-reused", []step{deleteSet, applyAs(s.admin, "shop/web")}, false},
		{"restored", []step{save, restore, undo}, true},
		{"deleted-and-restored", []step{save, deleteNode, restore, undo}, false},
	} {
		undo(row.node)
		s.joinBy(shop, row.node)
		host := s.hosts[row.node]
		s.applySet(shop, row.node, row.node)

		for _, step := range row.steps {
			step(row.node)
		}

		if s.accepts(host) != row.want {
			t.Errorf("%s: the pruned host is accepted: %t, want %t", row.node, !row.want, row.want)
		}
	}
}

func TestRestoreJudgesLaterHosts(t *testing.T) {
	t.Parallel()

	s := newUndoSite(t)

	key := certain(ca.GenerateKey())
	keys := certain(json.Marshal(jose.JSONWebKeySet{Keys: []jose.JSONWebKey{{Key: key.Public(), KeyID: "k"}}}))
	signer := certain(jose.NewSigner(jose.SigningKey{Algorithm: jose.ES256, Key: jose.JSONWebKey{Key: key, KeyID: "k"}}, nil))
	putRule := func(match, services string) {
		s.do(http.MethodPut, "join_rules/nomad",
			fmt.Sprintf(`{"name":"nomad","node":"{sub}","match":{"sub":%q},"services":[%s],"jwt":{"audience":"mesh","jwks":%q}}`, match, services, keys))
	}
	attest := func(node string) {
		claims := map[string]any{"sub": node, "aud": "mesh", "exp": time.Now().Add(time.Hour).Unix()}
		s.hosts[node] = s.admissions.admits("nomad", node, func(ca.Challenge) string { return certain(jwt.Signed(signer).Claims(claims).Serialize()) })
	}

	putRule("rule-a*", `"web"`)
	group := s.invite(s.admin, client.JoinTokenRequest{NamePrefix: "group-", Services: []string{"api"}, MaxUses: 9, TTL: catalog.Duration(time.Hour)})
	s.applySet(s.admin, "declared", "declared", "db")
	s.applySet(s.admin, "pruned", "pruned", "db")
	s.do(http.MethodPut, "nodes/squatted", `{"name":"squatted","services":["db"]}`)

	for _, node := range []string{"old", "old-deleted", "old-revoked"} {
		s.joinBy(s.admin, node, "web")
	}

	snapshot := s.server.snapshot(t)

	for _, node := range []string{"group-widened", "group-deleted", "group-revoked"} {
		s.joinWith(node, group)
	}

	for _, node := range []string{"declared", "pruned", "new-token"} {
		s.joinBy(s.admin, node)
	}

	for _, node := range []string{"old-deleted", "group-deleted", "squatted"} {
		s.do(http.MethodDelete, "nodes/"+node, "")
	}

	for _, node := range []string{"old-revoked", "group-revoked"} {
		certain(s.admin.Revoke(t.Context(), client.RevokeRequest{Node: node}))
	}

	s.do(http.MethodPut, "nodes/group-widened", `{"name":"group-widened","services":["*"]}`)
	s.applySet(s.admin, "pruned", "pruned")
	s.joinBy(s.team("shop", "shop", "*"), "squatted", "shop/web")
	putRule("rule-a*", `"web","db"`)
	attest("rule-a")
	putRule("rule-*", `"web"`)
	attest("rule-loosened")
	putRule("rule-a*", `"web"`)

	restore := func(options client.RestoreOptions, want ...string) {
		t.Helper()

		var got []string
		for _, host := range certain(s.admin.RestoreSnapshotWith(t.Context(), strings.NewReader(snapshot), options)).Hosts {
			got = append(got, strings.Join(append([]string{host.Node, host.Change}, host.Services...), " "))
		}

		if diff := cmp.Diff(want, got); diff != "" {
			t.Errorf("hosts with %+v (-want +got):\n%s", options, diff)
		}
	}
	acceptsOnly := func(nodes ...string) {
		t.Helper()

		for node, host := range s.hosts {
			want := slices.Contains(nodes, node)
			if s.accepts(host) != want {
				t.Errorf("%s is accepted: %t, want %t", node, !want, want)
			}
		}
	}

	if call(t, s.server.local(), http.MethodPost, "http://x/v1/snapshot/restore?dry-run=true", "", snapshot, nil) != http.StatusBadRequest {
		t.Error("a misspelled option was not rejected")
	}

	for _, dryRun := range []bool{true, false} {
		restore(client.RestoreOptions{DryRun: dryRun}, "declared kept db", "group-widened kept api", "new-token dropped",
			"old-deleted returning web", "pruned returning db", "rule-a kept web", "rule-loosened dropped", "squatted dropped")
	}

	acceptsOnly("old", "old-deleted", "declared", "group-widened", "pruned", "rule-a")

	node := certain(s.admin.Get(t.Context(), client.Ref{Kind: client.KindNode, Parts: []string{"group-widened"}}))
	if string(node.Spec) != `{"name":"group-widened","services":["api"]}` {
		t.Errorf("the kept node is %s", node.Spec)
	}

	restore(client.RestoreOptions{RevokeLaterHosts: true}, "declared revoked", "group-deleted revoked", "group-widened revoked",
		"new-token revoked", "pruned revoked", "rule-a revoked", "rule-loosened revoked", "squatted revoked")

	node = certain(s.admin.Get(t.Context(), client.Ref{Kind: client.KindNode, Parts: []string{"declared"}}))
	if !strings.Contains(string(node.Status), `"state":"left"`) {
		t.Errorf("the revoked node's status is %s", node.Status)
	}

	restore(client.RestoreOptions{})
	acceptsOnly("old", "old-deleted")

	group.node = "group-widened"
	s.joins(group, meshpb.ReasonNodeRevoked)
}
