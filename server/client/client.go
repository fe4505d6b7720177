// Package client is the Go SDK for the meshd HTTP API, used by meshctl and all other API clients. It also defines the request
// and response types. The server imports the same types, so the two sides cannot drift apart.
package client

import (
	"bytes"
	"cmp"
	"context"
	"crypto/tls"
	"crypto/x509"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/http/httptrace"
	"net/url"
	"slices"
	"strconv"
	"strings"
	"sync/atomic"
	"time"

	"github.com/meshd/meshd/ca"
	"github.com/meshd/meshd/ca/spiffe"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/intercept"
	"github.com/meshd/meshd/internal/system"
)

// Config specifies the API address and the caller's credentials.
type Config struct {
	// Address is "https://HOST:7400", "HOST:7400", "HOST", or "unix:///PATH" for a server's admin socket, which needs no token. Separate
	// multiple servers with commas. The client skips a server that is unreachable or has no leader, and moves to the leader
	// if it keeps writing.
	Address string
	// Token is sent as a bearer token, unless it is empty.
	Token ca.Secret
	// Roots are the root certificates that the server's certificate must chain to. They are required except for a Unix socket.
	Roots ca.Bundle
	// Timeout limits each call, except for calls that wait. Zero means 10 s.
	Timeout time.Duration
	// UserAgent identifies the calling program to the servers. It is optional.
	UserAgent string
	// Claims are sent with each request, for the audit log. They are optional; see ClaimsFromEnv.
	Claims Claims
}

const (
	defaultTimeout = 10 * time.Second
	defaultPort    = "7400"
	maxResponse    = 64 << 20
	userAgent      = "meshd-client"
)

// Client is a client for the meshd HTTP API. It is safe for concurrent use.
type Client struct {
	http    *http.Client
	base    string
	targets *targets      // nil for a unix socket
	leader  *leaderSearch // nil unless there are several targets
	token   ca.Secret
	timeout time.Duration
	program string // Config.UserAgent
	claims  Claims
}

// New returns a Client, which connects on first use.
func New(cfg Config) (*Client, error) {
	timeout := cmp.Or(cfg.Timeout, defaultTimeout)
	if path, ok := strings.CutPrefix(cfg.Address, "unix://"); ok {
		transport := newTransport(timeout)
		transport.DialContext = func(ctx context.Context, _, _ string) (net.Conn, error) {
			return system.DialWith(ctx, intercept.Dialer(ctx), path)
		}
		return &Client{http: newHTTP(transport), base: "http://meshd", token: cfg.Token, timeout: timeout, program: cfg.UserAgent, claims: cfg.Claims}, nil
	}
	t, err := parseTargets(cfg.Address)
	if err != nil {
		return nil, err
	}
	if cfg.Roots.IsZero() {
		return nil, fmt.Errorf("address %s: no CA certificate to verify the server with: set MESH_CACERT to the root certificates (meshctl ca roots prints them)", cfg.Address)
	}
	c := overTLS(t, timeout, serverTLS(cfg.Roots))
	c.token, c.program, c.claims = cfg.Token, cfg.UserAgent, cfg.Claims
	return c, nil
}

func newTransport(timeout time.Duration) *http.Transport {
	return &http.Transport{TLSHandshakeTimeout: timeout, MaxIdleConnsPerHost: 4, IdleConnTimeout: time.Minute}
}

func newHTTP(transport *http.Transport) *http.Client {
	return &http.Client{Transport: transport, CheckRedirect: func(*http.Request, []*http.Request) error { return http.ErrUseLastResponse }}
}

// hostPort normalizes an address to host:port. The "https://" prefix and the port are optional.
func hostPort(address string) (string, error) {
	host := strings.TrimPrefix(address, "https://")
	if host == "" || strings.Contains(host, "://") || strings.ContainsAny(host, "/?#@") {
		return "", fmt.Errorf("invalid address %q: expected https://HOST:7400 or unix:///PATH", address)
	}
	if _, _, err := net.SplitHostPort(host); err != nil {
		host = net.JoinHostPort(strings.Trim(host, "[]"), defaultPort)
	}
	return host, nil
}

