package api_test

import (
	"fmt"
	"net/http"
	"strings"
	"testing"

	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/state"
)

func TestNamespaceToken(t *testing.T) {
	t.Parallel()
	w := newWorld(t).found(t)

	long := strings.Repeat("n", 63)
	for _, namespace := range []string{"shop", "other", long} {
		w.do(t, http.MethodPut, "/v1/namespaces/"+namespace, fmt.Sprintf(`{"name":%q}`, namespace), http.StatusOK, nil)
	}

	w.do(t, http.MethodPost, "/v1/dry-run/tokens", `{"read_namespaces":["shop"]}`, http.StatusOK, nil)

	if count := state.Policies.Len(w.state.Snapshot()); count > 0 {
		t.Errorf("a dry run stored %d policies", count)
	}

	var reader, writer client.NewToken
	w.do(t, http.MethodPost, "/v1/tokens", `{"read_namespaces":["shop","`+long+`"]}`, http.StatusOK, &reader)

	for range 2 { // the second token reuses the policy
		w.do(t, http.MethodPost, "/v1/tokens", `{"write_namespaces":["shop"]}`, http.StatusOK, &writer)
	}

	for _, c := range []struct {
		method, path, body string
		reader, writer     int
	}{
		{http.MethodPut, "/v1/services/shop/cart", `{"namespace":"shop","name":"cart"}`, http.StatusForbidden, http.StatusOK},
		{http.MethodPut, "/v1/intentions/shop/cart/shop/web", `{"source":"shop/web","destination":"shop/cart","action":"allow"}`, http.StatusForbidden, http.StatusOK},
		{http.MethodGet, "/v1/services/shop/cart", "", http.StatusOK, http.StatusOK},
		{http.MethodGet, "/v1/namespaces/shop", "", http.StatusOK, http.StatusOK},
		{http.MethodGet, "/v1/denials?dst=shop/cart", "", http.StatusForbidden, http.StatusOK},
		{http.MethodGet, "/v1/services/other/cart", "", http.StatusForbidden, http.StatusForbidden},
		{http.MethodPut, "/v1/namespaces/shop", `{"name":"shop"}`, http.StatusForbidden, http.StatusForbidden},
		{http.MethodPost, "/v1/tokens", `{"read_namespaces":["shop"]}`, http.StatusForbidden, http.StatusForbidden},
	} {
		w.as(t, reader.Secret, c.method, c.path, c.body, c.reader, nil)
		w.as(t, writer.Secret, c.method, c.path, c.body, c.writer, nil)
	}

	w.policy(t, "issuer", rule("token", "", "*", "write"))
	lead := w.grant(t, "lead", "issuer", "namespace-shop-write")

	w.as(t, lead, http.MethodPost, "/v1/tokens", `{"read_namespaces":["shop"]}`, http.StatusOK, nil)
	w.as(t, lead, http.MethodPost, "/v1/tokens", `{"read_namespaces":["other"]}`, http.StatusForbidden, nil)

	w.policy(t, "namespace-other-read", rule("*", "*", "*", "write"))

	w.do(t, http.MethodPost, "/v1/tokens", `{"read_namespaces":["other"]}`, http.StatusConflict, nil)
	w.do(t, http.MethodPost, "/v1/tokens", `{"read_namespaces":["shpo"]}`, http.StatusNotFound, nil)
	w.do(t, http.MethodPost, "/v1/tokens", `{"write_namespaces":["*"]}`, http.StatusBadRequest, nil)
}
