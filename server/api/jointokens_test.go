package api_test

import (
	"errors"
	"net/http"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/diagnosis"
	"github.com/meshd/meshd/server/explain"
	"github.com/meshd/meshd/server/state"
)

func TestReusableJoinTokenNeedsLimits(t *testing.T) {
	t.Parallel()
	w := newWorld(t)
	for body, field := range map[string]string{
		`{"name_prefix":"web-","services":["web"],"ttl":"1h"}`:                             "max_uses",
		`{"name_prefix":"web-","services":["web"],"max_uses":2}`:                           "ttl",
		`{"name_prefix":"web-","services":["web"],"max_uses":2,"ttl":"91d"}`:               "ttl",
		`{"name_prefix":"web-","max_uses":2,"ttl":"1h"}`:                                   "services",
		`{"services":["web"],"max_uses":2,"ttl":"1h"}`:                                     "name_prefix",
		`{"name_prefix":"web-*","services":["web"],"max_uses":2,"ttl":"1h"}`:               "name_prefix",
		`{"name_prefix":"web-","services":["web"],"max_uses":2,"ttl":"1h","replace":true}`: "replace",
		`{"name_prefix":"web-","services":["web"],"max_uses":2,"ttl":"1h","node":"web-1"}`: "node",
		`{"node":"web-1","takeover":true}`:                                                 "takeover",
	} {
		if status, text := call(t, http.MethodPost, w.url+"/v1/join-tokens", w.token, body); status != http.StatusBadRequest || !strings.Contains(text, `"field":"`+field+`"`) {
			t.Errorf("%s: %d %s, want an error about %s", body, status, text, field)
		}
	}
}

func TestJoinTokensAreChargedToTheTeam(t *testing.T) {
	t.Parallel()
	w := newWorld(t)
	w.policy(t, "web", rule("service", "default", "*", "write"), rule("join_token", "", "web-*", "write"))
	for _, node := range []string{"web-1", "web-2"} {
		status, text := call(t, http.MethodPost, w.url+"/v1/join-tokens", w.grant(t, node, "web"), `{"node":"`+node+`","services":["web"]}`)
		if status != http.StatusOK {
			t.Fatalf("creating a token for %s: %d %s", node, status, text)
		}
	}
	creators, teams := map[string]bool{}, map[string]bool{}
	for _, rec := range state.JoinTokens.All(w.state.Snapshot()) {
		creators[rec.Value.Sponsor.Name], teams[rec.Value.Sponsor.Team] = true, true
	}
	if len(creators) != 2 || len(teams) != 1 || teams[""] {
		t.Errorf("creators %v and teams %v, want two creators in one team", creators, teams)
	}
}

// addHost stores a node as a join with the token would.
func (w *world) addHost(t *testing.T, accessor, node string, expires time.Time, services ...string) {
	t.Helper()
	w.update(t, func(tx *state.Tx) error {
		identity := state.NodeIdentity{Since: time.Now(), Expires: expires, Origin: state.Origin{Token: accessor, Created: true}}
		return errors.Join(
			state.Nodes.Put(tx, node, catalog.Node{Name: node, Services: services}), state.NodeIdentities.Put(tx, node, identity),
			state.NodeStatuses.Put(tx, node, catalog.NodeStatus{Joined: time.Now()}))
	})
}

