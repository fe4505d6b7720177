//go:build integration

package ca_test

import (
	"bufio"
	"crypto/tls"
	"crypto/x509"
	"html"
	"io"
	"net"
	"net/http"
	"net/http/cookiejar"
	"net/url"
	"os/exec"
	"regexp"
	"strings"
	"testing"

	"github.com/meshd/meshd/ca/catest"
	"github.com/meshd/meshd/ca/pemfile"
	"github.com/meshd/meshd/server"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/oidc"
	"github.com/meshd/meshd/tests/check"
)

var (
	formAction  = regexp.MustCompile(`<form[^>]* action="([^"]+)"`)
	hiddenField = regexp.MustCompile(`type="hidden" name="([^"]+)" value="([^"]*)"`)
)

// browse submits the provider's forms as the person ada, until a page has none.
func browse(t *testing.T, address, roots string) {
	t.Helper()
	browser := http.Client{Jar: check.Must(cookiejar.New(nil)), Transport: &http.Transport{TLSClientConfig: &tls.Config{RootCAs: check.Must(pemfile.Pool(roots))}}}
	resp, err := browser.Get(address)
	for range 10 {
		page := string(check.Must(check.Must(io.ReadAll(check.Must(resp, err).Body)), resp.Body.Close())) //nolint:bodyclose // it is
		if resp.StatusCode != http.StatusOK {
			t.Fatalf("%s: %s\n%s", resp.Request.URL, resp.Status, page)
		}
		action := formAction.FindStringSubmatch(page)
		if action == nil {
			return
		}
		form := url.Values{"login": {"ada"}, "password": {"any"}}
		for _, field := range hiddenField.FindAllStringSubmatch(page, -1) {
			form.Set(field[1], html.UnescapeString(field[2]))
		}
		resp, err = browser.PostForm(check.Must(resp.Request.URL.Parse(html.UnescapeString(action[1]))).String(), form)
	}
	t.Fatal("the forms have no end")
}

// TestLogin runs meshctl login against oidc-provider of npm, which has the groups in userinfo only.
func TestLogin(t *testing.T) {
	meshctl := built("meshctl")
	run(t, "go", "build", "-o", meshctl, "../../../cmd/meshctl")
	run(t, "cp", "-r", "node", built(""))
	run(t, "npm", "ci", "--ignore-scripts", "--no-audit", "--prefix", built("node"))
	pki, issuer := catest.NewPKI(t, catest.Options{Edit: func(_, c *x509.Certificate) {
		c.IsCA, c.KeyUsage, c.IPAddresses = false, x509.KeyUsageDigitalSignature, []net.IP{net.IPv4(127, 0, 0, 1)}
	}}), freeAddress()
	daemon(t, issuer, "node", built("node/provider.mjs"), portOf(issuer), pki.Intermediate.CertFile, pki.Intermediate.KeyFile)
	t.Setenv("XDG_CONFIG_HOME", t.TempDir())
	t.Setenv("BROWSER", "true")
	for id, secret := range map[string]string{"public": "", "confidential": write(t, []byte("a secret+with/signs"))} {
		address, admin, roots := mesh(t, server.Config{OIDC: &oidc.Config{
			Issuer: "https://" + issuer, ClientID: id, ClientSecretFile: secret, TLSCAFile: pki.Root.CertFile,
		}})
		check.Must(admin.Put(t.Context(), client.Ref{Kind: client.KindRole, Parts: []string{"ops"}}, []byte(`{"name":"ops","policies":["admin"],"groups":["platform"]}`), 0))
		for _, flow := range []string{"--callback-port=0", "--device"} {
			cmd := exec.CommandContext(t.Context(), meshctl, "login", address, "--ca-cert", roots, "--oidc", flow)
			for lines := bufio.NewScanner(check.Must(check.Must(cmd.StderrPipe()), cmd.Start())); lines.Scan(); {
				if line := strings.TrimSpace(lines.Text()); strings.HasPrefix(line, "https://"+issuer+"/") {
					browse(t, line, pki.Root.CertFile)
				} else if line != "" {
					t.Logf("%s %s: %s", id, flow, line)
				}
			}
			if err := cmd.Wait(); err != nil {
				t.Fatal(err)
			}
		}
		if out := run(t, meshctl, "--context", "mesh", "whoami"); !strings.Contains(out, "ada@example.com") {
			t.Errorf("whoami:\n%s", out)
		}
		t.Log(run(t, meshctl, "--context", "mesh", "audit", "list", "--who", "ada@example.com"))
	}
}
