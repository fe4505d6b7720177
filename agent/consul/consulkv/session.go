package consulkv

import (
	"bytes"
	"cmp"
	"context"
	"encoding/json"
	"fmt"
	"io"
	"maps"
	"net/http"
	"net/url"
	"regexp"
	"slices"
	"strings"
	"time"

	"github.com/hashicorp/consul/api"

	"github.com/meshd/meshd/catalog"
)

const (
	createPath  = "/v1/session/create"
	renewPath   = "/v1/session/renew/"
	destroyPath = "/v1/session/destroy/"
	nodePath    = "/v1/session/node/"

	// nodeSuffix keeps the host's node apart from its former Consul agent's. Consul deregisters that node again and again after the agent
	// has left, which would end the sessions.
	nodeSuffix = "-meshd"
	// hostCheck is the ID of the check that tracks a node's health in Consul.
	hostCheck = "serfHealth"
	// maxTTL is Consul's limit.
	maxTTL = 24 * time.Hour
)

// minimumTTL finds session_ttl_min in the error for a TTL below it.
var minimumTTL = regexp.MustCompile(`Invalid Session TTL .*\[(\w+)=`)

// sessionRequest is a client's request for a session. Fields that the agent doesn't change are in rest.
type sessionRequest struct {
	session
	node string
	// followsHost is false if the client turned off all checks.
	followsHost bool
	rest        map[string]any
}

// parseSession returns false if Consul would reject the body.
func parseSession(body []byte, scope url.Values) (sessionRequest, bool) {
	var fields struct {
		Node, TTL          string
		Checks, NodeChecks []string
		ServiceChecks      []api.ServiceCheck
	}
	var raw map[string]json.RawMessage
	if len(body) > 0 && (json.Unmarshal(body, &fields) != nil || json.Unmarshal(body, &raw) != nil) {
		return sessionRequest{}, false
	}
	ttl, err := time.ParseDuration(cmp.Or(fields.TTL, "0s"))
	r := sessionRequest{session: session{Scope: scope, TTL: ttl}, node: fields.Node, followsHost: true, rest: map[string]any{}}
	for key, value := range raw {
		switch strings.ToLower(key) {
		case "checks", "nodechecks":
			r.followsHost = false
		case "node", "ttl", "servicechecks":
		default:
			r.rest[key] = value
		}
	}
	for _, id := range slices.Concat(fields.Checks, fields.NodeChecks) {
		fields.ServiceChecks = append(fields.ServiceChecks, api.ServiceCheck{ID: id})
	}
	for _, c := range fields.ServiceChecks {
		if r.followsHost = true; c.ID != hostCheck {
			r.Checks = append(r.Checks, api.ServiceCheck{ID: c.ID, Namespace: cmp.Or(c.Namespace, scope.Get("ns"), catalog.DefaultNamespace)})
		}
	}
	return r, err == nil && ttl >= 0 && ttl <= maxTTL
}

// scopeOf returns the parameters that select a request's datacenter, namespace and partition.
func scopeOf(req *http.Request) url.Values {
	scope, query := url.Values{}, req.URL.Query()
	for key, header := range map[string]string{"dc": "", "ns": "X-Consul-Namespace", "partition": "X-Consul-Partition"} {
		if value := cmp.Or(query.Get(key), req.Header.Get(header)); value != "" {
			scope.Set(key, value)
		}
	}
	return scope
}

func (f *Forwarder) serveSession(req *http.Request) reply {
	body, err := io.ReadAll(http.MaxBytesReader(nil, req.Body, maxBody))
	if err != nil {
		return failure(http.StatusBadRequest, "Request decode failed: %v", err)
	}
	if req.URL.Path == createPath && req.Method == http.MethodPut {
		return f.create(req, body)
	}
	node, byNode := strings.CutPrefix(req.URL.Path, nodePath)
	if byNode = byNode && node != ""; byNode { // the host's sessions can be on two nodes
		req.URL.Path, req.URL.RawPath = "/v1/session/list", ""
	}
	r := f.exchange(f.clients, req, body)
	if !r.ok() {
		return r
	}
	if id, ok := strings.CutPrefix(req.URL.Path, destroyPath); ok {
		f.forget(req.Context(), id)
		return r
	}
	if id, ok := strings.CutPrefix(req.URL.Path, renewPath); ok {
		f.extend(id)
	}
	var entries []map[string]json.RawMessage
	if json.Unmarshal(r.body, &entries) == nil && len(entries) > 0 {
		entries = slices.DeleteFunc(entries, func(e map[string]json.RawMessage) bool {
			inConsul := f.asRequested(e)
			return byNode && !strings.EqualFold(inConsul, node) && !strings.EqualFold(inConsul, node+nodeSuffix)
		})
		r.body, _ = json.Marshal(entries) // they were just parsed
	}
	return r
}

// asRequested restores a session's node and TTL to what its client expects, and returns the name of its node in Consul.
func (f *Forwarder) asRequested(entry map[string]json.RawMessage) (node string) {
	var id string
	if json.Unmarshal(entry["ID"], &id) != nil || json.Unmarshal(entry["Node"], &node) != nil {
		return ""
	}
	entry["Node"], _ = json.Marshal(strings.TrimSuffix(node, nodeSuffix))
	f.mu.Lock()
	defer f.mu.Unlock()
	if s := f.sessions[id]; s != nil {
		entry["TTL"], _ = json.Marshal(ttlText(s.TTL))
	}
	return node
}

