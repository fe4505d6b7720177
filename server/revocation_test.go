package server_test

import (
	"bytes"
	"crypto/rand"
	"fmt"
	"net/http"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/meshd/meshd/ca"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/server"
	"github.com/meshd/meshd/server/attest/attesttest"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/meshpb"
	"github.com/meshd/meshd/server/store"
)

// issued is a join token that a test has created.
type issued struct {
	node, accessor string
	secret         []byte
}

func (l logins) invite(api *client.Client, req client.JoinTokenRequest) issued {
	made := certain(api.JoinToken(l.Context(), req))
	return issued{req.Node, made.Accessor, certain(ca.ParseJoinToken(made.Token)).Secret.Reveal()}
}

// joins checks why a host is refused; "" means that it is admitted.
func (l logins) joins(token issued, want meshpb.Reason) {
	l.Helper()
	_, err := l.server.join(l, token.node, token.secret)
	if got, _ := meshpb.ReasonOf(err); got != want || want == "" && err != nil {
		l.Errorf("join as %s: %v, want %q", token.node, err, want)
	}
}

func (l logins) works(secret string, want bool) {
	l.Helper()
	if _, err := l.as(secret).Whoami(l.Context()); (err == nil) != want {
		l.Errorf("whoami: %v, want the secret to work: %t", err, want)
	}
}

func (l logins) do(method, path, body string) {
	l.Helper()
	if code := call(l, l.server.local(), method, "http://x/v1/"+path, "", body, nil); code != http.StatusOK {
		l.Fatalf("%s %s: status %d", method, path, code)
	}
}

func adminWith(secret string) client.TokenRequest {
	return client.TokenRequest{Policies: []string{"admin"}, Secret: secret}
}

func ownSecret() string { return rand.Text() + rand.Text() }

func TestJoinTokensEndWithTheirNode(t *testing.T) {
	t.Parallel()
	l := newLogins(t)
	replacing := func(node string) issued { return l.invite(l.admin, client.JoinTokenRequest{Node: node, Replace: true}) }
	bystander := replacing("vm-ab")
	for _, row := range []struct {
		node           string
		joined, delete bool
		tokens         int
	}{
		{"vm-a", true, false, store.MaxKeys + 1},
		{"never-joined", false, false, 1},
		{"deleted", true, true, store.MaxKeys + 1},
		{"deleted-never-joined", false, true, 1},
	} {
		l.do(http.MethodPut, "nodes/"+row.node, `{"name":"`+row.node+`"}`)
		if row.joined {
			l.joins(replacing(row.node), "")
		}
		var older issued
		for range row.tokens {
			older = replacing(row.node)
		}
		if row.delete {
			l.do(http.MethodDelete, "nodes/"+row.node, "")
		} else if got := certain(l.admin.Revoke(t.Context(), client.RevokeRequest{Node: row.node})); got.JoinTokens != row.tokens {
			t.Errorf("%s: %d join tokens revoked, want %d", row.node, got.JoinTokens, row.tokens)
		}
		l.joins(older, meshpb.ReasonTokenUnknown)
		if slices.ContainsFunc(certain(l.admin.JoinTokens(t.Context(), row.node)).Tokens, func(t client.JoinTokenInfo) bool { return t.Used == nil }) {
			t.Errorf("%s still has an unused token", row.node)
		}
		l.joins(replacing(row.node), "")
	}
	l.joins(bystander, "")

	unrecorded := replacing("no-record")
	certain(l.admin.Revoke(t.Context(), client.RevokeRequest{Node: "no-record"}))
	l.joins(unrecorded, meshpb.ReasonTokenUnknown)
}

func TestJoinTokensAreScoped(t *testing.T) {
	t.Parallel()
	l := newLogins(t)
	team := func(name, nodes string) *client.Client {
		l.do(http.MethodPut, "policies/"+name, fmt.Sprintf(`{"name":%q,"rules":[{"kinds":["join_token"],"name":%q,"verbs":["write"]},
			{"kinds":["service"],"namespace":%[1]q,"name":"*","verbs":["write"]}]}`, name, nodes))
		return l.as(certain(l.admin.CreateToken(t.Context(), client.TokenRequest{Policies: []string{name}})).Secret)
	}
	shop, pay := team("shop", "shop-*"), team("pay", "*")
	cart := l.invite(l.admin, client.JoinTokenRequest{Node: "shop-1", Services: []string{"shop/cart"}})
	bank := l.invite(pay, client.JoinTokenRequest{Node: "pay-1", Services: []string{"pay/*"}})
	for api, want := range map[*client.Client][]issued{shop: {cart}, pay: {bank}, l.admin: {bank, cart}} {
		got := certain(api.JoinTokens(t.Context(), "")).Tokens
		if !slices.EqualFunc(got, want, func(g client.JoinTokenInfo, w issued) bool { return g.Accessor == w.accessor }) {
			t.Errorf("listed %+v, want %d tokens", got, len(want))
		}
	}
	_, err := pay.RevokeJoinToken(t.Context(), cart.accessor)
	l.want(err, client.CodeNotFound, "")
	_, err = shop.RevokeJoinToken(t.Context(), bank.accessor)
	l.want(err, client.CodeNotFound, "")
	certain(shop.RevokeJoinToken(t.Context(), cart.accessor))
	l.joins(cart, meshpb.ReasonTokenUnknown)
	l.joins(bank, "")
	_, err = pay.RevokeJoinToken(t.Context(), bank.accessor)
	l.want(err, client.CodeConflict, "ca revoke node pay-1")
}

