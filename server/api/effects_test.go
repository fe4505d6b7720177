package api_test

import (
	"net/http"
	"strings"
	"testing"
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
