package oidc

import (
	"bytes"
	"cmp"
	"context"
	"crypto/tls"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net/http"
	"strings"
	"time"

	"github.com/meshd/meshd/internal/credential"
	"github.com/meshd/meshd/internal/httpfetch"
)

const (
	discoveryPath = "/.well-known/openid-configuration"
	keepDiscovery = 10 * time.Minute
	callTimeout   = 5 * time.Second
	maxAnswer     = 1 << 20
)

// endpoints holds the provider's metadata (OpenID Connect Discovery, section 3), and what is needed to connect to it.
type endpoints struct {
	Issuer        string   `json:"issuer"`
	Authorization string   `json:"authorization_endpoint"`
	Token         string   `json:"token_endpoint"`
	Keys          string   `json:"jwks_uri"`
	Device        string   `json:"device_authorization_endpoint"`
	UserInfo      string   `json:"userinfo_endpoint"`
	Scopes        []string `json:"scopes_supported"`
	AuthMethods   []string `json:"token_endpoint_auth_methods_supported"`

	roots     []byte // PEM
	transport httpfetch.Transport
	fetched   time.Time
}

// discover fetches the provider's metadata. It runs at login rather than at startup, so that a server never waits for the provider.
func (p *Provider) discover(ctx context.Context) (*endpoints, error) {
	if e := p.known.Load(); e != nil && time.Since(e.fetched) < keepDiscovery {
		return e, nil
	}
	roots, err := p.config.roots()
	if err != nil {
		return nil, unavailable(err)
	}
	trust := &tls.Config{MinVersion: tls.VersionTLS12, RootCAs: credential.InlineRoots(string(roots))}
	e := &endpoints{roots: roots, fetched: time.Now(), transport: httpfetch.Transport{TLS: trust}}
	if err := e.get(ctx, strings.TrimSuffix(p.config.Issuer, "/")+discoveryPath, "", e); err != nil {
		return nil, unavailable(err)
	}
	if e.Issuer != p.config.Issuer {
		return nil, unavailable(fmt.Errorf("it identifies itself as %.200q, but oidc.issuer is %q", e.Issuer, p.config.Issuer))
	}
	for _, address := range []string{e.Authorization, e.Token, e.Keys} {
		if !isHTTPS(address) {
			return nil, unavailable(fmt.Errorf("its endpoint %.200q is not an https:// URL", address))
		}
	}
	p.known.Store(e)
	return e, nil
}

// refusal is an unsuccessful response, which may be an OAuth error (RFC 6749, section 5.2).
type refusal struct {
	Code        string `json:"error"`
	Description string `json:"error_description"`
	status      int
}

func (r *refusal) Error() string {
	if r.Code == "" {
		return fmt.Sprintf("HTTP status %d", r.status)
	}
	return fmt.Sprintf("the provider returned %.300q", strings.TrimSuffix(r.Code+": "+r.Description, ": "))
}

// refusalIn returns the refusal that err wraps, or an empty one.
func refusalIn(err error) *refusal {
	r, _ := errors.AsType[*refusal](err)
	return cmp.Or(r, &refusal{})
}

// send makes a request with limits on its time and size, and returns the response body. Any status but 200 is a refusal, so
// credentials never follow a redirect.
func (e *endpoints) send(req *http.Request) ([]byte, error) {
	if !isHTTPS(req.URL.String()) {
		return nil, errors.New("the endpoint is not an https:// URL")
	}
	ctx, cancel := context.WithTimeout(req.Context(), callTimeout)
	defer cancel()
	req.Header.Set("Accept", "application/json")
	resp, err := e.transport.RoundTrip(req.WithContext(ctx))
	if err != nil {
		return nil, err
	}
	defer resp.Body.Close() //nolint:errcheck // it was only read
	body, err := httpfetch.ReadBody(resp, maxAnswer)
	if resp.StatusCode != http.StatusOK {
		refused := &refusal{status: resp.StatusCode}
		_ = json.Unmarshal(body, refused) // otherwise, the status is all that is known
		return nil, refused
	}
	return body, err
}

type roundTripper func(*http.Request) (*http.Response, error)

func (f roundTripper) RoundTrip(req *http.Request) (*http.Response, error) { return f(req) }

// httpClient returns a client for package oauth2 whose requests get ctx, and pass through prepare and send.
func (e *endpoints) httpClient(ctx context.Context, prepare func(*http.Request)) *http.Client {
	return &http.Client{Transport: roundTripper(func(req *http.Request) (*http.Response, error) {
		req = req.Clone(ctx)
		prepare(req)
		body, err := e.send(req)
		if err != nil {
			return nil, err
		}
		return &http.Response{StatusCode: http.StatusOK, Body: io.NopCloser(bytes.NewReader(body))}, nil
	})}
}

// get fetches a JSON document. accessToken may be empty.
func (e *endpoints) get(ctx context.Context, address, accessToken string, out any) error {
	req, err := http.NewRequestWithContext(ctx, http.MethodGet, address, nil)
	if err != nil {
		return fmt.Errorf("its endpoint %.200q is not an https:// URL", address)
	}
	if accessToken != "" {
		req.Header.Set("Authorization", "Bearer "+accessToken)
	}
	body, err := e.send(req)
	if err != nil {
		return fmt.Errorf("%.200s: %w", address, err)
	}
	if err := json.Unmarshal(body, out); err != nil {
		return fmt.Errorf("%.200s: read the response: %w", address, err)
	}
	return nil
}
