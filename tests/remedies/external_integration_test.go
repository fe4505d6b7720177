//go:build integration

package remedies_test

import (
	"crypto/rand"
	"crypto/x509"
	"encoding/json"
	"fmt"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/rogpeppe/go-internal/testscript"

	"github.com/meshd/meshd/internal/platform/kube/kubetest"
	"github.com/meshd/meshd/server/attest"
	"github.com/meshd/meshd/server/attest/attesttest"
	"github.com/meshd/meshd/server/oidc/oidctest"
	"github.com/meshd/meshd/tests/check"
	"github.com/meshd/meshd/tests/programs"
)

// TestExternalScenarios runs the scenarios that need an older release, a cloud or an identity provider.
func TestExternalScenarios(t *testing.T) {
	t.Parallel()
	runScenarios(t, testscript.Params{Dir: "testdata/external", Cmds: externalCommands(t)})
}

// externalSetup provides a scenario with programs and services from outside this checkout.
type externalSetup struct {
	*scenario

	t *testing.T
}

func externalCommands(t *testing.T) map[string]func(*testscript.TestScript, bool, []string) {
	t.Helper()
	commands := map[string]func(*testscript.TestScript, bool, []string){}
	for name, run := range map[string]func(externalSetup, []string){
		"use-release": externalSetup.useRelease, "standin-clouds": externalSetup.standInClouds,
		"standin-pod": externalSetup.standInPod, "standin-task": externalSetup.standInTask, "standin-sso": externalSetup.standInSSO,
	} {
		commands[name] = func(ts *testscript.TestScript, negated bool, args []string) {
			if negated {
				ts.Fatalf("%s cannot be negated", name)
			}
			run(externalSetup{&scenario{TestScript: ts}, t}, args)
		}
	}
	return commands
}

// useRelease puts programs of a release into old/, at the front of the PATH: use-release VERSION PACKAGE...
// To upgrade one, link it to the checkout's program in $current.
func (e externalSetup) useRelease(args []string) {
	releases := programs.Releases()
	i := slices.IndexFunc(releases, func(r programs.Release) bool { return r.Version == args[0] })
	if i < 0 {
		e.Fatalf("unknown release %s", args[0])
	}
	if e.Getenv("current") == "" {
		e.Setenv("current", filepath.SplitList(e.Getenv("PATH"))[0])
		e.Setenv("PATH", e.MkAbs("old")+":"+e.Getenv("PATH"))
	}
	for _, pkg := range args[1:] { // don't write through the link of an earlier upgrade
		e.Check(os.RemoveAll(e.MkAbs("old/" + filepath.Base(pkg))))
	}
	e.Check(releases[i].Install(e.MkAbs("old"), args[1:]...))
}

// standInClouds serves the metadata of instance "vm" at $metadata, and puts the join rule blocks in $aws, $gcp and $azure.
// As in Azure, documents omit the intermediate CA. $azure_chain has it along with the root.
func (e externalSetup) standInClouds([]string) {
	clouds := attesttest.NewClouds()
	certify := func(subject, issuer attesttest.Signer, issuerURLs ...string) attesttest.Signer {
		template := *subject.Cert
		template.IssuingCertificateURL = issuerURLs
		subject.Cert = check.Must(x509.ParseCertificate(check.Must(x509.CreateCertificate(rand.Reader, &template, issuer.Cert, subject.Key.Public(), issuer.Key))))
		return subject
	}
	intermediate := certify(attesttest.NewSigner("Azure stand-in intermediate", nil), clouds.AzureCA)
	clouds.Azure = certify(clouds.Azure, intermediate, "http://www.microsoft.com/stand-in.crt")
	e.Setenv("metadata", e.serveHTTP(clouds.Metadata("vm")))
	e.exportJSON("aws", clouds.Rule("aws").AWS)
	e.exportJSON("gcp", clouds.Rule("gcp").GCP)
	azure := clouds.Rule("azure").Azure
	e.exportJSON("azure", azure)
	azure.CAPEM += intermediate.PEM()
	e.exportJSON("azure_chain", azure)
}

// standInPod starts a stand-in Kubernetes API with one pod, whose projected volume is volume/. The server's setting is in $kubernetes.
func (e externalSetup) standInPod([]string) {
	signer := attesttest.NewSigner("Kubernetes stand-in", nil)
	api := kubetest.New(signer.JWKS())
	api.Put("pods/default/web-0", `{"metadata": {"uid": "u1"}, "spec": {"serviceAccountName": "web"}, "status": {"phase": "Running"}}`)
	connection, stop, err := api.Serve(nil, e.MkAbs("."))
	e.Defer(stop)
	e.Check(err)
	e.exportJSON("kubernetes", attest.Clusters{{Name: "prod", Connection: connection}})
	e.write("volume/token", []byte(signer.JWT(attesttest.PodClaims("default", "web", "web-0", "u1", time.Now()))))
	e.write("volume/annotations", []byte("mesh.port="+strconv.Quote(e.Getenv("p2"))))
}

// standInTask starts stand-ins for STS and an ECS task, whose environment is in task.env. The server's setting is in $ecs.
func (e externalSetup) standInTask([]string) {
	e.exportJSON("ecs", attest.Regions{{Region: attesttest.Region, STSAddress: e.serveHTTP(http.HandlerFunc(attesttest.STS))}})
	task := &attesttest.Task{ID: strings.Repeat("a", 32), Family: "web", Role: "web", NetworkMode: "awsvpc", Labels: map[string]string{"mesh.port": e.Getenv("p2")}}
	var exports []byte
	for name, value := range task.Environment(e.serveHTTP(task)) {
		exports = fmt.Appendf(exports, "export %s=%s\n", name, value)
	}
	e.write("task.env", exports)
}

// standInSSO starts a stand-in OpenID provider that doesn't let the client use the device flow. Its settings are in $oidc.
func (e externalSetup) standInSSO([]string) {
	provider := check.Must(oidctest.Start(e.MkAbs(".")))
	e.Defer(provider.Close)
	mux := http.NewServeMux()
	mux.Handle("/", provider)
	mux.HandleFunc("/device", func(w http.ResponseWriter, _ *http.Request) {
		http.Error(w, `{"error": "unauthorized_client"}`, http.StatusBadRequest)
	})
	front := httptest.NewTLSServer(mux) // all httptest servers share a certificate
	e.Defer(front.Close)
	provider.Config.Issuer = front.URL
	e.exportJSON("oidc", provider.Config)
}

func (e externalSetup) serveHTTP(handler http.Handler) string {
	server := httptest.NewServer(handler)
	e.Defer(server.Close)
	return server.URL
}

func (e externalSetup) exportJSON(name string, value any) {
	e.Setenv(name, string(check.Must(json.Marshal(value))))
}
