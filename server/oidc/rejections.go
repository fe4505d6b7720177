package oidc

import (
	"context"
	"crypto/rand"
	"crypto/sha256"
	"net/http"

	"golang.org/x/oauth2"

	"github.com/meshd/meshd/internal/rejection"
)

// rejectedSecret records that the provider rejected one version of a client secret.
type rejectedSecret struct {
	hash [sha256.Size]byte
	err  error
}

// rejectsClient reports whether an error means that client authentication failed (RFC 6749, section 5.2).
func rejectsClient(err error) bool {
	r := refusalIn(err)
	pending := r.Code == "authorization_pending" // Dex sends this with status 401

	return r.Code == "invalid_client" || r.status == http.StatusUnauthorized && !pending
}

// recordVerdict records whether the provider accepted a client's secret in a call that returned err.
func (p *Provider) recordVerdict(ctx context.Context, f flow, c *oauthClient, err error) {
	if f == deviceFlow && p.config.DeviceClientID == "" {
		f = browserFlow

		// Providers also reject a valid client that can't use the device flow. Redeeming a bogus code tests only the secret.
		if rejectsClient(err) {
			_, err = authenticated(ctx, c, oauth2.AuthStyleInHeader, func(ctx context.Context) (*oauth2.Token, error) {
				return c.Exchange(ctx, rand.Text())
			})
		}
	}

	if err == nil {
		p.rejected[f].Store(nil)
	} else if rejectsClient(err) {
		p.rejected[f].Store(&rejectedSecret{hash: sha256.Sum256([]byte(c.ClientSecret)), err: err})
	}
}

// Rejections returns the client secrets that the provider has rejected, by setting. A rejection lasts until the
// secret is replaced or accepted.
func (p *Provider) Rejections() map[string]*rejection.Error {
	all := map[string]*rejection.Error{}

	for _, f := range []flow{browserFlow, deviceFlow} {
		rejected := p.rejected[f].Load()
		if rejected == nil {
			continue
		}

		_, secret, err := p.config.credentials(f)
		if err == nil && sha256.Sum256([]byte(secret)) != rejected.hash {
			continue
		}

		id, file, setting := p.config.clientOf(f)
		held := rejection.Credential{Verifier: "the OIDC provider", Noun: "client secret", Setting: setting, File: file}
		all[setting] = held.Rejected(rejected.err, "users cannot log in through client "+id)
	}

	return all
}
