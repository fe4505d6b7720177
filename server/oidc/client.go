package oidc

import (
	"context"
	"net/http"
	"net/url"
	"slices"
	"time"

	"golang.org/x/oauth2"
	"golang.org/x/oauth2/clientcredentials"
)

// separateHostTimeout limits a request to an authorization endpoint on its own host. It is short because a firewall may let only browsers
// reach that host.
const separateHostTimeout = 2 * time.Second

type flow int

const (
	browserFlow flow = iota
	deviceFlow
)

// oauthClient is the registered OAuth client, for one step of a login.
type oauthClient struct {
	oauth2.Config
	provider *endpoints
	// optionalGroups is true if the last scope is groups, and the operator didn't ask for it. Keycloak advertises the scopes of all
	// its clients, so this client may not have it.
	optionalGroups bool
}

func (p *Provider) newClient(ctx context.Context, f flow) (*oauthClient, error) {
	e, err := p.discover(ctx)
	if err != nil {
		return nil, err
	}
	c := &oauthClient{provider: e, Config: oauth2.Config{
		Scopes: p.config.Scopes, Endpoint: oauth2.Endpoint{AuthURL: e.Authorization, TokenURL: e.Token, DeviceAuthURL: e.Device},
	}}
	if c.ClientID, c.ClientSecret, err = p.config.credentials(f); err != nil {
		return nil, unavailable(err)
	}
	if c.Scopes == nil {
		if c.Scopes = []string{"email", "profile"}; slices.Contains(e.Scopes, "groups") {
			c.Scopes, c.optionalGroups = append(c.Scopes, "groups"), true
		}
	}
	if !slices.Contains(c.Scopes, "openid") {
		c.Scopes = append([]string{"openid"}, c.Scopes...)
	}
	return c, nil
}

func (c *oauthClient) dropGroups() { c.Scopes, c.optionalGroups = c.Scopes[:len(c.Scopes)-1], false }

// withChallenge returns the PKCE parameters. Only the user's client knows the verifier, so oauth2.S256ChallengeOption doesn't apply.
func withChallenge(challenge string, more ...oauth2.AuthCodeOption) []oauth2.AuthCodeOption {
	return append(more, oauth2.SetAuthURLParam("code_challenge", challenge), oauth2.SetAuthURLParam("code_challenge_method", "S256"))
}

// authorizationURL returns the page where a browser login starts.
func (c *oauthClient) authorizationURL(ctx context.Context, state, challenge string) string {
	nonce := oauth2.SetAuthURLParam("nonce", challenge) // binds the code to the verifier even at a provider that ignores PKCE
	if c.optionalGroups && c.rejectsScopes(ctx, c.AuthCodeURL(state, withChallenge(challenge, nonce, oauth2.SetAuthURLParam("prompt", "none"))...)) {
		c.dropGroups()
	}
	return c.AuthCodeURL(state, withChallenge(challenge, nonce)...)
}

// rejectsScopes reports whether an authorization request would send the browser back with invalid_scope.
func (c *oauthClient) rejectsScopes(ctx context.Context, address string) bool {
	timeout := separateHostTimeout
	if sameHost(address, c.provider.Token) || sameHost(address, c.provider.Issuer) {
		timeout = callTimeout
	}

	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()

	req, err := http.NewRequestWithContext(ctx, http.MethodGet, address, nil)
	if err != nil {
		return false
	}
	resp, err := c.provider.transport.RoundTrip(req)
	if err != nil {
		return false
	}
	defer resp.Body.Close() //nolint:errcheck // only the header is needed
	back, err := resp.Location()
	return err == nil && back.Query().Get("error") == "invalid_scope"
}

func sameHost(a, b string) bool {
	first, firstErr := url.Parse(a)
	second, secondErr := url.Parse(b)

	return firstErr == nil && secondErr == nil && first.Host == second.Host
}

// authorizeDevice starts a device login. It prefers to send the secret in the form, because Dex ignores the header here, and then
// fails only after the user has logged in.
func (c *oauthClient) authorizeDevice(ctx context.Context, challenge string) (*oauth2.DeviceAuthResponse, error) {
	resp, err := authenticated(ctx, c, oauth2.AuthStyleInParams, func(ctx context.Context) (*oauth2.DeviceAuthResponse, error) {
		options := withChallenge(challenge)
		if c.ClientSecret != "" && c.Endpoint.AuthStyle == oauth2.AuthStyleInParams {
			options = append(options, oauth2.SetAuthURLParam("client_secret", c.ClientSecret))
		}
		return c.DeviceAuth(ctx, options...)
	})
	if c.optionalGroups && refusalIn(err).Code == "invalid_scope" {
		c.dropGroups()
		return c.authorizeDevice(ctx, challenge)
	}
	return resp, err
}

// pollDevice asks once whether the user has confirmed a device. oauth2's DeviceAccessToken would block until then, but each poll may
// reach a different server. Package clientcredentials supports other grant types.
func (c *oauthClient) pollDevice(ctx context.Context, code, verifier string) (*oauth2.Token, error) {
	poll := clientcredentials.Config{
		ClientID: c.ClientID, ClientSecret: c.ClientSecret, TokenURL: c.Endpoint.TokenURL, AuthStyle: c.Endpoint.AuthStyle,
		EndpointParams: url.Values{"grant_type": {"urn:ietf:params:oauth:grant-type:device_code"}, "device_code": {code}, "code_verifier": {verifier}},
	}
	return poll.Token(ctx)
}

// authenticated makes a call with each authentication method until the provider accepts the client. A provider may advertise two, but
// allow each client only one. oauth2.AuthStyleAutoDetect retries after any error, which would send each pending poll twice.
func authenticated[T any](ctx context.Context, c *oauthClient, preferred oauth2.AuthStyle, call func(context.Context) (T, error)) (out T, err error) {
	ctx = context.WithValue(ctx, oauth2.HTTPClient, c.provider.httpClient(ctx, c.addCredentials))
	for _, c.Endpoint.AuthStyle = range c.authStyles(preferred) {
		out, err = call(ctx)
		if !rejectsClient(err) {
			break
		}
	}
	return out, err
}

func (c *oauthClient) authStyles(preferred oauth2.AuthStyle) []oauth2.AuthStyle {
	post, basic := slices.Contains(c.provider.AuthMethods, "client_secret_post"), slices.Contains(c.provider.AuthMethods, "client_secret_basic")
	switch {
	case c.ClientSecret == "", post && !basic:
		return []oauth2.AuthStyle{oauth2.AuthStyleInParams}
	case !post:
		return []oauth2.AuthStyle{oauth2.AuthStyleInHeader}
	case preferred == oauth2.AuthStyleInParams:
		return []oauth2.AuthStyle{preferred, oauth2.AuthStyleInHeader}
	default:
		return []oauth2.AuthStyle{preferred, oauth2.AuthStyleInParams}
	}
}

// addCredentials adds the client's credentials to a request, because oauth2's DeviceAuth omits them.
func (c *oauthClient) addCredentials(req *http.Request) {
	if c.Endpoint.AuthStyle == oauth2.AuthStyleInHeader {
		req.SetBasicAuth(url.QueryEscape(c.ClientID), url.QueryEscape(c.ClientSecret)) // RFC 6749, section 2.3.1
	}
}
