package main_test

import (
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"strings"

	"github.com/rogpeppe/go-internal/testscript"

	"github.com/meshd/meshd/ca/vault"
	"github.com/meshd/meshd/server"
)

// setUpWriters starts a script's server. parity-external.txtar also gets a second mesh at $other, and a stand-in for Vault and an
// alert receiver, which records any request in the file "contacted".
func setUpWriters(env *testscript.Env) error {
	if !strings.HasSuffix(env.WorkDir, "parity-external") {
		return startServer(env)
	}

	if err := startServerWith(env, func(c *server.Config) { c.TrustDomain = "other.example.com" }); err != nil {
		return err
	}
	env.Setenv("other", env.Getenv("MESH_ADDR"))

	external := httptest.NewServer(http.HandlerFunc(func(http.ResponseWriter, *http.Request) {
		_ = os.WriteFile(filepath.Join(env.WorkDir, "contacted"), nil, 0o600) // a missing file fails the script
	}))
	env.Defer(external.Close)

	return startServerWith(env, func(c *server.Config) {
		c.Alerts.Webhooks = []server.AlertReceiver{{URL: external.URL}}
		c.CA.Provider = "builtin"
		c.CA.Vault = &vault.Config{
			Address: external.URL, Role: "mesh", RootFile: filepath.Join(env.WorkDir, "root.pem"), TokenFile: c.BootstrapTokenFile,
		}
	})
}