// serverTLS accepts any server in a trust domain whose roots are known. A server is verified by its identity, not by the host name that was
// dialed.
func serverTLS(roots ca.Bundle) *tls.Config {
	return &tls.Config{
		MinVersion:         tls.VersionTLS13,
		InsecureSkipVerify: true, //nolint:gosec // VerifyConnection checks chain and identity; only the host name is not used
		VerifyConnection: func(cs tls.ConnectionState) error {
			_, _, err := ca.VerifyPeer(roots, raw(cs.PeerCertificates), time.Now(), x509.ExtKeyUsageServerAuth, func(id spiffe.ID) error {
				if id.Kind != spiffe.KindServer {
					return fmt.Errorf("%s is not a server identity", id)
				}
				return nil
			})
			if err != nil {
				return fmt.Errorf("verify the server certificate: %w", err)
			}
			return nil
		},
	}
}

func raw(certs []*x509.Certificate) [][]byte {
	out := make([][]byte, len(certs))
	for i, c := range certs {
		out[i] = c.Raw
	}
	return out
}

// Status returns the status of the server that handles the request.
func (c *Client) Status(ctx context.Context) (Status, error) {
	return do[Status](ctx, c, http.MethodGet, "/v1/status", nil)
}

// Roots returns the trust bundle. It requires no token. Do not trust a bundle fetched over an unverified connection.
func (c *Client) Roots(ctx context.Context) (ca.Bundle, error) {
	return do[ca.Bundle](ctx, c, http.MethodGet, "/v1/ca/roots", nil)
}

// pageSize is how many resources List requests per page.
const pageSize = 500

// List returns the selected resources of a kind, using linearizable reads. Long lists are fetched in pages, each current as of
// its own request, and Position refers to the first page. A resource that exists throughout the call appears exactly once.
func (c *Client) List(ctx context.Context, kind Kind, sel Selection) (List, error) {
	var all List
	q := sel.query()
	q.Set("limit", strconv.Itoa(pageSize))
	for first := true; first || all.Continue != ""; first = false {
		page, err := do[List](ctx, c, http.MethodGet, "/v1/"+kind.Collection()+"?"+q.Encode(), nil)
		if err != nil {
			return all, err
		}
		if first {
			all.Position = page.Position
		}
		all.Items, all.Continue = append(all.Items, page.Items...), page.Continue
		q.Set("continue", page.Continue)
	}
	return all, nil
}

func (s Selection) query() url.Values {
	q := parameters("namespace", s.Namespace, "prefix", s.Prefix, "node", s.Node, "refers_to", s.RefersTo)
	for _, l := range s.Labels {
		q.Add("label", l)
	}
	return q
}

// parameters builds URL parameters from alternating names and values, omitting empty values.
func parameters(pairs ...string) url.Values {
	q := url.Values{}
	for pair := range slices.Chunk(pairs, 2) {
		if pair[1] != "" {
			q.Set(pair[0], pair[1])
		}
	}
	return q
}

// Get returns one resource, or an *Error with CodeNotFound if it does not exist.
func (c *Client) Get(ctx context.Context, ref Ref) (Item, error) {
	return do[Item](ctx, c, http.MethodGet, ref.Path(), nil)
}

// AnyRevision makes a Delete unconditional.
const AnyRevision = ^uint64(0)

// longTimeout is the timeout for bulk changes, for which the servers may have to stage the whole state.
const longTimeout = 2 * time.Minute

// manyResources is the number of resources above which a change may not fit in one transaction.
const manyResources = 20

// Apply creates or updates resources atomically. Applying a set or many resources can take up to two minutes.
func (c *Client) Apply(ctx context.Context, req ApplyRequest) (Result, error) {
	timeout := c.timeout
	if req.Set != "" || len(req.Resources) > manyResources {
		timeout = max(timeout, longTimeout)
	}
	return sendPrune(req.Prune, &req.PruneConnected, &req.RefuseConnected, func() (Result, error) {
		return doWithin[Result](ctx, c, timeout, http.MethodPost, "/v1/apply", req)
	})
}

