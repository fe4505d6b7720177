package api_test

import (
	"fmt"
	"net/http"
	"testing"
	"time"

	"github.com/meshd/meshd/server/client"
)

func openNamespace(name string) string {
	return fmt.Sprintf(`{"name":%q,"observe":{"until":%q}}`, name, time.Now().Add(time.Hour).Format(time.RFC3339))
}

// TestOnlyOwnersOpen: neither the right to write a namespace nor that to write other intentions opens a service.
func TestOnlyOwnersOpen(t *testing.T) {
	t.Parallel()
	w := newWorld(t).found(t)
	team := w.team(t)
	w.as(t, team["api"], http.MethodPut, "/v1/namespaces/x", `{"name":"x"}`, http.StatusOK, nil)
	w.as(t, team["api"], http.MethodPut, "/v1/namespaces/x", openNamespace("x"), http.StatusForbidden, nil)
	w.do(t, http.MethodPut, "/v1/namespaces/x", openNamespace("x"), http.StatusOK, nil)
	for _, destination := range []string{"*", "default/*", "db"} {
		w.as(t, team["api"], http.MethodPost, "/v1/intentions/enforce", `{"destination":"`+destination+`"}`, http.StatusForbidden, nil)
	}
	w.as(t, team["shop"], http.MethodPost, "/v1/apply", `{"resources":[{"kind":"label","spec":{"name":"pci"}}]}`, http.StatusForbidden, nil)
}

// TestEnforceCanBeUndone, although the same write is refused when it is called observing.
func TestEnforceCanBeUndone(t *testing.T) {
	t.Parallel()
	const path, observed = "/v1/intentions/default/api/default/web", `{"source":"web","destination":"api","action":"deny","mode":"observe"}`
	w := newWorld(t).found(t)
	w.do(t, http.MethodPut, "/v1/namespaces/default", openNamespace("default"), http.StatusOK, nil)
	w.do(t, http.MethodPut, path, observed, http.StatusOK, nil)
	var enforced client.Result
	w.do(t, http.MethodPost, "/v1/intentions/enforce", `{"source":"web","destination":"api"}`, http.StatusOK, &enforced)
	w.do(t, http.MethodPut, path, observed, http.StatusConflict, nil)
	w.do(t, http.MethodPost, "/v1/intentions/undo", fmt.Sprintf(`{"revision":%d}`, enforced.Position.Revision), http.StatusOK, nil)
	var access client.Access
	w.do(t, http.MethodPost, "/v1/intentions/check", `{"source":"web","destination":"api"}`, http.StatusOK, &access)
	if !access.Allowed || access.Observed.Intention != "web → api" {
		t.Errorf("after the undo: %+v", access)
	}
}
