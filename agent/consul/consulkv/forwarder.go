// Package consulkv forwards KV, session and transaction requests to Consul, and does for sessions what the host's Consul agent did: it gives
// them a node, and ends them when the host dies or one of their checks fails. See agent/consul/DESIGN.md.
package consulkv

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"maps"
	"net/http"
	"net/http/httputil"
	"net/url"
	"strings"
	"sync"

	"github.com/meshd/meshd/agent/statedir"
	"github.com/meshd/meshd/internal/changes"
	"github.com/meshd/meshd/internal/platform/consul"
	"github.com/meshd/meshd/internal/rejection"
)

// via marks forwarded requests, to detect loops.
const via = "1.1 meshd"

// Host provides the parts of the agent that a Forwarder depends on.
type Host struct {
	Log  *slog.Logger
	Dir  statedir.Dir
	Node string
	// Address returns the host's IP address, or "" if it isn't known yet.
	Address func() string
	// Checks returns the Consul status of the host's checks in a namespace, by check ID. ChecksChanged announces new results.
	Checks        func(namespace string) map[string]string
	ChecksChanged changes.Source
	// Report shows a problem in meshctl check for a while.
	Report func(problem string)
}

// A Forwarder serves /v1/kv, /v1/session and /v1/txn.
type Forwarder struct {
	cfg  Config
	host Host
	// clients carries the clients' requests, and own carries the agent's.
	clients, own http.RoundTripper

	mu       sync.Mutex
	sessions map[string]*session // by ID
}

// New returns a Forwarder for a valid Config.
func New(cfg Config, host Host) *Forwarder {
	f := &Forwarder{cfg: cfg, host: host, sessions: map[string]*session{}}
	if len(cfg.Servers) == 0 {
		f.clients, f.own = cfg.Transport(), cfg.Transport()
	} else {
		f.clients = newFailover(cfg, host.Log)
		f.own = f.clients
	}
	return f
}

// Serve responds to a request and returns the status. token, which may be empty, replaces all tokens in the request.
func (f *Forwarder) Serve(w http.ResponseWriter, req *http.Request, token string) (status int) {
	if req.Header.Get("Via") == via {
		return failure(http.StatusLoopDetected, "consul_api.kv points to a meshd agent: specify the address of a Consul agent").send(w)
	}
	req = outbound(req, token)
	if strings.HasPrefix(req.URL.Path, "/v1/session/") {
		return f.serveSession(req).send(w)
	}
	forward := httputil.ReverseProxy{
		Transport: f.clients, Rewrite: func(*httputil.ProxyRequest) {},
		ErrorLog:       slog.NewLogLogger(f.host.Log.Handler(), slog.LevelDebug),
		ModifyResponse: func(resp *http.Response) error { status = resp.StatusCode; return nil },
		ErrorHandler: func(w http.ResponseWriter, _ *http.Request, err error) {
			status = f.unreachable(req, err).send(w)
		},
	}
	forward.ServeHTTP(w, req)
	return status
}

// outbound returns the request to send to Consul.
func outbound(req *http.Request, token string) *http.Request {
	req = req.Clone(req.Context())
	query := req.URL.Query() // drops what it can't parse, which could hide a token
	query.Del("token")
	req.URL.RawQuery = query.Encode()
	if strings.HasPrefix(strings.ToLower(req.Header.Get("Authorization")), "bearer") {
		req.Header.Del("Authorization")
	}
	if req.Header.Del(consul.TokenHeader); token != "" {
		req.Header.Set(consul.TokenHeader, token)
	}
	req.Header.Del("Accept-Encoding") // the agent reads sessions and errors
	req.Header.Set("Via", via)
	return req
}

// A reply is a complete response from Consul, or one that explains why there is none.
type reply struct {
	status int
	header http.Header
	body   []byte
}

func failure(status int, format string, args ...any) reply {
	header := http.Header{"Content-Type": {"text/plain; charset=utf-8"}, "X-Content-Type-Options": {"nosniff"}}
	return reply{status, header, fmt.Appendf(nil, format, args...)}
}

func (f *Forwarder) unreachable(req *http.Request, err error) reply {
	certificate := rejection.Certificate("Consul", "consul_api.kv.certificate_file", f.cfg.CertificateFile)
	if rejected := rejection.In(certificate.ClassifyTLS(err)); rejected != nil {
		f.host.Report(rejected.Problem())
		return failure(http.StatusBadGateway, "%s: %s", rejected.Summary, rejected.Reason)
	}
	if !errors.Is(req.Context().Err(), context.Canceled) {
		f.host.Report("Consul is not responding at the addresses in consul_api.kv, so keys and locks don't work on this host: check that Consul's client_addr is reachable from here")
	}
	return failure(http.StatusBadGateway, "the Consul agent in consul_api.kv is not responding: %v", err)
}

