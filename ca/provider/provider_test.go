package provider_test

import (
	"bytes"
	"cmp"
	"crypto/x509"
	"encoding/json"
	"errors"
	"os"
	"strings"
	"testing"
	"time"

	"github.com/meshd/meshd/ca"
	"github.com/meshd/meshd/ca/builtin"
	"github.com/meshd/meshd/ca/catest"
	"github.com/meshd/meshd/ca/provider"
	"github.com/meshd/meshd/catalog/manifest"
	"github.com/meshd/meshd/tests/testutil/check"
)

func files(p *catest.PKI, issuer catest.Issuer) provider.Factory {
	return catest.NewFactory(provider.Config{Provider: provider.Files, Files: &provider.FilesConfig{
		CertFile: issuer.CertFile, KeyFile: issuer.KeyFile, RootFile: p.Root.CertFile,
	}})
}

// earlier is a time at which the suite's expired issuers were still valid.
func earlier() time.Time { return time.Now().Add(-2 * time.Hour) }

func TestRootFromFiles(t *testing.T) {
	t.Parallel()
	catest.Run(t, func(t *testing.T, o catest.Options) ca.Authority {
		t.Helper()
		o.Edit = func(root, intermediate *x509.Certificate) { root.NotAfter = intermediate.NotAfter }
		p := catest.NewPKI(t, o)
		f := files(p, p.Root)
		return check.Must(f.Open(check.Must(f.Create(t.Context(), "", earlier()))))
	})
}

func TestIntermediateFromFiles(t *testing.T) {
	t.Parallel()
	catest.Run(t, func(t *testing.T, o catest.Options) ca.Authority {
		t.Helper()
		p := catest.NewPKI(t, o)
		f := files(p, p.Intermediate)
		return check.Must(f.Open(check.Must(f.Create(t.Context(), "", earlier()))))
	})
}

// The PKI has three tiers, and the certificates come in no order.
func TestOfflineRoot(t *testing.T) {
	t.Parallel()
	catest.Run(t, func(t *testing.T, o catest.Options) ca.Authority {
		t.Helper()
		p, f := catest.NewPKI(t, catest.Options{}), catest.NewFactory(provider.Config{})
		req := check.Must(f.Request())
		answer := append(ca.Chain{p.Root.Cert}.PEM(), p.Intermediate.SignIntermediate(req.PEM(), cmp.Or(o.IssuerLife, 2*ca.MaxTTL))...)
		if _, err := f.Import(check.Must(f.Request()), answer, earlier()); !errors.Is(err, builtin.ErrImport) {
			t.Errorf("the answer to another request: error %v", err)
		}
		return check.Must(f.Open(check.Must(f.Import(req, answer, earlier()))))
	})
}

func TestBuiltinKeepsItsStoredForm(t *testing.T) {
	_, state := catest.Open(t, catest.NewFactory(provider.Config{}))
	if got, want := check.Must(json.Marshal(state)), check.Must(json.Marshal(state.State)); !bytes.Equal(got, want) {
		t.Errorf("stored as %s, want %s", got, want)
	}
}

func TestUnfitCertificates(t *testing.T) {
	for want, o := range map[string]catest.Options{
		"expired":       {IssuerLife: -time.Hour},
		"2048":          {Key: "RSA-1024"},
		"CA:TRUE":       {Edit: func(_, c *x509.Certificate) { c.IsCA = false }},
		"path length":   {Edit: func(root, _ *x509.Certificate) { root.MaxPathLenZero = true }},
		"not permitted": {Edit: func(_, c *x509.Certificate) { c.PermittedURIDomains = []string{"other.test"} }},
		"key usage":     {Edit: func(_, c *x509.Certificate) { c.ExtKeyUsage = []x509.ExtKeyUsage{x509.ExtKeyUsageServerAuth} }},
	} {
		p := catest.NewPKI(t, o)
		if _, err := files(p, p.Intermediate).Create(t.Context(), "", time.Now()); !errors.Is(err, builtin.ErrImport) || !strings.Contains(err.Error(), want) {
			t.Errorf("error %v, want one with %q", err, want)
		}
	}
}

func TestConstrainedNames(t *testing.T) {
	p := catest.NewPKI(t, catest.Options{Edit: func(_, c *x509.Certificate) {
		c.PermittedDNSDomains, c.PermittedURIDomains = []string{"example.com"}, []string{catest.TrustDomain}
	}})
	a, _ := catest.Open(t, files(p, p.Intermediate))
	req := request()
	req.DNSNames = []string{"localhost"}
	if _, err := a.Sign(t.Context(), req); !errors.Is(err, ca.ErrRequest) {
		t.Errorf("error %v, want ca.ErrRequest", err)
	}
	if notes := strings.Join(a.Capabilities().Notes, "\n"); !strings.Contains(notes, "rustls") || !strings.Contains(notes, "any issuer") {
		t.Errorf("notes:\n%s", notes)
	}
}

