// Package consulstore connects an external.Engine to the key-value store of Consul 1.14 or newer.
package consulstore

import (
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/http/httptrace"
	"net/url"
	"strings"
	"sync/atomic"
	"time"

	"github.com/hashicorp/consul/api"

	"github.com/meshd/meshd/internal/rejection"
	"github.com/meshd/meshd/server/store"
	"github.com/meshd/meshd/server/store/external"
)

const (
	// sessionTTL is the shortest TTL that Consul allows. Consul may take up to twice as long to expire a session.
	sessionTTL = 10 * time.Second
	// lockDelay gives a leader whose session was destroyed time to notice. Its writes fail immediately.
	lockDelay      = time.Second
	connectTimeout = 3 * time.Second
	// maxBody is Consul's default size limit for a transaction. For a larger one, Consul may close the connection without responding.
	maxBody = 512 << 10

	tokenHeader = "X-Consul-Token" //nolint:gosec // a header name, not a credential
	// placeholderToken is never sent. Without a token, Consul's client reads CONSUL_HTTP_TOKEN_FILE,
	// and fails if that file is gone.
	placeholderToken = "placeholder"
)

// Config configures the connection to one Consul agent or server.
type Config struct {
	// URL is http://host:port or https://host:port. TLS applies to the latter.
	URL string
	TLS *tls.Config
	// Prefix is put before every key.
	Prefix string
	// Token is called for each request; nil if Consul has no ACLs.
	Token func() string
	// TokenFile and CertificateFile are only used to describe a rejection.
	TokenFile, CertificateFile string
}

// Endpoint is a client for one Consul agent or server.
type Endpoint struct {
	config    Config
	client    *api.Client
	transport *http.Transport
	segment   atomic.Uint64 // newest journal segment, as of the last read
}

var _ external.Endpoint = (*Endpoint)(nil)

// New returns an endpoint that connects on first use.
func New(config Config) (*Endpoint, error) {
	e := &Endpoint{config: config, transport: &http.Transport{
		DialContext: (&net.Dialer{Timeout: connectTimeout}).DialContext, TLSClientConfig: config.TLS, TLSHandshakeTimeout: connectTimeout,
		MaxIdleConnsPerHost: 64, IdleConnTimeout: 30 * time.Second, DisableCompression: true,
	}}
	scheme, address, _ := strings.Cut(config.URL, "://")
	var err error
	transport := &tokenTransport{next: errorTransport{e.transport, config}, token: config.Token}
	e.client, err = api.NewClient(&api.Config{
		Scheme: scheme, Address: address, HttpClient: &http.Client{Transport: transport},
		Token: placeholderToken,
	})
	if err != nil {
		return nil, fmt.Errorf("create a Consul client for %s: %w", config.URL, err)
	}
	return e, nil
}

// Address implements external.Endpoint.
func (e *Endpoint) Address() string { return e.config.URL }

// Close implements external.Endpoint.
func (e *Endpoint) Close() error {
	e.transport.CloseIdleConnections()
	return nil
}

// unknownTokenError means that the token doesn't exist. A token that only lacks a permission gets the same status, but
// still works for other requests.
type unknownTokenError struct{ error }

// Unwrap returns the cause.
func (u unknownTokenError) Unwrap() error { return u.error }

// tokenTransport adds the token to each request, and backs off while Consul doesn't know that token.
type tokenTransport struct {
	next   http.RoundTripper
	token  func() string // nil if Consul has no ACLs
	logins external.LoginBackoff
}

// RoundTrip implements http.RoundTripper.
func (x *tokenTransport) RoundTrip(r *http.Request) (*http.Response, error) {
	r = r.Clone(r.Context())
	if x.token == nil {
		r.Header.Del(tokenHeader) // the placeholder
		return x.next.RoundTrip(r)
	}

	token := x.token()
	if err := x.logins.Admit(token); err != nil {
		return nil, err
	}

	r.Header.Set(tokenHeader, token)
	response, err := x.next.RoundTrip(r)

	if _, unknown := errors.AsType[unknownTokenError](err); unknown {
		x.logins.Reject(token, err)
	} else if r.Context().Err() == nil {
		x.logins.Clear(token)
	}

	return response, err
}

