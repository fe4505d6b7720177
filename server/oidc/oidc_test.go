package oidc_test

import (
	"errors"
	"net/http"
	"net/http/httptest"
	"net/url"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"testing/synctest"

	"github.com/meshd/meshd/server/attest/attesttest"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/oidc"
	"github.com/meshd/meshd/server/oidc/oidctest"
	"github.com/meshd/meshd/tests/testutil/check"
)

func TestMistakesInTheConfiguration(t *testing.T) {
	provider, err := oidctest.Start(t.TempDir())
	if err != nil {
		t.Fatal(err)
	}
	defer provider.Close()
	for want, mistake := range map[string]func(*oidc.Config){
		"https://":             func(c *oidc.Config) { c.Issuer = strings.Replace(c.Issuer, "https", "http", 1) },
		"without /.well":       func(c *oidc.Config) { c.Issuer += "/.well-known/openid-configuration" },
		"identifies itself as": func(c *oidc.Config) { c.Issuer += "/" },
		"404":                  func(c *oidc.Config) { c.Issuer += "/realms/typo" },
		"certificate":          func(c *oidc.Config) { c.TLSCAFile = "" },
		"invalid_client":       func(c *oidc.Config) { c.ClientSecretFile = "" },
		"client_secret_file":   func(c *oidc.Config) { c.ClientSecretFile += ".missing" },
		"token_ttl":            func(c *oidc.Config) { c.TokenTTL = 1 },
	} {
		config := *provider.Config
		mistake(&config)
		err := config.Validate()
		if err == nil {
			_, err = oidc.New(&config).Finish(t.Context(), client.LoginGrant{DeviceCode: "d", CodeVerifier: strings.Repeat("v", 43)})
		}
		if err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("error %v, want one with %q", err, want)
		}
	}
}

func TestOneAddressKeepsNobodyOut(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		p, admitted := oidc.New(&oidc.Config{}), 0
		for range 1000 {
			if _, err := p.Admit("flood"); err == nil {
				admitted++
			}
		}
		if _, err := p.Admit("person"); err != nil || admitted != 50 {
			t.Errorf("%d of the flood were admitted, and the person got %v", admitted, err)
		}
	})
}

func TestWithoutUserInfo(t *testing.T) {
	provider, err := oidctest.Start(t.TempDir())
	if err != nil {
		t.Fatal(err)
	}
	defer provider.Close()
	p, verifier := oidc.New(provider.Config), strings.Repeat("v", 43)
	for _, row := range []struct {
		status        int
		missing, name string
	}{{401, "email", "u-1"}, {401, "groups", ""}, {503, "email", ""}} {
		provider.FailUserInfo(row.status)
		provider.Issue(func(c attesttest.Claims) string { return provider.Signer.JWT(c.With(row.missing, nil)) })
		prompt, err := p.StartDevice(t.Context(), client.LoginStart{CodeChallenge: client.CodeChallenge(verifier)})
		if err != nil {
			t.Fatal(err)
		}
		provider.ServeHTTP(httptest.NewRecorder(), httptest.NewRequest(http.MethodGet, prompt.URL, nil))
		if person, err := p.Finish(t.Context(), client.LoginGrant{DeviceCode: prompt.DeviceCode, CodeVerifier: verifier}); person.Name != row.name {
			t.Errorf("%+v: %+v, %v", row, person, err)
		}
	}
}

// TestUnverifiedEmailGrantsNothing: at many providers, users can type in a colleague's address.
func TestUnverifiedEmailGrantsNothing(t *testing.T) {
	provider, err := oidctest.Start(t.TempDir())
	if err != nil {
		t.Fatal(err)
	}
	defer provider.Close()
	config := *provider.Config
	config.GroupsClaim = "email"
	p, verifier := oidc.New(&config), strings.Repeat("v", 43)
	for _, row := range []struct {
		inToken, inUserInfo any // email_verified; nil leaves it out
		granted             bool
	}{
		{true, nil, true},
		{"true", nil, true},
		{nil, true, true},
		{false, nil, false},
		{"False", nil, false},
		{0, nil, false},
		{false, true, false},
		{nil, false, false},
		{nil, nil, false},
	} {
		provider.Issue(func(c attesttest.Claims) string { return provider.Signer.JWT(c.With("email_verified", row.inToken)) })
		provider.SetUserInfo(attesttest.Claims{"email": oidctest.User}.With("email_verified", row.inUserInfo))
		prompt, err := p.StartDevice(t.Context(), client.LoginStart{CodeChallenge: client.CodeChallenge(verifier)})
		if err != nil {
			t.Fatal(err)
		}
		provider.ServeHTTP(httptest.NewRecorder(), httptest.NewRequest(http.MethodGet, prompt.URL, nil))
		person, err := p.Finish(t.Context(), client.LoginGrant{DeviceCode: prompt.DeviceCode, CodeVerifier: verifier})
		if granted := len(person.Groups) > 0; granted != row.granted || !granted && (err == nil || !strings.Contains(err.Error(), "email_verified")) {
			t.Errorf("%+v: groups %q, error %v", row, person.Groups, err)
		}
	}
}

