// Package oidc authenticates users with an OpenID Connect provider, using the authorization code flow with PKCE or the device
// flow. The server redeems the code itself, so the client secret and the provider's tokens never leave it, callers cannot
// supply an ID token, and a web page talks only to its own origin. No state is stored between the steps of a login.
//
// All errors except ErrPending and ErrSlowDown are *client.Error.
package oidc

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"regexp"
	"slices"
	"strings"
	"sync/atomic"
	"time"

	"golang.org/x/oauth2"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/server/attest"
	"github.com/meshd/meshd/server/client"
)

// Errors that tell a device to poll again.
var (
	ErrPending  = errors.New("the user has not confirmed the login yet")
	ErrSlowDown = fmt.Errorf("%w, and the provider is being polled too often", ErrPending)
)

var (
	// pkce matches a valid verifier or challenge (RFC 7636, section 4).
	pkce = regexp.MustCompile(`^[A-Za-z0-9._~-]{43,128}$`)
	// loopback is where meshctl listens, on any port (RFC 8252, section 7.3).
	loopback = regexp.MustCompile(`^http://(127\.0\.0\.1|localhost):[0-9]{1,5}/callback$`)
)

const separateClient = "; some providers require a separate client for the device flow (oidc.device_client_id)"

// Provider is a client for one OpenID Connect provider. It is safe for concurrent use.
type Provider struct {
	config  Config
	checker *attest.Checker
	known   atomic.Pointer[endpoints]
	callers callers

	rejected [2]atomic.Pointer[rejectedSecret] // by the flow that owns the client
}

// New returns the Provider for a valid configuration, or nil if config is nil.
func New(config *Config) *Provider {
	if config == nil {
		return nil
	}
	return &Provider{config: *config, checker: attest.New()}
}

// Issuer returns the provider's URL.
func (p *Provider) Issuer() string { return p.config.Issuer }

// TokenTTL returns how long a login lasts.
func (p *Provider) TokenTTL() time.Duration { return cmp.Or(p.config.TokenTTL.Std(), defaultTTL) }

// begin validates the start of a login, and returns the client for it.
func (p *Provider) begin(ctx context.Context, f flow, start client.LoginStart) (*oauthClient, error) {
	if !pkce.MatchString(start.CodeChallenge) {
		return nil, invalid("code_challenge", "must be the SHA-256 of the verifier in base64url, without padding")
	}
	return p.newClient(ctx, f)
}

// redirect validates a redirect URI, and returns it as it is registered with the provider. Entra ID accepts http:// only for localhost.
func (p *Provider) redirect(uri string) (string, error) {
	const numeric, named = "http://127.0.0.1:", "http://localhost:"
	if !loopback.MatchString(uri) && !slices.Contains(p.config.RedirectURIs, uri) {
		return "", invalid("redirect_uri", fmt.Sprintf("%.200q is not allowed: add it to oidc.redirect_uris in server.hcl, and register it with the provider", uri))
	}
	rest, isNumeric := strings.CutPrefix(uri, numeric)
	if isNumeric && slices.ContainsFunc(p.config.RedirectURIs, func(listed string) bool { return strings.HasPrefix(listed, named) }) {
		return named + rest, nil
	}
	return uri, nil
}

// Start starts a browser login, and returns the URL to open.
func (p *Provider) Start(ctx context.Context, start client.LoginStart) (client.LoginPrompt, error) {
	redirect, err := p.redirect(start.RedirectURI)
	if err != nil {
		return client.LoginPrompt{}, err
	}
	if start.State == "" {
		return client.LoginPrompt{}, invalid("state", "missing: send a random string, and verify it when the browser is redirected back")
	}
	c, err := p.begin(ctx, browserFlow, start)
	if err != nil {
		return client.LoginPrompt{}, err
	}
	c.RedirectURL = redirect
	return client.LoginPrompt{URL: c.authorizationURL(ctx, start.State, start.CodeChallenge)}, nil
}

