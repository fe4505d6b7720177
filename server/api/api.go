// Package api implements the server's HTTP/JSON API. A single table lists every route with the permission that it requires. One
// middleware authenticates and authorizes requests, and converts errors to API error responses.
package api

import (
	"cmp"
	"context"
	"crypto/rand"
	"encoding/hex"
	"encoding/json"
	"errors"
	"fmt"
	"log/slog"
	"net/http"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/meshd/meshd/ca"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/fair"
	"github.com/meshd/meshd/internal/intercept"
	"github.com/meshd/meshd/proxy/flow"
	"github.com/meshd/meshd/server/acl"
	"github.com/meshd/meshd/server/attest"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/flowhistory"
	"github.com/meshd/meshd/server/internal/apierr"
	"github.com/meshd/meshd/server/internal/discovery"
	"github.com/meshd/meshd/server/internal/incident"
	"github.com/meshd/meshd/server/internal/resource"
	"github.com/meshd/meshd/server/oidc"
	"github.com/meshd/meshd/server/peering"
	"github.com/meshd/meshd/server/pki"
	"github.com/meshd/meshd/server/state"
	"github.com/meshd/meshd/server/timeline"
)

// Fleet gives the API access to the connected agents and their proxies.
type Fleet interface {
	// Propagation reports the progress of the proxies affected by the services, and returns a channel that is closed when it may have changed.
	Propagation(pos catalog.Position, services []catalog.Name) (client.Propagation, <-chan struct{})
	// Callers returns the services that call any of the given services, sorted and without duplicates.
	Callers(services []catalog.Name) []catalog.Name
	// UnknownUpstreams returns, by caller, the sorted upstreams that are not in the catalog.
	UnknownUpstreams() map[catalog.Name][]catalog.Name
	// Proxies returns what each proxy last reported.
	Proxies() []client.ProxyStatus
	// Held returns the quarantined nodes, which have not been declared lost because too many nodes went silent. Release ends the quarantine.
	Held() []string
	Release()
}

// Cluster lists and manages the servers. Its methods return a *client.Error, or one of the errors common to all routes.
type Cluster interface {
	// Members returns the servers, sorted by name. If ask is set, it queries each for its own status, which takes two seconds if one doesn't
	// respond.
	Members(ctx context.Context, ask bool) []client.Member
	// Transfer transfers leadership to the named server, or to the most up-to-date one if name is "". It returns the new leader, or "" if that
	// is not yet known.
	Transfer(ctx context.Context, name string) (leader string, err error)
	// Remove permanently removes the named server from the cluster.
	Remove(ctx context.Context, name string) (client.Member, error)
}

// Config holds the API's dependencies. A field is required unless its comment describes a default or allows nil.
type Config struct {
	// Peering manages peer meshes. It is nil if this server doesn't support peering.
	Peering   *peering.Manager
	State     *state.State
	Authority ca.Authority
	PKI       pki.PKI
	Fleet     Fleet
	// CountCallers returns how many nodes call a service. If it is nil, the number is unknown.
	CountCallers func(catalog.Name) int
	Snapshots    Snapshots
	Keys         Keys
	Cluster      Cluster
	Alerts       Alerts
	// AlertReceivers is the number of receivers that Alerts.Test sends to.
	AlertReceivers int
	// Migrate moves the state to one of client.Stores.
	Migrate func(ctx context.Context, to string) (client.Migrated, error)
	// Ask sends a query to the relevant hosts and passes their responses to emit. A non-streaming query yields one response.
	Ask func(ctx context.Context, q flow.Query, emit func(flow.Answer) error) error
	// Discover fetches what hosts observe outside the mesh. If it is nil, all hosts are silent.
	Discover func(context.Context, discovery.Query) (map[string]discovery.Response, error)
	// OldProxies asks nodes for their old proxy processes, which close their sessions unless closeWithin is zero. It omits the nodes
	// that don't respond. If it is nil, none does.
	OldProxies func(ctx context.Context, nodes []string, closeWithin time.Duration) (map[string]client.HostProxies, error)
	// OIDC is the identity provider for user logins, or nil.
	OIDC *oidc.Provider
	// Nomad lists the clusters that join rules can name for workload logins. It may be nil.
	Nomad attest.Nomads
	// Flows holds the traffic history, and Timeline the history of other events.
	Flows    *flowhistory.Memory
	Timeline *timeline.Timeline
	// Incidents holds the history of alerts. It is empty by default.
	Incidents *incident.Log
	// Metrics serves GET /v1/metrics to authorized callers.
	Metrics http.Handler
	// Settings is the non-secret part of the server's configuration.
	Settings any
	// Observe, if not nil, is called for each completed request with the route's method and pattern ("other" if no route matched), the status,
	// and the duration, which for a watch is its whole lifetime. It is called concurrently.
	Observe func(method, pattern string, status int, took time.Duration)
	// TokenUsed, if not nil, is called concurrently for each request with a stored token, even an expired one.
	TokenUsed func(hash string, token acl.Token, now time.Time)
	// Audit, if not nil, receives a record for each audited request: writes, denials, and reads of secrets. It is called concurrently, before
	// the response is sent.
	Audit func(client.AuditRecord)
	// Reserve is called before each write and can reject it. It returns a function that is called once with the write's record, instead of
	// Audit. If Reserve is nil, Audit receives all records.
	Reserve func() (func(client.AuditRecord), error)
	// AuditLog serves GET /v1/audit. It is nil if there is no audit log.
	AuditLog AuditLog
	Log      *slog.Logger
	// Info holds the status fields that are constant while the server runs: Server, Version, TrustDomain, and Started.
	Info client.Status
	// Age returns an upper bound on the staleness of this server's state, which is 0 for a leader or a single server. Nil means always 0.
	Age func() time.Duration
	// RaftRole returns the value of client.RaftRoleHeader, or "" if the server doesn't use Raft. It may be nil.
	RaftRole func() string
	// Addresses returns each server's host:port, for use in join tokens.
	Addresses func() []string
	// AnonymousPolicy returns the access policy for callers without a token. Nil or "" means no access.
	AnonymousPolicy func() string
	// Now defaults to time.Now. Tests can override it.
	Now func() time.Time
	// Heartbeat is how often an idle watch sends a heartbeat. Zero means 15 s.
	Heartbeat time.Duration
}