func TestKindsOfClients(t *testing.T) {
	provider := check.Must(oidctest.Start(t.TempDir()))
	defer provider.Close()
	visit := func(address string) http.Header {
		page := httptest.NewRecorder()
		provider.ServeHTTP(page, httptest.NewRequest(http.MethodGet, address, nil))
		return page.Header()
	}
	var audience any
	provider.Issue(func(c attesttest.Claims) string {
		audience = c["aud"]
		return provider.Signer.JWT(c)
	})
	verifier := strings.Repeat("v", 43)
	start := client.LoginStart{CodeChallenge: client.CodeChallenge(verifier), State: "s", RedirectURI: "http://127.0.0.1:7409/callback"}
	for name, row := range map[string]struct {
		edit               func(*oidc.Config)
		host, deviceClient string
	}{
		"client_secret_post":     {func(c *oidc.Config) { c.ClientID = oidctest.PostClient }, "127.0.0.1", oidctest.PostClient},
		"a public device client": {func(c *oidc.Config) { c.DeviceClientID = oidctest.PublicClient }, "127.0.0.1", oidctest.PublicClient},
		"a device client with a secret": {
			func(c *oidc.Config) {
				c.DeviceClientID, c.DeviceClientSecretFile = oidctest.PostClient, c.ClientSecretFile
			}, "127.0.0.1", oidctest.PostClient,
		},
		"localhost": {func(c *oidc.Config) { c.RedirectURIs = []string{"http://localhost:7409/callback"} }, "localhost", "meshd"},
	} {
		config := *provider.Config
		row.edit(&config)
		check.NoError(t, config.Validate())
		p := oidc.New(&config)
		back := check.Must(url.Parse(visit(check.Must(p.Start(t.Context(), start)).URL).Get("Location")))
		_, err := p.Finish(t.Context(), client.LoginGrant{Code: back.Query().Get("code"), CodeVerifier: verifier, RedirectURI: start.RedirectURI})
		if err != nil || back.Hostname() != row.host || audience != config.ClientID {
			t.Errorf("%s: browser login as client %v, redirected to %s: %v", name, audience, back, err)
		}
		prompt := check.Must(p.StartDevice(t.Context(), start))
		grant := client.LoginGrant{DeviceCode: prompt.DeviceCode, CodeVerifier: verifier}
		if _, err := p.Finish(t.Context(), grant); !errors.Is(err, oidc.ErrPending) {
			t.Errorf("%s: before the user confirms: %v", name, err)
		}
		visit(prompt.URL)
		if _, err := p.Finish(t.Context(), grant); err != nil || audience != row.deviceClient {
			t.Errorf("%s: device login as client %v: %v", name, audience, err)
		}
	}
}

func TestARejectedSecretIsReportedUntilItIsReplaced(t *testing.T) {
	standIn := check.Must(oidctest.Start(t.TempDir()))
	defer standIn.Close()

	file := filepath.Join(t.TempDir(), "secret")
	for setting, configure := range map[string]func(*oidc.Config){
		"oidc.client_secret_file": func(c *oidc.Config) { c.ClientSecretFile = file },
		"oidc.device_client_secret_file": func(c *oidc.Config) {
			c.DeviceClientID, c.DeviceClientSecretFile = oidctest.PostClient, file
		},
	} {
		config := *standIn.Config
		configure(&config)
		check.NoError(t, os.WriteFile(file, []byte("revoked"), 0o600))

		provider := oidc.New(&config)
		_, err := provider.Finish(t.Context(), client.LoginGrant{DeviceCode: "d", CodeVerifier: strings.Repeat("v", 43)})

		if got := provider.Rejections(); len(got) != 1 || got[setting] == nil {
			t.Errorf("after %v: got %v, want only %s", err, got, setting)
		}

		check.NoError(t, os.WriteFile(file, []byte("replaced"), 0o600))

		if got := provider.Rejections(); len(got) > 0 {
			t.Errorf("%s was replaced, but got %v", setting, got)
		}
	}
}