func TestRevokedSecretIsNeverReused(t *testing.T) {
	t.Parallel()
	l := newLogins(t)
	first, second, third := ownSecret(), ownSecret(), ownSecret()
	token, other := certain(l.admin.CreateToken(t.Context(), adminWith(first))).Token, certain(l.admin.CreateToken(t.Context(), adminWith("")))
	refused := func(secret, handover string) {
		t.Helper()
		_, err := l.admin.CreateTokenWith(t.Context(), adminWith(secret), handover)
		l.want(err, client.CodeConflict, "generate a new secret")
		_, err = l.admin.RotateToken(t.Context(), other.Token.Accessor, client.RotateRequest{Secret: secret})
		l.want(err, client.CodeConflict, "generate a new secret")
		l.works(secret, false)
	}
	certain(l.admin.RotateToken(t.Context(), token.Accessor, client.RotateRequest{Secret: second}))
	refused(first, "")

	// A handover covers only the current secret, only with the same value, and only once.
	certain(l.admin.RotateToken(t.Context(), token.Accessor, client.RotateRequest{Secret: third, Grace: catalog.Duration(time.Hour)}))
	certain(l.admin.DeleteTokenWith(t.Context(), token.Accessor, client.DeleteTokenOptions{Handover: "run"}))
	refused(second, "run")
	refused(third, "")
	refused(third, "another run")
	next := certain(l.admin.CreateTokenWith(t.Context(), adminWith(third), "run"))
	if l.works(third, true); len(next.Warnings) != 1 {
		t.Errorf("warnings %q", next.Warnings)
	}
	certain(l.admin.DeleteToken(t.Context(), next.Token.Accessor, false))
	refused(third, "run")
}

func TestDeletedBootstrapTokenStaysDeleted(t *testing.T) {
	t.Parallel()
	l := newLogins(t)
	secret := adminToken(t, l.server.dir)
	certain(l.admin.DeleteToken(t.Context(), certain(l.as(secret).Whoami(t.Context())).Token.Accessor, true))
	l.server.stop()
	l.server = mustRun(t, server.Config{DataDir: l.server.dir})
	l.works(secret, false)
	if left := certain(l.admin.Tokens(t.Context())).Tokens; len(left) > 0 {
		t.Errorf("tokens after the restart: %+v", left)
	}
}

func TestDeletingATokenRevokesWhatItIssued(t *testing.T) {
	t.Parallel()
	l := newLogins(t)
	child := func(parent client.NewToken) client.NewToken {
		return certain(l.as(parent.Secret).CreateToken(t.Context(), adminWith("")))
	}
	bystander, stolen := certain(l.admin.CreateToken(t.Context(), adminWith(""))), certain(l.admin.CreateToken(t.Context(), adminWith("")))
	middle := child(stolen)
	var last client.NewToken
	for range store.MaxKeys {
		last = child(middle)
	}
	keep := client.DeleteTokenOptions{KeepChildren: true}
	certain(l.admin.DeleteTokenWith(t.Context(), middle.Token.Accessor, keep))
	invite := func(by client.NewToken, node string) issued {
		return l.invite(l.as(by.Secret), client.JoinTokenRequest{Node: node})
	}
	own, indirect, unrelated := invite(stolen, "a"), invite(last, "b"), invite(bystander, "c")
	certain(l.as(stolen.Secret).PeerToken(t.Context(), "site-b", client.PeerTokenRequest{Advertise: []string{l.server.Address()}}))

	// The caller must choose, even if only indirect descendants are left.
	_, err := l.admin.DeleteToken(t.Context(), stolen.Token.Accessor, true)
	l.want(err, client.CodeConflict, "--keep-children")
	_, err = l.admin.DeleteTokenWith(t.Context(), stolen.Token.Accessor, client.DeleteTokenOptions{Cascade: true, KeepChildren: true})
	l.want(err, client.CodeInvalid, "")
	l.works(stolen.Secret, true)

	gone := certain(l.admin.DeleteTokenWith(t.Context(), stolen.Token.Accessor, keep))
	if r := gone.Revoked; r.JoinTokens != 1 || r.PeeringTokens != 1 || !strings.Contains(strings.Join(gone.Warnings, ""), "--cascade") {
		t.Errorf("revoked %+v, warnings %q", r, gone.Warnings)
	}
	if peer := certain(l.admin.Get(t.Context(), client.Ref{Kind: client.KindPeer, Parts: []string{"site-b"}})); !bytes.Contains(peer.Status, []byte("unpaired")) {
		t.Errorf("the peer is %s", peer.Status)
	}
	l.joins(own, meshpb.ReasonTokenUnknown)
	l.works(last.Secret, true)

	gone = certain(l.admin.DeleteTokenWith(t.Context(), stolen.Token.Accessor, client.DeleteTokenOptions{Cascade: true}))
	if len(gone.Revoked.Tokens) != store.MaxKeys || len(gone.Warnings) > 0 {
		t.Errorf("%d tokens deleted, warnings %q", len(gone.Revoked.Tokens), gone.Warnings)
	}
	l.works(last.Secret, false)
	l.joins(indirect, meshpb.ReasonTokenUnknown)
	l.joins(unrelated, "")

	// A cascade protects the last admin token, as a plain deletion does.
	bootstrap := certain(l.as(adminToken(t, l.server.dir)).Whoami(t.Context())).Token.Accessor
	certain(l.admin.DeleteToken(t.Context(), bootstrap, false))
	child(bystander)
	_, err = l.admin.DeleteTokenWith(t.Context(), bystander.Token.Accessor, client.DeleteTokenOptions{Cascade: true})
	l.want(err, client.CodeConflict, "last token with full access")
	l.works(bystander.Secret, true)
}