// API serves the HTTP API. It is safe for concurrent use.
type API struct {
	cfg       Config
	resources *resource.Registry
	watches   *fair.Pool
	writes    *fair.Pool
	teams     teams
	proofs    *attest.Checker
	lookup    atomic.Int64  // time of the last lookup of an unknown token; see newer
	ending    chan struct{} // closed by EndWatches
	end       sync.Once

	discoveries *fair.Queue
	previews    *fair.Queue
}

const (
	maxBody     = 512 << 10
	maxApply    = 16 << 20 // a set may have any number of resources
	maxSnapshot = 4 << 30
	maxWait     = time.Minute
)

// New returns the API. Use Handler to serve it.
func New(cfg Config) *API {
	if cfg.Now == nil {
		cfg.Now = time.Now
	}
	if cfg.Observe == nil {
		cfg.Observe = func(string, string, int, time.Duration) {}
	}
	if cfg.Audit == nil {
		cfg.Audit = func(client.AuditRecord) {}
	}
	if cfg.Timeline == nil {
		cfg.Timeline = timeline.New("", cfg.Log)
	}
	if cfg.Incidents == nil {
		cfg.Incidents = incident.NewLog("", nil, cfg.Log)
	}
	if cfg.Age == nil {
		cfg.Age = func() time.Duration { return 0 }
	}
	cfg.Heartbeat = cmp.Or(cfg.Heartbeat, defaultHeartbeat)
	resources := resource.NewRegistry(resource.Config{
		State: cfg.State, TrustDomain: cfg.Info.TrustDomain, CountCallers: cfg.CountCallers, Timeline: cfg.Timeline, Now: cfg.Now,
	})
	return &API{
		cfg: cfg, resources: resources, proofs: attest.New(),
		watches: fair.NewPool(maxWatches, adminReserve), writes: fair.NewPool(maxWrites, adminReserve), ending: make(chan struct{}),
		discoveries: fair.NewQueue(maxDiscoveries), previews: fair.NewQueue(maxPreviews),
	}
}

// A call is one authenticated and authorized request.
type call struct {
	*http.Request
	who  acl.Identity
	what acl.Request
	id   string
	// kind is the route's resource kind, if it has exactly one.
	kind resource.Collection
	// revision is the revision of a commit that the response doesn't include.
	revision uint64
	// detail is for the audit record.
	detail string
	// cut is why a stream was closed, if the caller lost access to it.
	cut error
	// account receives the audit record of a write.
	account func(client.AuditRecord)
	// out receives non-JSON responses.
	out http.ResponseWriter
	// allowed checks that the request is still authorized, because a token can expire or be revoked during a watch.
	allowed func() error
}

// written is returned by a handler that has already written to call.out.
type written struct{}

