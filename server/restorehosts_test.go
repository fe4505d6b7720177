package server_test

import (
	"net/http"
	"slices"
	"testing"

	"github.com/meshd/meshd/ca"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/server"
	"github.com/meshd/meshd/server/meshpb"
)

func TestRestoreAfterHostsChanged(t *testing.T) {
	t.Parallel()
	i := mustRun(t, server.Config{DataDir: privateDir(t)})
	do := func(method, path, body string, into any) {
		t.Helper()
		if code := call(t, i.local(), method, "http://x/v1/"+path, "", body, into); code != http.StatusOK {
			t.Fatalf("%s: status %d", path, code)
		}
	}
	join := func(node, services string) *ca.Leaf {
		var made struct{ Token string }
		do(http.MethodPut, "nodes/"+node, `{"name":"`+node+`","services":[`+services+`]}`, nil)
		do(http.MethodPost, "join-tokens", `{"node":"`+node+`","replace":true}`, &made)
		return certain(i.join(t, node, certain(ca.ParseJoinToken(made.Token)).Secret.Reveal()))
	}
	renew := func(node string, host *ca.Leaf) error {
		_, err := i.mesh(t, host).Sign(t.Context(), &meshpb.SignRequest{Id: "spiffe://" + trustDomain + "/node/" + node, Csr: certain(ca.NewCSR(certain(ca.GenerateKey())))})
		return err
	}
	for _, row := range []struct {
		node, then, now string
		want            []string
	}{
		{"revoked", `"web"`, `"web"`, []string{"web"}},
		{"replaced", `"web"`, `"*"`, []string{"web"}},
		{"reused", `"pay/*"`, `"shop/*"`, nil},
		{"shared", `"pay/*","web"`, `"pay/api","default/*"`, []string{"web", "pay/api"}},
	} {
		before, snapshot := join(row.node, row.then), i.snapshot(t)
		if row.node == "revoked" {
			do(http.MethodPost, "ca/revoke", `{"node":"revoked"}`, nil)
		}
		after := join(row.node, row.now)
		do(http.MethodPut, "snapshot", snapshot, nil)
		var node struct{ Spec catalog.Node }
		do(http.MethodGet, "nodes/"+row.node, "", &node)
		if old, present := renew(row.node, before), renew(row.node, after); old == nil || present != nil || !slices.Equal(node.Spec.Services, row.want) {
			t.Errorf("%s may run %q; the host before: %v; the present one: %v", row.node, node.Spec.Services, old, present)
		}
	}
}
