package oidc

import (
	"net/http"
	"net/url"
	"testing"
	"testing/synctest"
	"time"

	"github.com/meshd/meshd/internal/httpfetch"
)

// A slow provider must get as much time for the scope probe as for any other call, or its logins fail with invalid_scope.
func TestScopeProbeTimeout(t *testing.T) {
	for address, want := range map[string]time.Duration{
		"https://issuer.example.com/authorize":   callTimeout,
		"https://tokens.example.com/authorize":   callTimeout,
		"https://browsers.example.com/authorize": separateHostTimeout,
	} {
		synctest.Test(t, func(t *testing.T) {
			hang := func(req *http.Request) (*url.URL, error) {
				<-req.Context().Done()

				return nil, req.Context().Err()
			}
			client := &oauthClient{provider: &endpoints{
				Issuer:    "https://issuer.example.com",
				Token:     "https://tokens.example.com/token",
				transport: httpfetch.Transport{Proxy: hang},
			}}

			start := time.Now()
			if client.rejectsScopes(t.Context(), address) {
				t.Errorf("%s: a timeout counted as a rejection", address)
			}

			if waited := time.Since(start); waited != want {
				t.Errorf("%s: waited %v, want %v", address, waited, want)
			}
		})
	}
}