// Put writes one resource if it is still at the given revision. Revision 0 requires that the resource does not exist, and
// AnyRevision skips the check.
func (c *Client) Put(ctx context.Context, ref Ref, spec json.RawMessage, revision uint64) (Result, error) {
	return do[Result](ctx, c, http.MethodPut, withRevision(ref.Path(), revision), spec)
}

// Delete removes one resource if it is still at the given revision. AnyRevision skips the check.
func (c *Client) Delete(ctx context.Context, ref Ref, revision uint64) (Result, error) {
	return do[Result](ctx, c, http.MethodDelete, withRevision(ref.Path(), revision), nil)
}

// DeleteSet deletes a set. If prune is true, it also deletes the resources in the set. To prune nodes whose hosts are connected,
// use DeleteAll.
func (c *Client) DeleteSet(ctx context.Context, name string, prune bool) (Result, error) {
	path := Ref{Kind: KindSet, Parts: []string{name}}.Path()
	if prune {
		path += "?prune=true"
	}
	return doWithin[Result](ctx, c, max(c.timeout, longTimeout), http.MethodDelete, path, nil)
}

// History returns the changes to the selected intentions, newest first. The servers eventually discard old changes.
func (c *Client) History(ctx context.Context, sel HistorySelection) (History, error) {
	return history(ctx, c, KindIntention, sel)
}

func history(ctx context.Context, c *Client, kind Kind, sel HistorySelection) (History, error) {
	var all History
	q := parameters("namespace", sel.Namespace, "source", sel.Source, "destination", sel.Destination)
	if !sel.Since.IsZero() {
		q.Set("since", sel.Since.UTC().Format(time.RFC3339))
	}
	for first := true; first || all.Continue != ""; first = false {
		left := pageSize
		if sel.Limit > 0 {
			left = min(left, sel.Limit-len(all.Transactions))
		}
		if left == 0 {
			break
		}
		q.Set("limit", strconv.Itoa(left))
		page, err := do[History](ctx, c, http.MethodGet, "/v1/"+kind.Collection()+"/history?"+q.Encode(), nil)
		if err != nil {
			return all, err
		}
		if first {
			all.Position = page.Position
		}
		all.Transactions, all.Continue = append(all.Transactions, page.Transactions...), page.Continue
		q.Set("continue", page.Continue)
	}
	return all, nil
}

// Undo atomically reverts a change to intentions. It can take up to two minutes.
func (c *Client) Undo(ctx context.Context, req UndoRequest) (Result, error) {
	return doWithin[Result](ctx, c, max(c.timeout, longTimeout), http.MethodPost, "/v1/intentions/undo", req)
}

// Drain stops new traffic to a node or instance until Undrain is called, regardless of what its agent reports.
func (c *Client) Drain(ctx context.Context, ref Ref, req DrainRequest) (Result, error) {
	return do[Result](ctx, c, http.MethodPut, ref.Path()+"/drain", req)
}

// Undrain returns a drained node or instance to service.
func (c *Client) Undrain(ctx context.Context, ref Ref) (Result, error) {
	return do[Result](ctx, c, http.MethodDelete, ref.Path()+"/drain", nil)
}

// Leave removes the instances of an unreachable node from the catalog.
func (c *Client) Leave(ctx context.Context, node string) (Result, error) {
	return do[Result](ctx, c, http.MethodPost, Ref{Kind: KindNode, Parts: []string{node}}.Path()+"/leave", nil)
}

// ReleaseNodes marks quarantined nodes as unreachable. Nodes are quarantined when more than half of all nodes stop responding
// at the same time.
func (c *Client) ReleaseNodes(ctx context.Context) (Released, error) {
	return do[Released](ctx, c, http.MethodPost, "/v1/held-nodes/release", nil)
}

// Check evaluates a request against the intentions, as a proxy would.
func (c *Client) Check(ctx context.Context, req AccessRequest) (Access, error) {
	return do[Access](ctx, c, http.MethodPost, "/v1/intentions/check", req)
}

// Explain evaluates a request and reports anything else that would prevent it from succeeding.
func (c *Client) Explain(ctx context.Context, req AccessRequest) (Explanation, error) {
	path := "/v1/explain"
	if req.WithActivity {
		path += "?now=true"
	}

	return do[Explanation](ctx, c, http.MethodPost, path, req)
}