func TestRestoreRevivesNoCredential(t *testing.T) {
	t.Parallel()
	l := newLogins(t)
	create := func() client.NewToken { return certain(l.admin.CreateToken(t.Context(), adminWith(""))) }
	invite := func(node string) issued { return l.invite(l.admin, client.JoinTokenRequest{Node: node}) }
	kept, deleted, rotated, graced, login := create(), create(), create(), create(), certain(l.login())
	unused, revoked, used := invite("a"), invite("b"), invite("c")
	snapshot := l.server.snapshot(t)

	certain(l.admin.DeleteToken(t.Context(), deleted.Token.Accessor, false))
	certain(l.admin.RotateToken(t.Context(), rotated.Token.Accessor, client.RotateRequest{}))
	certain(l.admin.RotateToken(t.Context(), graced.Token.Accessor, client.RotateRequest{Grace: 1}))
	certain(l.as(login.Secret).Logout(t.Context()))
	certain(l.admin.RevokeJoinToken(t.Context(), revoked.accessor))
	l.joins(used, "")
	l.do(http.MethodPut, "snapshot", snapshot)

	for _, secret := range []string{deleted.Secret, rotated.Secret, graced.Secret, login.Secret} {
		l.works(secret, false)
	}
	l.works(kept.Secret, true)
	l.joins(revoked, meshpb.ReasonTokenUnknown)
	l.joins(used, meshpb.ReasonTokenUsed)
	l.joins(unused, "")
	_, err := l.admin.CreateToken(t.Context(), adminWith(deleted.Secret))
	l.want(err, client.CodeConflict, "revoked")
}

// The operator admits a rebuilt host by token. The stolen machine must not take the name back by a rule with replace.
func TestRevokedMachineStaysOut(t *testing.T) {
	t.Parallel()
	a, clouds := newAdmissions(t), attesttest.NewClouds()
	rule := clouds.Rule("gcp")
	rule.Replace = true
	a.put(rule)
	l := logins{T: t, server: a.instance, admin: certain(client.New(client.Config{Address: "unix://" + a.AdminSocket()}))}
	machine := func(id string, at time.Time) document {
		return func(c ca.Challenge) string { return clouds.GCP.JWT(attesttest.GCPClaims(id, c.Audience(), at)) }
	}
	for _, id := range []string{"a", "deleted"} {
		node := "gcp-" + id
		a.admits("gcp", node, machine(id, time.Now().Add(-5*time.Second)))
		if id == "deleted" {
			l.do(http.MethodDelete, "nodes/"+node, "")
			l.do(http.MethodPut, "nodes/"+node, `{"name":"`+node+`"}`)
		}
		certain(l.admin.Revoke(t.Context(), client.RevokeRequest{Node: node}))
		l.joins(l.invite(l.admin, client.JoinTokenRequest{Node: node, Replace: true}), "")
		_, err := a.show("gcp", node, machine(id, time.Now()))
		if reason, _ := meshpb.ReasonOf(err); reason != meshpb.ReasonNodeRevoked {
			t.Errorf("%s with a new proof: %v", node, err)
		}
	}
	if listed := certain(l.admin.JoinTokens(t.Context(), "gcp-a")).Tokens; len(listed) != 1 {
		t.Errorf("want the token and not the proof: %+v", listed)
	}
}
