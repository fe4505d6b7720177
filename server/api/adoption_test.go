package api_test

import (
	"errors"
	"fmt"
	"net/http"
	"strings"
	"testing"
	"time"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/server/acl"
	"github.com/meshd/meshd/server/state"
)

func adoptionAt(name, stage, address string) string {
	return fmt.Sprintf(`{"name":%q,"stage":%q,"addresses":[{"address":%q,"node":"b"}]}`, name, stage, address)
}

func TestAdoptionChecks(t *testing.T) {
	t.Parallel()

	w := newWorld(t)
	w.update(t, func(tx *state.Tx) error {
		return errors.Join(
			state.Clusters.Put(tx, state.Singleton{}, state.Cluster{TrustDomain: trustDomain, FeatureLevel: 4}),
			state.WantedRanges.Put(tx, state.Singleton{}, catalog.VirtualRanges{}.WithDefaults(trustDomain)))
	})

	token := func(name, namespace, kinds string) string {
		policy := fmt.Sprintf(`{"name":%q,"rules":[{"kinds":[%s],"namespace":%q,"name":"*","verbs":["write"]}]}`, name, kinds, namespace)
		w.do(t, http.MethodPut, "/v1/policies/"+name, policy, http.StatusOK, nil)

		record, secret := acl.NewToken(name, name, time.Now())
		w.update(t, func(tx *state.Tx) error { return state.Tokens.Put(tx, acl.Hash([]byte(secret)), record) })

		return secret
	}
	team := token("team", "default", `"service","intention","gateway"`)
	services := token("services", "*", `"service"`)

	const db, cache, relayed = "adoptions/default/db", "adoptions/default/cache", `{"name":"db","stage":"seen","gateways":["edge"]}`

	at := func(stage string) string { return adoptionAt("db", stage, "10.0.0.2:3306") }

	for _, row := range []struct {
		name, token, path, spec string
		status                  int
		want                    string
	}{
		{"a team observes", team, db, `{"name":"db","stage":"seen"}`, http.StatusOK, ""},
		{"a team designates a gateway", team, db, relayed, http.StatusForbidden, "ask an operator"},
		{"no access to the gateway", services, db, relayed, http.StatusForbidden, "gateway"},
		{"a team adds an address", team, db, at("seen"), http.StatusForbidden, "ask an operator"},
		{"no access to the node", services, db, at("seen"), http.StatusForbidden, "node b"},
		{"an operator adds it", w.token, db, at("seen"), http.StatusOK, ""},
		{"a team redirects it", team, db, at("routed"), http.StatusForbidden, "ask an operator"},
		{"an operator skips stages", w.token, db, at("closed"), http.StatusOK, "skips the enforced stage"},
		{"no access to the intentions", services, db, at("enforced"), http.StatusForbidden, "who can connect"},
		{"a team reopens its ports", team, db, at("enforced"), http.StatusOK, "directly again: clients outside the mesh"},
		{"a team releases callers", team, db, at("routed"), http.StatusForbidden, "node b"},
		{"a team deletes it", team, db, "", http.StatusForbidden, "node b"},
		{"a taken port", w.token, cache, adoptionAt("cache", "seen", "10.0.0.2:3306"), http.StatusConflict, "adoption db"},
		{"a free port", w.token, cache, adoptionAt("cache", "seen", "10.0.0.2:6379"), http.StatusOK, ""},
		{"a virtual address", w.token, cache, adoptionAt("cache", "seen", "240.0.0.7:80"), http.StatusBadRequest, "virtual"},
		{"a node takes an adopted address", w.token, "nodes/c", nodeAt("c", "10.0.0.2"), http.StatusConflict, "for node b"},
		{"a node takes a free address", w.token, "nodes/c", nodeAt("c", "10.0.0.3"), http.StatusOK, ""},
		{"another node's address", w.token, cache, adoptionAt("cache", "seen", "10.0.0.3:80"), http.StatusConflict, "node c"},
		{"an operator deletes it", w.token, db, "", http.StatusOK, ""},
	} {
		method := http.MethodPut
		if row.spec == "" {
			method = http.MethodDelete
		}

		status, text := call(t, method, w.url+"/v1/"+row.path, row.token, row.spec)
		if status != row.status || !strings.Contains(text, row.want) {
			t.Errorf("%s: %d %s, want %d and %q", row.name, status, text, row.status, row.want)
		}
	}
}

func TestFloatingIPs(t *testing.T) {
	t.Parallel()

	w := newWorld(t)

	for _, row := range []struct {
		ips, want string
		status    int
	}{
		{``, "", http.StatusOK},
		{`"10.0.0.2:3306"`, "invalid IP address", http.StatusBadRequest},
		{`"10.0.0.3"`, "is not among", http.StatusBadRequest},
		{`"10.0.0.2","10.0.0.2"`, "listed twice", http.StatusBadRequest},
		{`"10.0.0.2"`, "", http.StatusOK},
		{``, "no longer lists 10.0.0.2", http.StatusOK},
	} {
		spec := strings.TrimSuffix(adoptionAt("db", "routed", "10.0.0.2:3306"), "}") + `,"floating_ips":[` + row.ips + "]}"

		status, text := call(t, http.MethodPut, w.url+"/v1/adoptions/default/db", w.token, spec)
		if status != row.status || !strings.Contains(text, row.want) {
			t.Errorf("got %d %s, want %+v", status, text, row)
		}
	}
}
