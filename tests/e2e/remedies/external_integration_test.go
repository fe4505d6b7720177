//go:build integration

package remedies_test

import (
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"encoding/base64"
	"encoding/json"
	"fmt"
	"log/slog"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/rogpeppe/go-internal/testscript"

	"github.com/meshd/meshd/internal/platform/kube/kubetest"
	"github.com/meshd/meshd/server/attest"
	"github.com/meshd/meshd/server/attest/attesttest"
	"github.com/meshd/meshd/server/oidc/oidctest"
	"github.com/meshd/meshd/tests/testutil/check"
	"github.com/meshd/meshd/tests/testutil/programs"
)

// TestExternalScenarios runs the scenarios that need an older release, Terraform, a CA, a cloud or an identity provider.
func TestExternalScenarios(t *testing.T) {
	t.Parallel()
	runScenarios(t, testscript.Params{Dir: "testdata/external"}, externalSteps(), thirdPartySteps(t))
}

func externalSteps() map[string]step {
	return map[string]step{
		"use-release": {1, (*scenario).useRelease}, "standin-clouds": {0, (*scenario).standInClouds},
		"standin-pod": {0, (*scenario).standInPod}, "standin-task": {0, (*scenario).standInTask}, "standin-sso": {0, (*scenario).standInSSO},
		"standin-verifier": {0, (*scenario).standInVerifier}, "standin-mtls": {1, (*scenario).standInMutualTLS},
	}
}

// useRelease puts programs of the latest release into old/, at the front of the PATH: use-release PACKAGE...
// To upgrade one, link it to the checkout's program in $current.
func (s *scenario) useRelease(args []string) {
	if s.Getenv("current") == "" {
		s.Setenv("current", filepath.SplitList(s.Getenv("PATH"))[0])
		s.Setenv("PATH", s.MkAbs("old")+":"+s.Getenv("PATH"))
	}
	for _, pkg := range args { // don't write through the link of an earlier upgrade
		s.Check(os.RemoveAll(s.MkAbs("old/" + filepath.Base(pkg))))
	}
	s.Check(programs.Latest().Install(s.MkAbs("old"), args...))
}

// standInClouds serves the metadata of instance "vm" at $metadata, and puts the join rule blocks in $aws, $gcp and $azure.
// As in Azure, documents omit the intermediate CA. $azure_chain has it along with the root.
func (s *scenario) standInClouds([]string) {
	clouds := attesttest.NewClouds()
	certify := func(subject, issuer attesttest.Signer, issuerURLs ...string) attesttest.Signer {
		template := *subject.Cert
		template.IssuingCertificateURL = issuerURLs
		subject.Cert = check.Must(x509.ParseCertificate(check.Must(x509.CreateCertificate(rand.Reader, &template, issuer.Cert, subject.Key.Public(), issuer.Key))))
		return subject
	}
	intermediate := certify(attesttest.NewSigner("Azure stand-in intermediate", nil), clouds.AzureCA)
	clouds.Azure = certify(clouds.Azure, intermediate, "http://www.microsoft.com/stand-in.crt")
	s.Setenv("metadata", s.serveHTTP(clouds.Metadata("vm")))
	s.exportJSON("aws", clouds.Rule("aws").AWS)
	s.exportJSON("gcp", clouds.Rule("gcp").GCP)
	azure := clouds.Rule("azure").Azure
	s.exportJSON("azure", azure)
	azure.CAPEM += intermediate.PEM()
	s.exportJSON("azure_chain", azure)
}

// standInPod starts a stand-in Kubernetes API with one pod, whose projected volume is volume/. The server's setting is in $kubernetes.
func (s *scenario) standInPod([]string) {
	signer := attesttest.NewSigner("Kubernetes stand-in", nil)
	api := kubetest.New(signer.JWKS())
	api.Put("pods/default/web-0", `{"metadata": {"uid": "u1"}, "spec": {"serviceAccountName": "web"}, "status": {"phase": "Running"}}`)
	connection, stop, err := api.Serve(nil, s.MkAbs("."))
	s.Defer(stop)
	s.Check(err)
	s.exportJSON("kubernetes", attest.Clusters{{Name: "prod", Connection: connection}})
	s.write("volume/token", []byte(signer.JWT(attesttest.PodClaims("default", "web", "web-0", "u1", time.Now()))))
	s.write("volume/annotations", []byte("mesh.port="+strconv.Quote(s.Getenv("p2"))))
}

