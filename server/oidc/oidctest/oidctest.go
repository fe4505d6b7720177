// Package oidctest provides a fake OpenID Connect provider with a single user who is always logged in and consents to every
// request. tests/interop/ca tests against an independent provider.
package oidctest

import (
	"crypto/rand"
	"encoding/json"
	"errors"
	"maps"
	"net/http"
	"net/http/httptest"
	"net/url"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"time"

	"github.com/meshd/meshd/ca"
	"github.com/meshd/meshd/server/attest/attesttest"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/oidc"
)

// The test user.
const (
	User  = "ada@example.com"
	Group = "Platform Team"
)

// Clients in addition to the one in Config, which must use client_secret_basic.
const (
	PublicClient = "public"
	// PostClient has the same secret, but must use client_secret_post.
	PostClient = "post"
)

const clientSecret = "a secret+with/signs"

// StandIn is a running provider. Its Client follows redirects like a browser.
type StandIn struct {
	*httptest.Server
	Config *oidc.Config
	Signer attesttest.Signer

	mu             sync.Mutex
	userInfo       attesttest.Claims
	userInfoStatus int
	issue          func(attesttest.Claims) string
	grants         map[string]url.Values // the parameters that started each pending login
}

// Start starts a StandIn, and writes the files for its Config to dir. The caller must close it.
func Start(dir string) (*StandIn, error) {
	s := &StandIn{Signer: attesttest.SharedSigner("key-1"), grants: map[string]url.Values{}}
	s.issue = s.Signer.JWT
	s.Server = httptest.NewTLSServer(s)
	s.Config = &oidc.Config{
		Issuer: s.URL, ClientID: "meshd", ClientSecretFile: filepath.Join(dir, "oidc.secret"), TLSCAFile: filepath.Join(dir, "oidc.pem"),
	}
	return s, errors.Join(
		os.WriteFile(s.Config.ClientSecretFile, []byte(clientSecret+"\n"), 0o600),
		os.WriteFile(s.Config.TLSCAFile, ca.Chain{s.Certificate()}.PEM(), 0o600))
}

// Issue sets the function that turns valid claims into an ID token.
func (s *StandIn) Issue(issue func(attesttest.Claims) string) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.issue = issue
}

// FailUserInfo makes the userinfo endpoint respond with a status and no body from now on.
func (s *StandIn) FailUserInfo(status int) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.userInfoStatus = status
}

// SetUserInfo adds claims to the response of the userinfo endpoint.
func (s *StandIn) SetUserInfo(claims attesttest.Claims) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.userInfo = claims
}

type object = attesttest.Claims

func (s *StandIn) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	s.mu.Lock()
	defer s.mu.Unlock()
	_ = r.ParseForm()
	base, code := "https://"+r.Host, rand.Text()
	if strings.Contains(r.Form.Get("scope"), "groups") { // like Keycloak, it advertises a scope that its clients don't have
		if back := r.Form.Get("redirect_uri"); back != "" {
			w.Header().Set("Location", back+"?"+url.Values{"error": {"invalid_scope"}, "state": r.Form["state"]}.Encode())
			w.WriteHeader(http.StatusFound)
		} else {
			http.Error(w, `{"error": "invalid_scope"}`, http.StatusBadRequest)
		}
		return
	}
	var answer object
	switch r.URL.Path {
	case "/.well-known/openid-configuration":
		answer = object{
			"issuer": base, "authorization_endpoint": base + "/authorize", "token_endpoint": base + "/token", "jwks_uri": base + "/keys",
			"device_authorization_endpoint": base + "/device", "userinfo_endpoint": base + "/userinfo",
			"scopes_supported": []string{"groups"}, "token_endpoint_auth_methods_supported": []string{"client_secret_basic", "client_secret_post"},
		}
	case "/keys":
		_ = json.Unmarshal([]byte(s.Signer.JWKS()), &answer) // our own JSON
	case "/userinfo":
		if s.userInfoStatus != 0 {
			w.WriteHeader(s.userInfoStatus)
			return
		}
		answer = object{"sub": "u-1", "groups": []string{Group}}
		maps.Copy(answer, s.userInfo)
	case "/authorize":
		s.grants[code] = r.Form
		w.Header().Set("Location", r.Form.Get("redirect_uri")+"?"+url.Values{"code": {code}, "state": r.Form["state"]}.Encode())
		w.WriteHeader(http.StatusFound)
	case "/device":
		r.Form.Set("pending", "true")
		s.grants[code] = r.Form
		answer = object{"device_code": code, "user_code": "ABCD-EFGH", "verification_uri": base + "/confirm?code=" + code, "interval": 1}
	case "/confirm":
		s.grants[r.Form.Get("code")].Del("pending")
	case "/token":
		if answer = s.redeem(r, base); answer["error"] != nil {
			w.WriteHeader(http.StatusBadRequest)
		}
	default:
		w.WriteHeader(http.StatusNotFound)
	}
	_ = json.NewEncoder(w).Encode(answer) // the caller may be gone
}

func (s *StandIn) redeem(r *http.Request, issuer string) object {
	code := r.Form.Get("code") + r.Form.Get("device_code")
	begun := s.grants[code]
	id, secret, basic := r.BasicAuth()
	valid := id == "meshd" && secret == url.QueryEscape(clientSecret)
	if !basic {
		id, secret = r.Form.Get("client_id"), r.Form.Get("client_secret")
		valid = id == PublicClient && secret == "" || id == PostClient && secret == clientSecret
	}
	switch {
	case !valid:
		return object{"error": "invalid_client"}
	case basic && r.Form.Has("client_id"): // as strict providers do
		return object{"error": "invalid_request", "error_description": "the client is named twice"}
	case begun.Get("code_challenge") != client.CodeChallenge(r.Form.Get("code_verifier")), begun.Get("redirect_uri") != r.Form.Get("redirect_uri"):
		return object{"error": "invalid_grant"}
	case begun.Has("pending"):
		return object{"error": "authorization_pending"}
	}
	delete(s.grants, code)
	return object{"access_token": rand.Text(), "id_token": s.issue(object{
		"iss": issuer, "aud": id, "sub": "u-1", "exp": time.Now().Add(time.Hour).Unix(), "nonce": begun.Get("nonce"),
		"email": User, "email_verified": true, "name": "Ada Lovelace", "groups": []string{Group, "everyone"},
	})}
}
