package consulapi

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net/http"
	"net/url"
	"slices"
	"strings"
	"time"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/platform/consul"
	"github.com/meshd/meshd/server/client"
)

// maxBody is Consul's limit for a registration.
const maxBody = 512 << 10

// A handler returns the value to send as JSON, or nil for no body.
type handler func(*call) (any, error)

func (s *Server) handler() http.Handler {
	mux := http.NewServeMux()
	// Consul requires no token for these, and clients probe them before they send one.
	for pattern, h := range map[string]handler{
		"GET /{$}":                       func(*call) (any, error) { return plain("Consul Agent API of meshd"), nil },
		"GET /v1/status/leader":          s.datacenters.ifReachable(s.leader),
		"GET /v1/status/peers":           s.datacenters.ifReachable(s.peers),
		"GET /v1/catalog/datacenters":    s.datacenters.list,
		"GET /v1/agent/connect/ca/roots": s.roots,
		"POST /v1/acl/login":             workloadLogins{s}.login,
		"POST /v1/acl/logout":            workloadLogins{s}.logout, // checks the token itself
	} {
		mux.Handle(pattern, s.answer(h))
	}
	var named []string // path prefixes that are followed by a name or an ID
	for pattern, h := range map[string]handler{
		"GET /v1/acl/token/self":                       s.tokenSelf,
		"GET /v1/agent/self":                           s.self,
		"GET /v1/agent/members":                        s.members,
		"GET /v1/agent/services":                       s.agentServices,
		"GET /v1/agent/service/{id}":                   s.agentService,
		"GET /v1/agent/checks":                         s.agentChecks,
		"GET /v1/agent/health/service/id/{id}":         s.agentHealth,
		"GET /v1/agent/health/service/name/{name}":     s.agentHealth,
		"PUT /v1/agent/service/register":               s.register,
		"PUT /v1/agent/service/deregister/{id}":        s.deregister,
		"PUT /v1/agent/service/maintenance/{id}":       s.maintenance,
		"PUT /v1/agent/maintenance":                    s.NodeChecks.maintenance,
		"PUT /v1/agent/check/register":                 s.registerCheck,
		"PUT /v1/agent/check/deregister/{id}":          s.deregisterCheck,
		"PUT /v1/agent/check/update/{id}":              s.updateCheck,
		"PUT /v1/agent/check/pass/{id}":                s.reporter(catalog.HealthPassing),
		"PUT /v1/agent/check/warn/{id}":                s.reporter(catalog.HealthWarning),
		"PUT /v1/agent/check/fail/{id}":                s.reporter(catalog.HealthCritical),
		"GET /v1/agent/connect/ca/leaf/{name}":         s.leaf,
		"POST /v1/agent/connect/authorize":             s.authorize,
		"GET /v1/connect/ca/roots":                     s.roots,
		"GET /v1/meshd/proxy/{id}":                     s.host.Nomad.awaitProxy,
		"PUT /v1/config":                               putConfig,
		"DELETE /v1/config/ingress-gateway/{name}":     deleteConfig,
		"DELETE /v1/config/terminating-gateway/{name}": deleteConfig,
		"GET /v1/catalog/nodes":                        s.catalogNodes,
		"GET /v1/catalog/node/{node}":                  s.catalogNode,
		"GET /v1/catalog/node-services/{node}":         s.catalogNodeServices,
		"GET /v1/catalog/services":                     s.catalogServices,
		"GET /v1/catalog/service/{name}":               s.catalogService(direct),
		"GET /v1/catalog/connect/{name}":               connectQuery(s.catalogService(throughMesh)),
		"GET /v1/health/service/{name}":                s.healthService(direct),
		"GET /v1/health/connect/{name}":                connectQuery(s.healthService(throughMesh)),
		"GET /v1/health/checks/{name}":                 s.healthChecks,
		"GET /v1/health/node/{node}":                   s.healthChecks,
		"GET /v1/health/state/{state}":                 s.healthChecks,
	} {
		mux.Handle(pattern, s.answer(s.authenticated(h)))
		if before, _, ok := strings.Cut(pattern, "{"); ok {
			named = append(named, strings.Fields(before)[1])
		}
	}
	mux.HandleFunc("GET /v1/agent/service/register", func(w http.ResponseWriter, _ *http.Request) { // not the service "register"
		w.Header().Set("Allow", http.MethodPut)
		http.Error(w, "method GET not allowed", http.StatusMethodNotAllowed)
	})
	for _, path := range []string{"config", "config/", "acl/"} { // Consul has more methods for these
		mux.HandleFunc("/v1/"+path, unsupported)
	}
	for _, path := range []string{"kv/", "session/", "txn"} {
		mux.Handle("/v1/"+path, s.kv)
	}
	return wholeNames(orUnsupported(mux, named), named)
}

// wholeNames treats everything after the longest matching prefix as one path segment. Clients don't
// escape slashes in IDs such as URLs, and ServeMux would redirect them to a different ID.
func wholeNames(next http.Handler, prefixes []string) http.Handler {
	slices.SortFunc(prefixes, func(a, b string) int { return len(b) - len(a) })
	return http.HandlerFunc(func(w http.ResponseWriter, req *http.Request) {
		for _, prefix := range prefixes {
			if name, ok := strings.CutPrefix(req.URL.Path, prefix); ok {
				req = req.WithContext(req.Context()) // a shallow copy
				req.URL = new(*req.URL)
				req.URL.RawPath = prefix + url.PathEscape(name)
				break
			}
		}
		next.ServeHTTP(w, req)
	})
}

