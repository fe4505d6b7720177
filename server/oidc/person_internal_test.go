package oidc

import (
	"strings"
	"testing"

	"github.com/meshd/meshd/server/attest"
)

func TestGoogleGroups(t *testing.T) {
	for token, want := range map[string]string{
		`{"email": "ada@example.com", "email_verified": true, "hd": "example.com"}`:  "ada@example.com example.com",
		`{"email": "ada@gmail.com", "email_verified": true}`:                         "ada@gmail.com",
		`{"email": "ada@example.com", "email_verified": true}`:                       "",
		`{"email": "ada@example.com", "email_verified": false, "hd": "example.com"}`: "",
		`{"email": "ada@gmail.com"}`:                                                 "",
	} {
		claims, err := attest.ParseClaims([]byte(token))
		if got := strings.Join(New(&Config{Issuer: googleIssuer}).groups(claims), " "); err != nil || got != want {
			t.Errorf("%s: %q, %v; want %q", token, got, err, want)
		}
		if got := New(&Config{Issuer: "https://login.example.com"}).groups(claims); got != nil {
			t.Errorf("%s from another provider: %q", token, got)
		}
	}
}
