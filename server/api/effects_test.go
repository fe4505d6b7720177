package api_test

import (
	"fmt"
	"net/http"
	"strings"
	"testing"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/state"
)

func TestPreview(t *testing.T) {
	t.Parallel()

	w := newWorld(t)
	tokens := w.team(t)
	w.do(t, "PUT", "/v1/namespaces/shop", `{"name":"shop"}`, 200, nil)
	w.do(t, "POST", "/v1/apply", `{"set":"all","resources":[{"kind":"intention","spec":{"source":"web","destination":"shop/cart","action":"allow"}},
		{"kind":"intention","spec":{"source":"web","destination":"bank","action":"allow"}}]}`, 200, nil)

	const (
		bank     = `{"kind":"intention","parts":["default","bank","default","web"]}`
		cart     = `{"kind":"intention","parts":["shop","cart","default","web"]}`
		wildcard = `{"kind":"intention","spec":{"source":"*","destination":"bank","action":"allow"}}`
	)

	for _, row := range []struct {
		who, path, body string
		status          int
		has, lacks      string
	}{
		{"read-only", "preview", `{"delete":[` + bank + `]}`, 200, "cuts web → bank (last request", "GET"},
		{"read-only", "preview", `{"delete":[` + bank + `],"resources":[` + wildcard + `]}`, 200, "lets * call bank", "cuts"},
		{"read-only", "preview", `{"delete":[{"kind":"set","parts":["all"]}],"prune":true}`, 200, "cuts web → shop/cart", "GET"},
		{"read-only", "preview", `{"delete":[{"kind":"route","parts":["default","none"]}]}`, 200, "{}", "findings"},
		{"read-only", "preview", `{"resources":[{"kind":"route","spec":{"namespace":"none","name":"x","rules":[{}]}}]}`, 400, "invalid", "findings"},
		{"read-only", "delete", `{"resources":[` + bank + `],"dry_run":true}`, 403, "permission", "cuts"},
		{"shop", "preview", `{"delete":[` + cart + `]}`, 200, "cuts web → shop/cart (last GET /", "bank"},
		{"shop", "preview", `{"delete":[` + bank + `]}`, 403, "permission", "cuts"},
		{"admin", "delete", `{"resources":[` + bank + `],"dry_run":true}`, 200, "cuts web → bank", "cart"},
		{"admin", "delete", `{"resources":[` + bank + `]}`, 200, "deleted", "effect"},
	} {
		status, text := call(t, http.MethodPost, w.url+"/v1/"+row.path, tokens[row.who], row.body)
		if status != row.status || !strings.Contains(text, row.has) || strings.Contains(text, row.lacks) {
			t.Errorf("%s, %s %s: %d %s", row.who, row.path, row.body, status, text)
		}
	}
}

func TestReadersCanPreviewActions(t *testing.T) {
	t.Parallel()

	w := newWorld(t).found(t)
	tokens := w.team(t)
	w.instances(t, "vm-a/old", "vm-b/new")
	w.update(t, func(tx *state.Tx) error {
		key := catalog.InstanceKey{Service: catalog.Name{Namespace: "default", Name: "api"}, Node: "vm-b", ID: "new"}
		instance, _ := state.Instances.Get(tx, key)
		instance.Value.Meta = map[string]string{"version": "v2"}

		return state.Instances.Put(tx, key, instance.Value)
	})
	w.do(t, "PUT", "/v1/rollouts/default/api", `{"name":"api","to":{"version":"v2"},"steps":[5,50,100]}`, 200, nil)

	var allowed client.Result
	w.do(t, "POST", "/v1/apply", `{"resources":[{"kind":"intention","spec":{"source":"web","destination":"bank","action":"allow"}}]}`, 200, &allowed)

	undo := fmt.Sprintf(`{"undo":{"kind":"intention","request":{"revision":%d}}}`, allowed.Position.Revision)
	drain := func(kind, parts string) string {
		return `{"drain":{"ref":{"kind":"` + kind + `","parts":[` + parts + `]}}}`
	}
	steer := func(action, request string) string {
		return `{"rollout":{"ref":{"kind":"rollout","parts":["default","api"]},"action":"` + action + `","request":` + request + `}}`
	}

	before := w.state.Snapshot().Position()

	for _, row := range []struct {
		who, body string
		status    int
		has       string
	}{
		{"read-only", undo, 200, "cuts web → bank"},
		{"shop", undo, 403, "permission"},
		{"read-only", `{"undo":{"kind":"node","request":{"revision":1}}}`, 400, "undo.kind"},
		{"read-only", `{"undo":{"kind":"route","request":{"revision":999999}}}`, 400, "invalid"},
		{"read-only", drain("node", `"vm-a"`), 200, "{"},
		{"read-only", drain("instance", `"default","api","vm-a","old"`), 200, "{"},
		{"shop", drain("instance", `"default","api","vm-a","old"`), 403, "permission"},
		{"read-only", drain("node", `"none"`), 400, "does not exist"},
		{"read-only", drain("instance", `"default"`), 400, "drain.ref"},
		{"read-only", drain("node", ""), 400, "drain.ref"},
		{"read-only", drain("set", `"all"`), 400, "drain.ref.kind"},
		{"read-only", steer("promote", "{}"), 200, "{"},
		{"read-only", steer("promote", `{"at":42}`), 409, "conflict"},
		{"read-only", steer("finish", "{}"), 400, "rollout.action"},
		{"shop", steer("promote", "{}"), 403, "permission"},
	} {
		status, text := call(t, http.MethodPost, w.url+"/v1/preview", tokens[row.who], row.body)
		if status != row.status || !strings.Contains(text, row.has) {
			t.Errorf("%s, %s: %d %s", row.who, row.body, status, text)
		}
	}

	if after := w.state.Snapshot().Position(); after != before {
		t.Errorf("a preview moved the state from %v to %v", before, after)
	}
}