// JoinToken creates a one-time join token for a node, or a reusable one for a group of nodes.
func (c *Client) JoinToken(ctx context.Context, req JoinTokenRequest) (JoinToken, error) {
	return do[JoinToken](ctx, c, http.MethodPost, "/v1/join-tokens", req)
}

// WaitRollout blocks until the proxies that serve or call the services have applied the position, a proxy rejects it, or
// approximately wait has elapsed. Check Done in the result. The server caps wait at 60 seconds; call again to keep waiting.
func (c *Client) WaitRollout(ctx context.Context, pos catalog.Position, services []catalog.Name, wait time.Duration) (Rollout, error) {
	return waitRollout(ctx, c, pos, "service", services, wait)
}

// WaitCallers is like WaitRollout, but waits for the proxies of the given services' callers.
func (c *Client) WaitCallers(ctx context.Context, pos catalog.Position, called []catalog.Name, wait time.Duration) (Rollout, error) {
	return waitRollout(ctx, c, pos, "callers_of", called, wait)
}

func waitRollout(ctx context.Context, c *Client, pos catalog.Position, parameter string, services []catalog.Name, wait time.Duration) (Rollout, error) {
	q := url.Values{"generation": {pos.Generation}, "revision": {strconv.FormatUint(pos.Revision, 10)}, "wait": {wait.String()}}
	for _, s := range services {
		q.Add(parameter, s.String())
	}
	return doWithin[Rollout](ctx, c, wait+c.timeout, http.MethodGet, "/v1/rollout?"+q.Encode(), nil)
}

func withRevision(path string, revision uint64) string {
	if revision == AnyRevision {
		return path
	}
	sep := "?"
	if strings.Contains(path, "?") {
		sep = "&"
	}
	return path + sep + "revision=" + strconv.FormatUint(revision, 10)
}

// do sends a request, with a JSON body unless body is nil, and returns the decoded response.
func do[T any](ctx context.Context, c *Client, method, path string, body any) (T, error) {
	return doWithin[T](ctx, c, c.timeout, method, path, body)
}

func doWithin[T any](ctx context.Context, c *Client, timeout time.Duration, method, path string, body any) (T, error) {
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	var out T
	err := c.call(ctx, method, path, body, &out)
	return out, err
}

func (c *Client) call(ctx context.Context, method, path string, body, out any) error {
	var data []byte
	contentType := ""
	if body != nil {
		var err error
		if data, err = json.Marshal(body); err != nil {
			return fmt.Errorf("%s %s: encode the body: %w", method, path, err)
		}
		contentType = "application/json"
	}
	var refusal error
	for left := c.targets.count(); ; left-- {
		var reader io.Reader
		if body != nil {
			reader = bytes.NewReader(data)
		}
		resp, err := c.send(ctx, method, path, contentType, reader)
		if err == nil {
			return c.read(resp, method, path, out)
		}
		if refusal != nil && CodeOf(err) == CodeUnreachable {
			return refusal // one server did respond, so the address is right and its error is more useful
		}
		// These codes mean that nothing was done, so it is safe to try another server.
		if code := CodeOf(err); code != CodeUnavailable && code != CodeDiskFull || left <= 1 || ctx.Err() != nil || !c.targets.turn() {
			return err
		}
		refusal = err
		c.http.CloseIdleConnections()
	}
}

// send sends a request and returns a 2xx response. The caller must close the body.
func (c *Client) send(ctx context.Context, method, path, contentType string, body io.Reader) (*http.Response, error) {
	req, err := http.NewRequestWithContext(ctx, method, c.base+path, body)
	if err != nil {
		return nil, fmt.Errorf("%s %s: %w", method, path, err)
	}
	req.Header.Set("User-Agent", cmp.Or(c.program, userAgent))
	c.claims.addTo(req.Header)
	if contentType != "" {
		req.Header.Set("Content-Type", contentType)
	}
	if !c.token.IsZero() {
		req.Header.Set("Authorization", "Bearer "+string(c.token.Reveal()))
	}
	setEffectHeader(req)
	done, err := intercept.Before(req)
	if err != nil {
		return nil, err
	}
	defer done()
	c.leader.route(req)
	resp, err := c.roundTrip(req)
	if err != nil {
		return nil, err
	}
	if resp.StatusCode/100 == 2 {
		c.leader.observe(ctx, resp.Header.Get(RaftRoleHeader))
		return resp, nil
	}
	defer resp.Body.Close() //nolint:errcheck // the body is only read
	if intercept.LacksDryRun(req, resp) {
		return nil, intercept.ErrNoDryRun
	}
	data, err := io.ReadAll(io.LimitReader(resp.Body, maxResponse))
	if err != nil {
		return nil, transportError(method, path, true, err)
	}
	return nil, responseError(resp, data)
}