func TestFilesAsPeopleSaveThem(t *testing.T) {
	p := catest.NewPKI(t, catest.Options{})
	text := func(path string) string { return string(check.Must(os.ReadFile(path))) }
	cert, key, root := text(p.Intermediate.CertFile), text(p.Intermediate.KeyFile), text(p.Root.CertFile)
	for i, row := range []struct{ certs, key, want string }{
		{"\ufeff" + strings.ReplaceAll(cert+root, "\n", "\r\n"), "\ufeff" + key, ""},
		{root + cert, key, ""},
		{strings.TrimSpace(root) + cert, key, "alone on its line"},
		{cert + root, strings.ReplaceAll(key, "\n", "\n  "), "no indentation"},
		{"Bag Attributes\n" + key + cert + root + "# end\n", cert + key, ""},
		{string(p.Intermediate.Cert.Raw) + string(p.Root.Cert.Raw), key, ""},
		{cert, key, "does not chain to a root"},
		{root, key, "matches the private key"},
		{cert + root[:200], key, "truncated"},
		{"", key, "no certificate"},
		{key, cert, "does not contain a PEM-encoded private key"},
		{cert + root, strings.ReplaceAll(key, "PRIVATE", "ENCRYPTED PRIVATE"), "openssl pkey"},
	} {
		f := files(p, catest.Issuer{CertFile: p.Write("certs", []byte(row.certs)), KeyFile: p.Write("key", []byte(row.key))})
		f.Config.Files.RootFile = ""
		if _, err := f.Create(t.Context(), "", time.Now()); (err == nil) != (row.want == "") || err != nil && !strings.Contains(err.Error(), row.want) {
			t.Errorf("row %d: error %v, want %q", i, err, row.want)
		}
	}
}

func TestRenewFromFiles(t *testing.T) {
	p := catest.NewPKI(t, catest.Options{Key: "P-384", Edit: func(root, _ *x509.Certificate) { root.KeyUsage = 0 }})
	f := files(p, p.Root)
	_, state := catest.Open(t, f)
	if _, changed, err := f.Renew(t.Context(), state, time.Now().AddDate(0, 7, 0)); !changed || err != nil {
		t.Errorf("under a root: changed %v, error %v", changed, err)
	}
	f = files(p, p.Intermediate)
	_, state = catest.Open(t, f)
	for _, months := range []int{-1, 0, 1} {
		cert := *p.Intermediate.Cert
		cert.NotAfter = cert.NotAfter.AddDate(0, months, 0)
		p.Write("intermediate.pem", ca.Chain{p.Root.Sign(&cert, cert.PublicKey)}.PEM())
		next, changed, err := f.Renew(t.Context(), state, time.Now())
		if changed != (months > 0) || err != nil {
			t.Fatalf("a file that lasts %d months longer: changed %v, error %v", months, changed, err)
		}
		catest.Signs(t, check.Must(f.Open(next)))
	}
	f.Config.Files.KeyFile += ".deleted"
	if _, changed, err := f.Renew(t.Context(), state, time.Now()); changed || err != nil {
		t.Errorf("without the files: changed %v, error %v", changed, err)
	}
}

func TestCrossSign(t *testing.T) {
	f := catest.NewFactory(provider.Config{})
	old, state := catest.Open(t, f)
	p := catest.NewPKI(t, catest.Options{Key: "RSA"})
	f.Config = files(p, p.Intermediate).Config
	next, keyless := catest.Open(t, f)
	req := request()
	chain := append(check.Must(next.Sign(t.Context(), req)), check.Must(f.CrossSign(state, next.Root(), time.Now())))
	for _, a := range []ca.Authority{old, next} {
		if _, err := req.Verify(check.Must(a.Roots(t.Context())), chain, time.Now()); err != nil {
			t.Error(err)
		}
	}
	if _, err := f.CrossSign(keyless, old.Root(), time.Now()); !errors.Is(err, provider.ErrCrossSign) || next.Capabilities().CrossSign {
		t.Errorf("without the root's key: error %v", err)
	}
}

func TestConfig(t *testing.T) {
	for text, want := range map[string]string{
		`provider = "step-ca"`:                         `"step_ca"`,
		`provider = "vault"`:                           "requires a vault {} block",
		`vault { role = "meshd" }`:                     "required when a provider block is present",
		`vault { address = "http://vault.test" }`:      "https://HOST",
		`vault { role = "pki/sign/meshd" }`:            "without its path",
		`vault { token_file = "hvs.secret" }`:          "absolute file path",
		`step_ca { provisioner = "meshd" }`:            "password_file",
		`files { key_file = "/etc/meshd/issuer.key" }`: "cert_file",
	} {
		err := manifest.DecodeConfig("server.hcl", []byte(text), new(provider.Config))
		if err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("%s: error %v, want %q", text, err, want)
		}
	}
}