func ttlText(ttl time.Duration) string {
	if ttl == 0 {
		return ""
	}
	return fmt.Sprint(ttl.Seconds(), "s")
}

func (f *Forwarder) create(req *http.Request, body []byte) reply {
	want, ok := parseSession(body, scopeOf(req))
	if !ok || want.node != "" && !strings.EqualFold(strings.TrimSuffix(want.node, nodeSuffix), f.host.Node) {
		return f.exchange(f.clients, req, body)
	}
	r, problem := f.createOwn(req, want)
	if len(f.cfg.Servers) == 0 && !r.ok() && r.status <= http.StatusInternalServerError {
		// Tokens and checks that were set up for the node of the Consul agent at Address must keep working.
		if r = f.exchange(f.clients, req, body); !r.ok() || want.TTL > 0 || !want.followsHost {
			return r
		}
		problem = "a session without a TTL belongs to the Consul agent at consul_api.kv.address, so its locks don't follow this host's health: " +
			"set consul_api.kv.servers and agent_token_file, as described in docs/guide/consul.md"
	}
	if problem != "" {
		f.host.Report(problem)
	}
	return r
}

// createOwn creates a session on the host's node. Consul authorizes the client before the agent uses its own token or reveals anything
// about the host's checks. problem is set if the operator must act.
func (f *Forwarder) createOwn(req *http.Request, want sessionRequest) (_ reply, problem string) {
	ctx, ttl := req.Context(), want.TTL
	if want.followsHost && (ttl == 0 || ttl > leaseTTL) {
		ttl = leaseTTL
	}
	send := func() reply {
		fields := map[string]any{"Node": f.node(), "TTL": ttlText(ttl), "Checks": []string{}, "NodeChecks": []string{}}
		maps.Copy(fields, want.rest)
		body, _ := json.Marshal(fields) // they were just parsed
		return f.exchange(f.clients, req, body)
	}
	r := send()
	if m := minimumTTL.FindSubmatch(r.body); m != nil {
		if least, _ := time.ParseDuration(string(m[1])); least > ttl && (want.TTL == 0 || want.TTL >= least) {
			ttl = least
			r = send()
		}
	}
	if !r.ok() && bytes.Contains(r.body, []byte("Missing node registration")) {
		if r = f.register(ctx, want.Scope); !r.ok() {
			return f.agentFailed("register the host's node", r)
		}
		r = send()
	}
	var created struct{ ID string }
	if !r.ok() || json.Unmarshal(r.body, &created) != nil || ttl == want.TTL && len(want.Checks) == 0 {
		return r, "" // the client's own renewals stop when the host dies
	}
	refusal, problem := f.adopt(ctx, created.ID, want.session)
	if refusal.ok() {
		return r, ""
	}
	undo := req.Clone(context.WithoutCancel(ctx))
	undo.URL.Path, undo.URL.RawPath = destroyPath+created.ID, ""
	f.exchange(f.clients, undo, nil) // if this fails, the session holds nothing and expires
	return refusal, problem
}

// adopt takes responsibility for a new session, or returns why it can't.
func (f *Forwarder) adopt(ctx context.Context, id string, s session) (_ reply, problem string) {
	r := f.put(ctx, renewPath+id, s.Scope, nil) // better to fail now than to lose the lock later
	if !r.ok() {
		return f.agentFailed("renew sessions", r)
	}
	switch check, status := newCheckCache(f.host.Checks).failing(s.Checks); {
	case status == api.HealthCritical:
		return failure(http.StatusInternalServerError, "Check '%s' is in critical state", check), ""
	case check != "":
		return failure(http.StatusInternalServerError, "Missing check '%s' registration: name a check that /v1/agent/checks lists on this host", check), ""
	case !f.track(ctx, id, s):
		return failure(http.StatusTooManyRequests, "too many sessions on this host (the limit is %d): destroy those that are no longer used", maxSessions), ""
	}
	return r, ""
}

// agentFailed explains an error in one of the agent's own calls.
func (f *Forwarder) agentFailed(action string, r reply) (_ reply, problem string) {
	if r.status != http.StatusForbidden {
		return failure(max(r.status, http.StatusInternalServerError), "the meshd agent cannot %s in Consul: %s", action, r), ""
	}
	problem = fmt.Sprintf("the meshd agent cannot %s in Consul (%s): set consul_api.kv.agent_token_file to a Consul token with write access to node %[3]q and session %[3]q",
		action, r, f.node())
	return failure(http.StatusInternalServerError, "%s", problem), problem
}

func (f *Forwarder) node() string { return f.host.Node + nodeSuffix }

// register adds the host's node to Consul's catalog. It has no serfHealth check, because Consul removes such a node if it isn't a member.
func (f *Forwarder) register(ctx context.Context, scope url.Values) reply {
	return f.put(ctx, "/v1/catalog/register", scope, map[string]any{
		"Datacenter": cmp.Or(scope.Get("dc"), f.cfg.Datacenter), "Node": f.node(), "Address": cmp.Or(f.host.Address(), f.host.Node),
		"NodeMeta": map[string]string{"external-source": "meshd"},
	})
}