// Handler returns the API's HTTP handler. Set local for the admin socket, whose callers are verified to be the server's user or root.
func (a *API) Handler(local bool) http.Handler {
	mux := http.NewServeMux()
	methods := map[string][]string{}
	for _, r := range a.routes() {
		mux.Handle(r.method+" "+r.pattern, a.serve(r, local))
		if r.hasDryRun() {
			mux.Handle(r.method+" "+intercept.DryRunPath(r.pattern), r.dryRunHandler(a, local))
		}
		methods[r.pattern] = append(methods[r.pattern], r.method)
	}
	for pattern, allowed := range methods {
		mux.HandleFunc(pattern, func(w http.ResponseWriter, req *http.Request) {
			w.Header().Set("Allow", strings.Join(allowed, ", "))
			a.refuse(w, &client.Error{
				Code: client.CodeMethod, Message: fmt.Sprintf("method %s is not allowed for %s", req.Method, req.URL.Path), Next: "use " + strings.Join(allowed, " or "),
			})
		})
	}
	mux.HandleFunc("/", func(w http.ResponseWriter, req *http.Request) {
		a.refuse(w, &client.Error{
			Code: client.CodeNotFound, Message: fmt.Sprintf("no route for %s %s", req.Method, req.URL.Path), Next: "GET /v1/openapi.json lists the routes",
		})
	})
	return mux
}

// refuse responds to a request that matches no route.
func (a *API) refuse(w http.ResponseWriter, e *client.Error) {
	began := time.Now()
	writeError(w, NewRequestID(), e)
	a.cfg.Observe("other", "other", statusOf(e.Code), time.Since(began))
}

func (a *API) serve(r route, local bool) http.Handler {
	r.handle = r.warnOfLevel()
	r.handle = a.accounted(r)
	r.handle = a.limitWrites(r)
	return http.HandlerFunc(func(w http.ResponseWriter, req *http.Request) {
		began, status := time.Now(), http.StatusInternalServerError // if the handler panics
		defer func() { a.cfg.Observe(r.method, r.pattern, status, time.Since(began)) }()
		c := &call{Request: req, id: NewRequestID(), kind: r.kind, out: w}
		w.Header().Set("Mesh-Request-Id", c.id)
		if a.cfg.RaftRole != nil && (r.verb == acl.Write || r.pattern == "/v1/readyz") {
			if role := a.cfg.RaftRole(); role != "" {
				w.Header().Set(client.RaftRoleHeader, role)
			}
		}
		req.Body = http.MaxBytesReader(w, req.Body, cmp.Or(r.limit, maxBody))
		audited := false
		defer func() { //nolint:contextcheck // c carries the request's context
			if !audited { // the handler panicked, for example because a snapshot download was cut short
				a.audit(c, r, nil, errAborted, status)
			}
		}()
		out, err := a.answer(c, r, local) //nolint:contextcheck // c carries the request's context
		status = http.StatusOK
		if err != nil {
			status = statusOf(apierr.From(err).Code)
		}
		a.audit(c, r, out, err, status) //nolint:contextcheck // c carries the request's context
		audited = true
		if err != nil {
			e := apierr.From(err)
			if e.Code == client.CodeInternal {
				a.cfg.Log.ErrorContext(req.Context(), "request failed", slog.String("request_id", c.id),
					slog.String("method", req.Method), slog.String("path", req.URL.Path), slog.Any("error", err))
			}
			writeError(w, c.id, e)
			return
		}
		if r.verb == acl.Write && !state.IsDryRun(req.Context()) {
			a.cfg.Log.InfoContext(req.Context(), "changed", slog.String("request_id", c.id), slog.String("who", c.who.String()),
				slog.String("method", req.Method), slog.String("path", req.URL.Path))
		}
		if _, done := out.(written); !done {
			writeJSON(w, http.StatusOK, out)
		}
	})
}

// errAborted is the outcome of a request whose handler did not return.
var errAborted = errors.New("the response was aborted")

// EndWatches ends all current and future watches, so that a stopping server doesn't wait for them. It may be called more than once.
func (a *API) EndWatches() { a.end.Do(func() { close(a.ending) }) }

// NewRequestID returns a random ID that identifies a request in errors and audit records.
func NewRequestID() string {
	var b [8]byte
	_, _ = rand.Read(b[:]) // never fails: crypto/rand.Read crashes the process instead
	return hex.EncodeToString(b[:])
}

func writeJSON(w http.ResponseWriter, status int, body any) {
	w.Header().Set("Content-Type", "application/json")
	w.Header().Set("Cache-Control", "no-store")
	w.WriteHeader(status)
	enc := json.NewEncoder(w)
	enc.SetEscapeHTML(false)
	_ = enc.Encode(body) // an error means that the client is gone
}

func writeError(w http.ResponseWriter, id string, e *client.Error) {
	shown := *e
	shown.RequestID = id
	writeJSON(w, statusOf(e.Code), struct {
		Error *client.Error `json:"error"`
	}{&shown})
}