// StartDevice starts a device login, and returns a code for the user to confirm on another device.
func (p *Provider) StartDevice(ctx context.Context, start client.LoginStart) (client.LoginPrompt, error) {
	const otherwise = "enable the device flow for the client, or repeat the login with --oidc --device=false and forward its callback port with ssh -L"
	c, err := p.begin(ctx, deviceFlow, start)
	if err != nil {
		return client.LoginPrompt{}, err
	}
	if c.provider.Device == "" {
		return client.LoginPrompt{}, &client.Error{Code: client.CodeNotFound, Message: "the OIDC provider does not support the device flow", Next: otherwise}
	}
	resp, err := c.authorizeDevice(ctx, start.CodeChallenge)
	if err != nil {
		p.recordVerdict(ctx, deviceFlow, c, err) // success proves nothing, because Dex checks the secret later
		failure := unavailable(err)
		switch refusalIn(err).Code {
		case "":
		case "invalid_scope":
			failure.Message += "; oidc.scopes must list only scopes that the client has"
		case "invalid_client":
			failure.Message += separateClient
		default:
			failure.Message, failure.Next = failure.Message+separateClient, otherwise
		}
		return client.LoginPrompt{}, failure
	}
	prompt := client.LoginPrompt{
		URL: cmp.Or(resp.VerificationURIComplete, resp.VerificationURI), UserCode: resp.UserCode, DeviceCode: resp.DeviceCode,
		Interval: cmp.Or(int(resp.Interval), 5), ExpiresIn: int(max(time.Until(resp.Expiry), 0).Round(time.Second).Seconds()),
	}
	if !isHTTPS(prompt.URL) || prompt.DeviceCode == "" || catalog.CheckDescription(prompt.UserCode) != nil {
		return client.LoginPrompt{}, unavailable(errors.New("its device authorization response must contain a device code, a user code and an https:// verification URL"))
	}
	return prompt, nil
}

// Finish redeems a code, and returns the user who logged in.
func (p *Provider) Finish(ctx context.Context, grant client.LoginGrant) (_ Person, err error) {
	f, nonce, redirect := deviceFlow, "", ""
	switch {
	case !pkce.MatchString(grant.CodeVerifier):
		return Person{}, invalid("code_verifier", "must be the verifier (43 to 128 characters) for the challenge that started the login")
	case (grant.Code == "") == (grant.DeviceCode == ""):
		return Person{}, invalid("code", "send either code or device_code")
	case grant.Code != "":
		if redirect, err = p.redirect(grant.RedirectURI); err != nil {
			return Person{}, err
		}
		f, nonce = browserFlow, client.CodeChallenge(grant.CodeVerifier)
	}
	c, err := p.newClient(ctx, f)
	if err != nil {
		return Person{}, err
	}
	c.RedirectURL = redirect
	token, err := authenticated(ctx, c, oauth2.AuthStyleInHeader, func(ctx context.Context) (*oauth2.Token, error) {
		if f == deviceFlow {
			return c.pollDevice(ctx, grant.DeviceCode, grant.CodeVerifier)
		}
		return c.Exchange(ctx, grant.Code, oauth2.VerifierOption(grant.CodeVerifier))
	})
	p.recordVerdict(ctx, f, c, err)
	if err == nil {
		return p.identify(ctx, c, token, nonce)
	}
	switch r := refusalIn(err); r.Code {
	case "authorization_pending":
		return Person{}, ErrPending
	case "slow_down":
		return Person{}, ErrSlowDown
	case "invalid_grant", "access_denied", "expired_token", "authorization_declined":
		return Person{}, refused("%v", r)
	case "invalid_client":
		if f == deviceFlow {
			err = fmt.Errorf("%w%s", err, separateClient)
		}
	}
	return Person{}, unavailable(err)
}

func invalid(field, problem string) error {
	return &client.Error{Code: client.CodeInvalid, Message: "invalid login", Fields: []client.Field{{Field: field, Problem: problem}}}
}

func refused(format string, args ...any) error {
	return &client.Error{Code: client.CodeUnauthorized, Message: "login rejected: " + fmt.Sprintf(format, args...), Next: "log in again"}
}

func unavailable(err error) *client.Error {
	return &client.Error{
		Code: client.CodeUnavailable, Message: "cannot use the OIDC provider: " + err.Error(),
		Next: "check the provider and the oidc block in server.hcl; API tokens and the admin socket still work",
	}
}