// A call is one request.
type call struct {
	*http.Request
	out    http.ResponseWriter
	query  url.Values
	status int
	who    *caller
	// selects is the kind of the query's topic, if the path values don't determine it.
	selects topicKind
	// datacenter is the other datacenter that the query is for, or "".
	datacenter string
}

// plain is a plain-text response body.
type plain string

func (s *Server) answer(h handler) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, req *http.Request) {
		c := &call{Request: req, out: w, status: http.StatusOK}
		w.Header().Set("X-Consul-Default-ACL-Policy", "deny")
		w.Header().Set("X-Content-Type-Options", "nosniff")
		var body any
		err := s.parse(c)
		if err == nil {
			body, err = h(c)
		}
		if err != nil {
			f := failureOf(err)
			c.status, body = f.status, plain(f.text)
		}
		flow := http.NewResponseController(w)
		_ = flow.SetWriteDeadline(time.Now().Add(ioTimeout))
		c.send(body)
	})
}

// send writes the response. It ignores errors, which mean that the client has disconnected.
func (c *call) send(body any) {
	var data []byte
	switch text, isText := body.(plain); {
	case isText:
		c.out.Header().Set("Content-Type", "text/plain; charset=utf-8")
		data = []byte(text)
	case body != nil:
		c.out.Header().Set("Content-Type", "application/json")
		if data, _ = body.(json.RawMessage); data == nil {
			data, _ = json.Marshal(body)
		}
		if c.query.Has("pretty") {
			data, _ = json.MarshalIndent(json.RawMessage(data), "", "    ")
			data = append(data, '\n')
		}
	}
	c.out.WriteHeader(c.status)
	_, _ = c.out.Write(data)
}

// parse parses the query and rejects requests for anything that this agent doesn't serve.
func (s *Server) parse(c *call) (err error) {
	c.query, err = url.ParseQuery(c.URL.RawQuery)
	switch q := c.query; {
	case err != nil: // dropping a malformed filter would return everything
		return fail(http.StatusBadRequest, "Invalid query: %v", err)
	case cmp.Or(q.Get("partition"), c.Header.Get("X-Consul-Partition"), "default") != "default" || q.Get("peer")+q.Get("sameness-group") != "":
		return fail(http.StatusBadRequest, "this API does not support partitions, peers or sameness groups")
	case catalog.CheckLabel(c.namespace()) != nil:
		return fail(http.StatusBadRequest, "Invalid namespace %q: specify a single namespace", c.namespace())
	case q.Has("consistent") && (q.Has("stale") || q.Has("cached")):
		return fail(http.StatusBadRequest, "?consistent cannot be combined with ?stale or ?cached")
	}
	c.datacenter, err = s.datacenters.route(c)
	return err
}

func (c *call) namespace() string {
	return cmp.Or(c.query.Get("ns"), c.Header.Get("X-Consul-Namespace"), catalog.DefaultNamespace)
}

// service returns the service named in the path, or the zero Name if there is none.
func (c *call) service() catalog.Name {
	if name := c.PathValue("name"); name != "" {
		return consul.Name(c.namespace(), name)
	}
	return catalog.Name{}
}

func (c *call) body() (consul.Object, error) {
	flow := http.NewResponseController(c.out)
	_ = flow.SetReadDeadline(time.Now().Add(ioTimeout))
	data, err := io.ReadAll(http.MaxBytesReader(c.out, c.Body, maxBody))
	var fields map[string]any
	if err == nil {
		_ = flow.SetReadDeadline(time.Time{})
		err = json.Unmarshal(data, &fields)
	}
	if err != nil {
		return consul.Object{}, fail(http.StatusBadRequest, "Request decode failed: %v", err)
	}
	return consul.NewObject(fields), nil
}

// A failure is an error as sent to clients. Clients recognize some errors by their prefix.
type failure struct {
	status int
	text   string
}

func (f *failure) Error() string { return f.text }

func fail(status int, format string, args ...any) error {
	return &failure{status, fmt.Sprintf(format, args...)}
}

func denied(format string, args ...any) error {
	return fail(http.StatusForbidden, "Permission denied: "+format, args...)
}

var (
	errNoServer = &failure{http.StatusInternalServerError, "No cluster leader: this agent cannot reach any meshd server"}
	errToken    = &failure{http.StatusForbidden, "ACL not found"}
)

// failureOf is the only place that maps errors to HTTP statuses.
func failureOf(err error) *failure {
	if f, ok := errors.AsType[*failure](err); ok {
		return f
	}
	// A server that is cut off leaves the agent's connections open, so an outage starts with timeouts.
	if client.CodeOf(err) == client.CodeUnavailable && errors.Is(err, context.DeadlineExceeded) {
		return errNoServer
	}
	switch client.CodeOf(err) {
	case client.CodeUnauthorized:
		return errToken
	case client.CodePermission:
		return &failure{http.StatusForbidden, "Permission denied: " + err.Error()}
	case client.CodeNotFound, client.CodeInvalid:
		return &failure{http.StatusBadRequest, err.Error()}
	case client.CodeUnreachable:
		return errNoServer
	default:
		return &failure{http.StatusInternalServerError, err.Error()}
	}
}
