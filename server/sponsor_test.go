package server_test

import (
	"encoding/json"
	"fmt"
	"net/http"
	"strings"
	"testing"
	"time"

	"github.com/go-jose/go-jose/v4"
	"github.com/go-jose/go-jose/v4/jwt"

	"github.com/meshd/meshd/ca"
	"github.com/meshd/meshd/server"
)

// A team's join token or rule gets nothing by a node that is declared after it.
func TestJoinWithinTheRightsOfItsSponsor(t *testing.T) {
	t.Parallel()
	a := newAdmissions(t)
	write := func(token, method, path, body string) (answer map[string]any) {
		t.Helper()
		via, base := a.local(), "http://x"
		if token != "" {
			via, base = a.https(t), "https://"+a.Address()
		}
		if code := call(t, via, method, base+"/v1/"+path, token, body, &answer); code != http.StatusOK {
			t.Fatalf("%s: status %d", path, code)
		}
		return answer
	}
	write("", http.MethodPut, "policies/shop", `{"name":"shop","rules":[{"kinds":["join_token","join_rule"],"name":"*","verbs":["write"]},
		{"kinds":["service"],"namespace":"shop","name":"*","verbs":["write"]},{"kinds":["service"],"namespace":"*","name":"*","verbs":["read"]}]}`)
	team := fmt.Sprint(write("", http.MethodPost, "tokens", `{"policies":["shop"]}`)["secret"])

	key := certain(ca.GenerateKey())
	keys := certain(json.Marshal(jose.JSONWebKeySet{Keys: []jose.JSONWebKey{{Key: key.Public(), KeyID: "k"}}}))
	signer := certain(jose.NewSigner(jose.SigningKey{Algorithm: jose.ES256, Key: jose.JSONWebKey{Key: key, KeyID: "k"}}, nil))
	rule := fmt.Sprintf(`{"name":"nomad","node":"{sub}","match":{"sub":"vm-*"},"jwt":{"audience":"mesh","jwks":%q}`, keys)
	write(team, http.MethodPut, "join_rules/nomad", rule+"}")
	prove := func(node string) error {
		claims := map[string]any{"sub": node, "aud": "mesh", "exp": time.Now().Add(time.Hour).Unix()}
		_, err := a.show("nomad", node, func(ca.Challenge) string { return certain(jwt.Signed(signer).Claims(claims).Serialize()) })
		return err
	}
	for i, service := range []string{"shop/*", "pay/api", "web", "*"} {
		byToken, byRule := fmt.Sprint("host-", i), fmt.Sprint("vm-", i)
		token := certain(ca.ParseJoinToken(fmt.Sprint(write(team, http.MethodPost, "join-tokens", `{"node":"`+byToken+`"}`)["token"])))
		for _, node := range []string{byToken, byRule} {
			write("", http.MethodPut, "nodes/"+node, fmt.Sprintf(`{"name":%q,"services":["shop/web",%q]}`, node, service))
		}
		_, joined := a.join(t, byToken, token.Secret.Reveal())
		for _, err := range []error{joined, prove(byRule)} {
			if own := i == 0; own && err != nil || !own && !strings.Contains(fmt.Sprint(err), "may run "+service+", but token:") {
				t.Errorf("%s: %v", service, err)
			}
		}
	}
	for _, node := range []string{"host-0", "vm-0"} { // the host came first
		for service, warned := range map[string]bool{"shop/db": false, "pay/api": true} {
			answer := write("", http.MethodPut, "nodes/"+node, fmt.Sprintf(`{"name":%q,"services":[%q]}`, node, service))
			if strings.Contains(fmt.Sprint(answer["warnings"]), "already has a host") != warned {
				t.Errorf("%s on %s: %v", service, node, answer["warnings"])
			}
		}
	}
	write("", http.MethodPut, "join_rules/nomad", rule+`,"replace":true}`) // an admin takes the rule over
	a.ok(prove("vm-1"))
}

func TestNullConditions(t *testing.T) {
	t.Parallel()
	i := mustRun(t, server.Config{DataDir: privateDir(t)})
	for field, want := range map[string]int{"jwt": http.StatusBadRequest, "ports": http.StatusBadRequest, "reason": http.StatusOK} {
		body := `{"source":"web","destination":"api","action":"allow","` + field + `":null}`
		if code := call(t, i.local(), http.MethodPut, "http://x/v1/intentions/default/api/default/web", "", body, nil); code != want {
			t.Errorf("%s: status %d, want %d", field, code, want)
		}
	}
}