func (r reply) ok() bool { return r.status == http.StatusOK }

func (r reply) String() string { return fmt.Sprintf("%d %.200s", r.status, r.body) }

func (r reply) send(w http.ResponseWriter) int {
	maps.Copy(w.Header(), r.header)
	w.Header().Del("Content-Length")
	w.WriteHeader(r.status)
	_, _ = w.Write(r.body) // the client has disconnected
	return r.status
}

func (f *Forwarder) exchange(transport http.RoundTripper, req *http.Request, body []byte) reply {
	req = req.Clone(req.Context())
	if req.Body, req.ContentLength, req.TransferEncoding = nil, int64(len(body)), nil; len(body) > 0 {
		req.Body = io.NopCloser(bytes.NewReader(body))
	}
	resp, err := transport.RoundTrip(req)
	if err != nil {
		return f.unreachable(req, err)
	}
	defer resp.Body.Close() //nolint:errcheck // only read
	data, err := io.ReadAll(resp.Body)
	if err != nil {
		return f.unreachable(req, err)
	}
	return reply{resp.StatusCode, resp.Header, data}
}

// call sends a request of the agent's own. body may be nil.
func (f *Forwarder) call(ctx context.Context, method, path string, query url.Values, token string, body map[string]any) reply {
	ctx, cancel := context.WithTimeout(ctx, responseTimeout+retryWindow)
	defer cancel()
	var data []byte
	if body != nil {
		data, _ = json.Marshal(body) // only strings and maps
	}
	req := &http.Request{Method: method, URL: &url.URL{Path: path, RawQuery: query.Encode()}, Header: http.Header{}}
	return f.exchange(f.own, outbound(req.WithContext(ctx), token), data)
}

// put is like call, with the agent's token.
func (f *Forwarder) put(ctx context.Context, path string, query url.Values, body map[string]any) reply {
	var token string
	if f.cfg.AgentTokenFile != "" {
		var err error
		if token, err = consul.ReadToken(f.cfg.AgentTokenFile); err != nil {
			return failure(http.StatusForbidden, "%v", err)
		}
	}
	return f.call(ctx, http.MethodPut, path, query, token, body)
}

// Login exchanges a workload identity for a Consul token. It returns an error only if Consul is unavailable. If Consul has no ACLs or
// rejects the identity, the token is empty.
func (f *Forwarder) Login(ctx context.Context, authMethod, jwt string) (string, error) {
	r := f.call(ctx, http.MethodPost, "/v1/acl/login", nil, "", map[string]any{"AuthMethod": authMethod, "BearerToken": jwt})
	var token struct{ SecretID string }
	switch {
	case r.ok() && json.Unmarshal(r.body, &token) == nil, r.status == http.StatusUnauthorized:
	case r.status > http.StatusInternalServerError, r.status == http.StatusTooManyRequests, notApplied.Match(r.body), maybeApplied.Match(r.body):
		return "", fmt.Errorf("log in to Consul for the task's keys: %s", r)
	default:
		r.body = bytes.ReplaceAll(r.body, []byte(jwt), []byte("***"))
		f.host.Log.WarnContext(ctx, "cannot log in to Consul for a Nomad task, so it reads keys without a token", slog.String("auth_method", authMethod), slog.String("error", r.String()))
	}
	return token.SecretID, nil
}

// KnowsToken reports whether a token is valid in Consul, whatever its permissions.
func (f *Forwarder) KnowsToken(ctx context.Context, token string) (bool, error) {
	switch r := f.call(ctx, http.MethodGet, "/v1/acl/token/self", nil, token, nil); r.status {
	case http.StatusOK, http.StatusUnauthorized: // the latter means that ACLs are disabled
		return true, nil
	case http.StatusForbidden:
		return false, nil
	default:
		return false, fmt.Errorf("look up a token in Consul: status %d", r.status)
	}
}

// Logout deletes a token that Login returned.
func (f *Forwarder) Logout(ctx context.Context, token string) {
	if r := f.call(ctx, http.MethodPost, "/v1/acl/logout", nil, token, nil); !r.ok() {
		f.host.Log.WarnContext(ctx, "cannot log out of Consul for a Nomad task", slog.String("error", r.String()))
	}
}
