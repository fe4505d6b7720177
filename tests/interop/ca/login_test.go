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
	"github.com/meshd/meshd/tests/testutil/check"
	"github.com/meshd/meshd/tests/testutil/programs"
)

const clientSecret = "a secret+with/signs"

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
		form := url.Values{"login": {"ada"}, "username": {"ada"}, "password": {"any"}}
		for _, field := range hiddenField.FindAllStringSubmatch(page, -1) {
			form.Set(field[1], html.UnescapeString(field[2]))
		}
		resp, err = browser.PostForm(check.Must(resp.Request.URL.Parse(html.UnescapeString(action[1]))).String(), form)
	}
	t.Fatal("the forms have no end")
}

// TestLogin runs meshctl login against oidc-provider of npm, which has the groups in userinfo only.
func TestLogin(t *testing.T) {
	run(t, "mkdir", "-p", built(""))
	run(t, "cp", "-r", "node", built(""))
	run(t, "npm", "ci", "--ignore-scripts", "--no-audit", "--prefix", built("node"))
	pki, issuer := loopbackPKI(t), freeAddress()
	daemon(t, issuer, "node", built("node/provider.mjs"), portOf(issuer), pki.Intermediate.CertFile, pki.Intermediate.KeyFile)
	for id, secret := range map[string]string{"public": "", "confidential": write(t, []byte(clientSecret))} {
		logIn(t, oidc.Config{Issuer: "https://" + issuer, ClientID: id, ClientSecretFile: secret, TLSCAFile: pki.Root.CertFile}, "0")
	}
}

// loopbackPKI returns a PKI whose intermediate is a TLS certificate for 127.0.0.1.
func loopbackPKI(t *testing.T) *catest.PKI {
	t.Helper()
	return catest.NewPKI(t, catest.Options{Edit: func(_, c *x509.Certificate) {
		c.IsCA, c.KeyUsage, c.IPAddresses = false, x509.KeyUsageDigitalSignature, []net.IP{net.IPv4(127, 0, 0, 1)}
	}})
}

// logIn starts a server, and logs in to it as ada with the browser flow and with the device flow.
func logIn(t *testing.T, config oidc.Config, callbackPort string) {
	t.Helper()
	check.NoError(t, programs.Install(built(""), programs.Meshctl))
	meshctl := built("meshctl")
	address, admin, roots := mesh(t, server.Config{OIDC: &config})
	check.Must(admin.Put(t.Context(), client.Ref{Kind: client.KindRole, Parts: []string{"ops"}}, []byte(`{"name":"ops","policies":["admin"],"groups":["platform"]}`), 0))
	for _, flow := range []string{"--callback-port=" + callbackPort, "--device"} {
		home := "XDG_CONFIG_HOME=" + t.TempDir()
		cmd := exec.CommandContext(t.Context(), "env", home, "BROWSER=true", meshctl, "login", address, "--ca-cert", roots, "--oidc", flow)
		for lines := bufio.NewScanner(check.Must(check.Must(cmd.StderrPipe()), cmd.Start())); lines.Scan(); {
			if line := strings.TrimSpace(lines.Text()); strings.HasPrefix(line, config.Issuer+"/") {
				browse(t, line, config.TLSCAFile)
			} else if line != "" {
				t.Logf("%s %s: %s", config.ClientID, flow, line)
			}
		}
		check.NoError(t, cmd.Wait())
		if out := run(t, "env", home, meshctl, "--context", "mesh", "whoami"); !strings.Contains(out, "ada@example.com") {
			t.Errorf("whoami:\n%s", out)
		}
		run(t, "env", home, meshctl, "--context", "mesh", "audit", "list", "--who", "ada@example.com")
	}
}