// roundTrip sends a request, and returns the response or the result of transportError.
func (c *Client) roundTrip(req *http.Request) (*http.Response, error) {
	var connected atomic.Bool
	trace := &httptrace.ClientTrace{GotConn: func(httptrace.GotConnInfo) { connected.Store(true) }}

	resp, err := c.http.Do(req.WithContext(httptrace.WithClientTrace(req.Context(), trace)))
	if err != nil {
		return nil, transportError(req.Method, req.URL.Path, connected.Load(), err)
	}
	return resp, nil
}

func (c *Client) read(resp *http.Response, method, path string, out any) error {
	defer resp.Body.Close() //nolint:errcheck // read to its end below
	data, err := io.ReadAll(io.LimitReader(resp.Body, maxResponse))
	if err != nil {
		return transportError(method, path, true, err)
	}
	if err := json.Unmarshal(data, out); err != nil {
		return fmt.Errorf("%s %s: cannot decode the server's response: %w", method, path, err)
	}
	return nil
}

// onlyReads reports whether a request is a query. Some queries use POST because they have a body.
func onlyReads(method, path string) bool {
	path, _, _ = strings.Cut(path, "?")
	return method == http.MethodGet || slices.Contains([]string{"/v1/explain", "/v1/intentions/check", "/v1/intentions/plan"}, path)
}

// transportError converts a transport error. It distinguishes a call that certainly had no effect from a write with an unknown outcome,
// and an unreachable server from one that was connected but slow.
func transportError(method, path string, connected bool, err error) error {
	reads := onlyReads(method, path)
	op, dialing := errors.AsType[*net.OpError](err)
	dialing = dialing && op.Op == "dial"
	if errors.Is(err, context.Canceled) && (reads || dialing) {
		return fmt.Errorf("canceled before the server responded: %w", context.Canceled) // it says nothing about the server
	}
	if errors.Is(err, ca.ErrUntrusted) { // nothing was sent
		return &Error{
			Code: CodeUnreachable, cause: err, Message: "the server cannot be reached: " + rootText(err),
			Next: "check MESH_ADDR and MESH_CACERT; if the root certificate was rotated, run meshctl ca roots on a server to get the new one, or log in with the new fingerprint",
		}
	}
	if reads && connected && !dialing && errors.Is(err, context.DeadlineExceeded) {
		return &Error{
			Code: CodeUnavailable, cause: err, Message: "the query timed out: the server is connected, but did not respond in time",
			Next: "try again or narrow the query; if this persists, check the server's load",
		}
	}
	if !reads && !dialing {
		return &Error{
			Code: CodeUnknown, cause: err, Message: "no response from the server, so the change may or may not have been applied: " + rootText(err),
			Next: "it is safe to retry the command",
		}
	}
	return &Error{
		Code: CodeUnreachable, cause: err, Message: "the server cannot be reached: " + rootText(err),
		Next: "check that the server is running and that MESH_ADDR and MESH_CACERT are correct",
	}
}

func rootText(err error) string {
	if u, ok := errors.AsType[*url.Error](err); ok {
		return u.Err.Error()
	}
	return err.Error()
}

func responseError(resp *http.Response, data []byte) error {
	var body struct {
		Error *Error `json:"error"`
	}
	if json.Unmarshal(data, &body) == nil && body.Error != nil && body.Error.Code != "" {
		return body.Error
	}
	return &Error{Code: CodeInternal, Message: fmt.Sprintf("unexpected response with HTTP status %s; check that the address points to a meshd server", resp.Status)}
}
