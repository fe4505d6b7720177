//go:build integration

// Package ui_test runs the web UI in a real Chromium, against real servers, agents and proxies in
// network namespaces. This package sets up the mesh; the browser scripts are in server/ui/test.
package ui_test

import (
	"cmp"
	"crypto"
	"crypto/rand"
	"crypto/sha256"
	"crypto/tls"
	"crypto/x509"
	"encoding/base64"
	"encoding/pem"
	"fmt"
	"math/big"
	"net"
	"net/http"
	"net/http/httptest"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/meshd/meshd/ca"
	"github.com/meshd/meshd/server/oidc/oidctest"
	"github.com/meshd/meshd/tests/testutil/check"
	"github.com/meshd/meshd/tests/testutil/machines"
	"github.com/meshd/meshd/tests/testutil/meshtest"
	"github.com/meshd/meshd/tests/testutil/programs"
)

const (
	// domain is the trust domain, and the name that people type.
	domain     = "mesh.example.com"
	adminToken = "ui-admin-token-0123456789-0123456789"
	source     = "../../../server/ui"
)

func TestMain(m *testing.M) {
	if err := machines.Isolate(); err != nil {
		_, _ = fmt.Fprintln(os.Stderr, "tests/e2e/ui:", err)
		os.Exit(1) //nolint:forbidigo // TestMain is the main of a test
	}
	meshtest.Main(m)
}

// mesh is a mesh that serves the web UI. The browser connects to its first server.
type mesh struct {
	*meshtest.Mesh
	t   *testing.T
	key crypto.Signer // of the company's certificate
}

const uiConfig = `
bootstrap_token_file = "%[1]s/bootstrap.token"
ui {
  cert_file = "%[1]s/ui.crt"
  key_file  = "%[1]s/ui.key"
}
`

const oidcConfig = `
oidc {
  issuer             = %q
  client_id          = "meshd"
  client_secret_file = %q
  tls_ca_file        = %q
  redirect_uris      = ["https://mesh.example.com:7400/ui/"]
}
`

// provider offers a stand-in for an identity provider on the bridge, and returns its block of server.hcl.
func (m *mesh) provider() string {
	standIn := check.Must(oidctest.Start(m.t.TempDir()))
	standIn.Close() // no host can reach its own address
	c := &x509.Certificate{SerialNumber: big.NewInt(1), IPAddresses: []net.IP{{10, 77, 0, 1}}, NotBefore: time.Now(), NotAfter: time.Now().Add(time.Hour)}
	s := &httptest.Server{Listener: check.Must(net.Listen("tcp", "10.77.0.1:0")), Config: &http.Server{Handler: standIn}, TLS: &tls.Config{
		Certificates: []tls.Certificate{{Certificate: [][]byte{check.Must(x509.CreateCertificate(rand.Reader, c, c, m.key.Public(), m.key))}, PrivateKey: m.key}},
	}}
	s.StartTLS()
	m.t.Cleanup(s.Close)

	caFile := filepath.Join(m.t.TempDir(), "oidc.pem")
	check.NoError(m.t, os.WriteFile(caFile, ca.Chain{s.Certificate()}.PEM(), 0o644))
	return fmt.Sprintf(oidcConfig, s.URL, standIn.Config.ClientSecretFile, caFile)
}

func newMesh(t *testing.T, servers int) *mesh {
	t.Helper()

	m := &mesh{t: t, key: check.Must(ca.GenerateKey())}
	key := pem.EncodeToMemory(&pem.Block{Type: "PRIVATE KEY", Bytes: check.Must(x509.MarshalPKCS8PrivateKey(m.key))})
	oidc := sync.OnceValue(m.provider) // the bridge doesn't exist yet

	m.Mesh = meshtest.Start(t, meshtest.Config{
		Namespaces:   true,
		LocalBridge:  true,
		DefaultPorts: true,
		TrustDomain:  domain,
		Servers:      servers,
		ServerHCL: func(h *machines.Host) string {
			h.Write(adminToken, 0o600, "bootstrap.token")
			h.Write(string(key), 0o600, "ui.key")
			m.certify(h, 60*24*time.Hour)
			return fmt.Sprintf(uiConfig, h.Dir) + oidc()
		},
	})
	return m
}

// certify gives a server a certificate for browsers that has so much time left.
func (m *mesh) certify(h *machines.Host, left time.Duration) {
	c := &x509.Certificate{SerialNumber: big.NewInt(int64(left)), DNSNames: []string{domain}, NotBefore: time.Now().AddDate(0, -1, 0), NotAfter: time.Now().Add(left)}
	der := check.Must(x509.CreateCertificate(rand.Reader, c, c, m.key.Public(), m.key))
	h.Write(string(pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: der})), 0o644, "ui.crt")
}

func (m *mesh) apply(manifest string) {
	m.t.Helper()
	m.Meshctl("apply", "--set", "test", "-f", m.Servers[0].Machine.Write(manifest, 0o600, "mesh.hcl"))
}

func (m *mesh) join(h *machines.Host, services string) {
	m.t.Helper()
	m.joinWithToken(h, "", services)
}

// joinWithToken joins a host that has the given service definitions. If token is empty, it creates one.
func (m *mesh) joinWithToken(h *machines.Host, token, services string) {
	m.t.Helper()
	h.Write(services, 0o644, "services.d", "services.hcl")
	m.JoinMachine(h, meshtest.HostConfig{JoinToken: token, AgentHCL: `zone = "eu-1a"`})
}

// awaitHealthy waits until at least this many instances are passing.
func (m *mesh) awaitHealthy(instances int) {
	m.t.Helper()
	check.Within(m.t, time.Minute, "all instances are healthy", func() string {
		if out := m.Meshctl("instances", "-A"); strings.Count(out, "passing") < instances {
			return "got: " + out
		}
		return ""
	})
}

// browse runs a script against the mesh.
func (m *mesh) browse(script string, env ...string) {
	m.t.Helper()
	bin := filepath.Dir(meshtest.Program(m.t, programs.Meshctl))
	pin := sha256.Sum256(check.Must(x509.MarshalPKIXPublicKey(m.key.Public())))
	runScript(m.t, script, append(env,
		"SERVER="+m.Servers[0].Machine.Address, "PIN="+base64.StdEncoding.EncodeToString(pin[:]), "TOKEN="+adminToken,
		"MESH_ADDR="+m.Servers[0].AdminAddress(), "PATH="+bin+":"+os.Getenv("PATH"))...)
}

// runScript runs a script of server/ui/test. MESH_UI_SHOTS names a folder for screenshots.
func runScript(t *testing.T, script string, env ...string) {
	t.Helper()
	built := filepath.Join("node_modules", ".cache", script+".mjs") // where node finds the packages
	build := exec.Command("node_modules/.bin/esbuild", "test/"+script+".ts", "--bundle", "--platform=node", "--format=esm", "--packages=external", "--sourcemap", "--outfile="+built)
	build.Dir = source
	if out, err := build.CombinedOutput(); err != nil {
		t.Fatalf("%v; has npm ci run in server/ui?\n%s", err, out)
	}
	chromium, err := exec.LookPath(cmp.Or(os.Getenv("CHROMIUM"), "chromium"))
	if err != nil {
		t.Fatal(err)
	}
	node := exec.CommandContext(t.Context(), "node", "--enable-source-maps", built)
	node.Dir, node.Stdout, node.Stderr = source, t.Output(), t.Output()
	node.Env = append(append(os.Environ(), env...), "CHROMIUM="+chromium)
	if err := node.Run(); err != nil {
		t.Fatalf("%s.ts: %v", script, err)
	}
}
