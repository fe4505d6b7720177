//go:build integration

package ui_test

import (
	"fmt"
	"net/http"
	"net/http/httptest"
	"path/filepath"
	"strings"
	"testing"

	"github.com/meshd/meshd/tests/testutil/meshtest"
)

// TestForms runs the daily tasks through the UI's forms. Host vm-1 calls api, which has version v1 on vm-2 and v2 on vm-3.
// The script checks each effect with real requests, meshctl and Terraform.
func TestForms(t *testing.T) {
	provider := meshtest.Program(t, "cmd/terraform-provider-mesh")
	m := newMesh(t, 1)
	m.apply(`namespace "batch" {}`)
	for i, status := range []int{http.StatusCreated, http.StatusAccepted} { // the status identifies the version
		h := m.AddMachine(fmt.Sprint("vm-", i+2))
		app := &http.Server{Handler: http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) { w.WriteHeader(status) })}
		listener := h.Listen("127.0.0.1:8080")
		go func() { _ = app.Serve(listener) }() // until the test closes the listener
		m.join(h, fmt.Sprintf(backend, "api", fmt.Sprint("v", i+1), ""))
	}
	front, spare := m.AddMachine("vm-1"), m.AddMachine("vm-4")
	m.join(front, callers)
	m.awaitHealthy(4)
	call := caller(front)
	stage := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, req *http.Request) {
		if token, ok := strings.CutPrefix(req.FormValue("do"), "join "); ok {
			m.joinWithToken(spare, token, `service "cron" {}`) //nolint:contextcheck // the agent outlives the request
		} else {
			_, _ = fmt.Fprint(w, call(req.FormValue("do")))
		}
	}))
	defer stage.Close()
	m.browse("forms", "STAGE="+stage.URL, "WORK="+t.TempDir(), "PROVIDER="+filepath.Dir(provider))
}