// standInTask starts stand-ins for STS and an ECS task, whose environment is in task.env. The server's setting is in $ecs.
func (s *scenario) standInTask([]string) {
	s.exportJSON("ecs", attest.Regions{{Region: attesttest.Region, STSAddress: s.serveHTTP(http.HandlerFunc(attesttest.STS))}})
	task := &attesttest.Task{ID: strings.Repeat("a", 32), Family: "web", Role: "web", NetworkMode: "awsvpc", Labels: map[string]string{"mesh.port": s.Getenv("p2")}}
	var exports []byte
	for name, value := range task.Environment(s.serveHTTP(task)) {
		exports = fmt.Appendf(exports, "export %s=%s\n", name, value)
	}
	s.write("task.env", exports)
}

// standInSSO starts a stand-in OpenID provider that doesn't let the client use the device flow. Its settings are in $oidc.
func (s *scenario) standInSSO([]string) {
	provider := check.Must(oidctest.Start(s.MkAbs(".")))
	s.Defer(provider.Close)
	mux := http.NewServeMux()
	mux.Handle("/", provider)
	mux.HandleFunc("/device", func(w http.ResponseWriter, _ *http.Request) {
		http.Error(w, `{"error": "unauthorized_client"}`, http.StatusBadRequest)
	})
	front := httptest.NewTLSServer(mux) // all httptest servers share a certificate
	s.Defer(front.Close)
	provider.Config.Issuer = front.URL
	s.exportJSON("oidc", provider.Config)
}

// standInVerifier starts a stand-in for a Kubernetes API, a webhook, an OTLP collector and a parent proxy. It accepts
// the token "valid" and the login "ann:valid", and echoes any other. Its URLs are in $verifier and $verifier_tls, and
// its root certificate is in verifier.pem.
func (s *scenario) standInVerifier([]string) {
	kubernetes := kubetest.New("")
	handler := http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		token, login := r.Header.Get("Authorization"), r.Header.Get("Proxy-Authorization")

		switch {
		case r.URL.IsAbs():
			if login != "Basic "+base64.StdEncoding.EncodeToString([]byte("ann:valid")) {
				http.Error(w, login, http.StatusProxyAuthRequired)
			}
		case r.URL.Path == "/hooks/valid":
		case strings.HasPrefix(r.URL.Path, "/hooks/"):
			http.Error(w, r.URL.Path, http.StatusNotFound)
		case token != "Bearer valid":
			http.Error(w, fmt.Sprintf(`{"message": %q}`, token), http.StatusUnauthorized)
		case r.Method == http.MethodGet:
			kubernetes.ServeHTTP(w, r)
		}
	})

	secure := httptest.NewTLSServer(handler)
	s.Defer(func() {
		_ = secure.Config.Close() // ends the watches, which Close would wait for
		secure.Close()
	})
	s.saveCertificate("verifier", secure.Certificate().Raw)
	s.Setenv("verifier_tls", secure.URL)
	s.Setenv("verifier", s.serveHTTP(handler))
}

// standInMutualTLS serves empty responses at $mtls to clients with one certificate: standin-mtls FILE. Its own root
// certificate is in mtls.pem.
func (s *scenario) standInMutualTLS(args []string) {
	server := httptest.NewUnstartedServer(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		w.Header().Set("X-Nomad-Index", "1")
		_, _ = fmt.Fprint(w, "null")
	}))
	server.EnableHTTP2 = true
	server.Config.ErrorLog = slog.NewLogLogger(slog.DiscardHandler, slog.LevelDebug)
	server.TLS = &tls.Config{ClientAuth: tls.RequireAndVerifyClientCert, ClientCAs: x509.NewCertPool()}
	server.TLS.ClientCAs.AppendCertsFromPEM([]byte(s.ReadFile(args[0])))
	server.StartTLS()
	s.Defer(server.Close)
	s.saveCertificate("mtls", server.Certificate().Raw)
	s.Setenv("mtls", server.URL)
}

func (s *scenario) serveHTTP(handler http.Handler) string {
	server := httptest.NewServer(handler)
	s.Defer(server.Close)
	return server.URL
}

func (s *scenario) exportJSON(name string, value any) {
	s.Setenv(name, string(check.Must(json.Marshal(value))))
}