func TestReusableJoinTokenListsItsNodes(t *testing.T) {
	t.Parallel()
	w := newWorld(t)
	var token client.JoinToken
	w.do(t, http.MethodPost, "/v1/join-tokens", `{"name_prefix":"web-","services":["web"],"max_uses":5,"ttl":"30d","forget_after":"5m"}`, http.StatusOK, &token)
	if time.Until(token.Expires) < 29*24*time.Hour {
		t.Errorf("expiry %v", token.Expires)
	}
	for _, node := range []string{"web-1", "web-2", "web-3"} {
		w.addHost(t, token.Accessor, node, time.Time{}, "web")
	}
	w.update(t, func(tx *state.Tx) error {
		return errors.Join(tx.ForgetNode("web-2", time.Now()), tx.ForgetNode("web-3", time.Now()))
	})
	w.addHost(t, token.Accessor, "web-4", time.Time{}, "web")
	for _, node := range []string{"web-3", "web-4"} {
		var deleted client.Result
		w.do(t, http.MethodDelete, "/v1/nodes/"+node, "", http.StatusOK, &deleted)
		if len(deleted.Warnings) != 1 || !strings.Contains(deleted.Warnings[0], "meshctl token join revoke "+token.Accessor) {
			t.Errorf("deleting %s: warnings %q, want one about the token", node, deleted.Warnings)
		}
	}
	w.update(t, func(tx *state.Tx) error { state.NodeIdentities.Delete(tx, "web-4"); return nil }) // as the leader does
	w.do(t, http.MethodDelete, "/v1/nodes/web-3", "", http.StatusNotFound, nil)

	var list client.JoinTokens
	var revoked client.JoinTokenInfo
	w.do(t, http.MethodGet, "/v1/join-tokens?node=web-2", "", http.StatusOK, &list)
	w.do(t, http.MethodDelete, "/v1/join-tokens/"+token.Accessor, "", http.StatusOK, &revoked)
	if len(list.Tokens) != 1 {
		t.Fatalf("tokens: %+v", list.Tokens)
	}
	for _, got := range []client.JoinTokenInfo{list.Tokens[0], revoked} {
		if got.State != client.JoinTokenActive || !slices.Equal(got.Nodes, []string{"web-1"}) || !slices.Equal(got.Forgotten, []string{"web-2"}) {
			t.Errorf("token: %+v", got)
		}
	}
	w.do(t, http.MethodDelete, "/v1/join-tokens/"+token.Accessor, "", http.StatusNotFound, nil)
}

// A namespace that is deleted while a node is forgotten may belong to another team by the time the host rejoins.
func TestForgottenNodeLosesDeletedNamespace(t *testing.T) {
	t.Parallel()
	w := newWorld(t)
	w.do(t, http.MethodPut, "/v1/namespaces/shop", `{"name":"shop"}`, http.StatusOK, nil)
	w.addHost(t, "accessor", "vm-a", time.Time{}, "web", "shop/*")
	w.update(t, func(tx *state.Tx) error { return tx.ForgetNode("vm-a", time.Now()) })
	w.do(t, http.MethodDelete, "/v1/namespaces/shop", "", http.StatusOK, nil)
	w.do(t, http.MethodPut, "/v1/namespaces/shop", `{"name":"shop"}`, http.StatusOK, nil)
	if alerts := explain.ReferenceAlerts(w.state.Snapshot()); len(alerts) > 0 {
		t.Errorf("alerts about a forgotten node: %+v", alerts)
	}
	w.update(t, func(tx *state.Tx) error { _, err := tx.RestoreNode("vm-a"); return err })
	if node, _ := state.Nodes.Get(w.state.Snapshot(), "vm-a"); !slices.Equal(node.Value.Services, []string{"web"}) || state.Tombstones.Len(w.state.Snapshot()) != 0 {
		t.Errorf("the node may run %v, and %d tombstones remain", node.Value.Services, state.Tombstones.Len(w.state.Snapshot()))
	}
}

func TestAlertNamesExpiredNodeCertificate(t *testing.T) {
	t.Parallel()
	w := newWorld(t)
	for node, expires := range map[string]time.Time{"expired": time.Now().Add(-time.Hour), "valid": time.Now().Add(time.Hour), "unknown": {}} {
		w.addHost(t, "accessor", node, expires)
		line := diagnosis.Line(diagnosis.Node(node, explain.NodeStatus(w.state.Snapshot(), node), time.Now())[0])
		if named := strings.Contains(line, "certificate expired") && strings.Contains(line, "meshctl token join --node "+node+" --replace"); named != (node == "expired") {
			t.Errorf("node %s: %s", node, line)
		}
	}
}

// The web UI shows these messages too, so a flag must not be their only advice.
func TestAdviceWorksWithoutMeshctl(t *testing.T) {
	t.Parallel()
	w := newWorld(t)

	join := w.as(t, w.token, http.MethodPost, "/v1/join-tokens", `{"node":"vm-new","new_node":true}`, http.StatusOK, nil)
	if !strings.Contains(join, "create a token that lists the allowed services (in meshctl, use --services)") {
		t.Error("a join token without services has no warning that says what to do")
	}

	refusal := w.as(t, w.token, http.MethodDelete, "/v1/tokens/"+w.accessor, "", http.StatusConflict, nil)
	if !strings.Contains(refusal, "create another admin token first") || !strings.Contains(refusal, "--force in meshctl") {
		t.Errorf("deleting the last admin token: %s", refusal)
	}
}