// errorTransport translates failures into the errors of external.Endpoint. Consul's client exposes neither a transaction's HTTP status nor
// whether it was sent.
type errorTransport struct {
	next   http.RoundTripper
	config Config
}

// RoundTrip implements http.RoundTripper.
func (x errorTransport) RoundTrip(r *http.Request) (*http.Response, error) {
	if r.ContentLength > maxBody {
		return nil, fmt.Errorf("%w: %d bytes, but Consul's limit is %d", store.ErrTooLarge, r.ContentLength, maxBody)
	}
	var connected atomic.Bool
	trace := &httptrace.ClientTrace{GotConn: func(httptrace.GotConnInfo) { connected.Store(true) }}
	r = r.WithContext(httptrace.WithClientTrace(r.Context(), trace))
	answer, err := x.next.RoundTrip(r)
	err = x.config.credentials().Classify(err, 0)
	switch {
	case err != nil && !connected.Load():
		return nil, external.Unsent(err)
	case err != nil:
		return nil, err
	case answer.StatusCode == http.StatusOK, answer.StatusCode == http.StatusNotFound, answer.StatusCode == http.StatusConflict:
		return answer, nil
	}
	body, _ := io.ReadAll(io.LimitReader(answer.Body, 512)) // the status is enough if this fails
	_ = answer.Body.Close()                                 // read-only
	text := strings.TrimSpace(string(body))
	err = fmt.Errorf("%s: %s", answer.Status, text)
	switch {
	case answer.StatusCode == http.StatusForbidden && strings.Contains(text, "ACL not found"):
		return nil, unknownTokenError{x.config.denied(text)}
	case answer.StatusCode == http.StatusForbidden:
		return nil, x.config.denied(text)
	case answer.StatusCode == http.StatusRequestEntityTooLarge:
		return nil, fmt.Errorf("%w: %s; use Consul 1.14 or newer, with limits.txn_max_req_len and kv_max_value_size at their defaults or above", store.ErrTooLarge, text)
	case answer.StatusCode == http.StatusTooManyRequests, strings.HasSuffix(text, "No cluster leader"):
		return nil, external.Unsent(err)
	case strings.Contains(text, "rate limit exceeded"): // the leader's limiter responds with 503, before it applies anything
		return nil, external.Unsent(err)
	default:
		return nil, err
	}
}

func (c Config) credentials() rejection.Client {
	return rejection.Client{
		Verifier: "Consul", Block: "store.consul", TokenFile: c.TokenFile, CertificateFile: c.CertificateFile,
		Needs: "write access to the key_prefix and to sessions",
	}
}

func (c Config) denied(text string) error {
	err := fmt.Errorf("%w: %s; the token in token_file needs write access to the key_prefix and to sessions", store.ErrUnusable, text)
	return c.credentials().Classify(err, http.StatusForbidden)
}

// plain strips the URL from an error, because the engine already names the endpoint.
func plain(err error) error {
	if wrapped, ok := errors.AsType[*url.Error](err); ok {
		return wrapped.Err
	}
	return err
}

func writing(ctx context.Context) *api.WriteOptions { return new(api.WriteOptions).WithContext(ctx) }

// Grant implements external.Endpoint. The session has no health check, because the Consul agent may fail while this server continues with
// another.
func (e *Endpoint) Grant(ctx context.Context) (string, time.Duration, error) {
	id, _, err := e.client.Session().CreateNoChecks(&api.SessionEntry{
		Name: "meshd server", TTL: sessionTTL.String(), LockDelay: lockDelay, Behavior: api.SessionBehaviorDelete,
	}, writing(ctx))
	return id, sessionTTL, plain(err)
}

// Renew implements external.Endpoint.
func (e *Endpoint) Renew(ctx context.Context, lease string) error {
	session, _, err := e.client.Session().Renew(lease, writing(ctx))
	if err == nil && session == nil {
		return external.ErrLeaseLost
	}
	return plain(err)
}

// Revoke implements external.Endpoint.
func (e *Endpoint) Revoke(ctx context.Context, lease string) error {
	_, err := e.client.Session().Destroy(lease, writing(ctx))
	return plain(err)
}
