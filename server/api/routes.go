package api

import (
	"net/http"
	"slices"
	"strings"

	"github.com/meshd/meshd/proxy/flow"
	"github.com/meshd/meshd/server/acl"
	"github.com/meshd/meshd/server/client"
)

// A route is one endpoint: who may call it, what it does, and its description.
type route struct {
	method, pattern string
	verb            acl.Verb
	resource        acl.Resource
	// object is what the URL names, for authorization: all of a request but its verb and
	// resource; nil means all of the resource. Handlers that learn more from the body
	// authorize again.
	object func(*http.Request) acl.Request
	handle func(*call) (any, error)
	operation
}

// An operation describes a route in the OpenAPI document. Its shapes are those of
// the Go types that the handlers use.
type operation struct {
	summary string
	body    any // nil: none
	answer  any // nil: not JSON
	media   string
	query   []parameter
	errors  []client.Code // beyond those that every route may answer
	// conditional says that it heeds If-Match and If-None-Match.
	conditional bool
	// limit is how many bytes of body are read; 0 means maxBody.
	limit int64
	// kind is that of the resources that the route is about, if it is about one kind.
	kind collection
}

type parameter struct {
	name, says string
	schema     object
}

var (
	dateTime  = object{"type": "string", "format": "date-time"}
	texts     = object{"type": "array", "items": text}
	revisions = parameter{"revision", "the resource must be at this revision; 0: it must not exist", integer(0, 0)}
	stale     = parameter{"stale", "answer with what this server has, without asking the others", boolean}
	maxStale  = parameter{"max_stale", "with stale=true: how old the answer may be, such as 5s (which is the default)", text}
	foreign   = parameter{"trust_domain", "the source's trust domain, if it is another one", text}

	absent    = []client.Code{client.CodeNotFound}
	conflicts = []client.Code{client.CodeNotFound, client.CodeConflict}
)

// routes lists all endpoints.
func (a *API) routes() []route {
	node, instance := a.collection(client.KindNode), a.collection(client.KindInstance)
	token := func(req *http.Request) acl.Request { return named(req.PathValue("accessor")) }
	staleness := []parameter{stale, maxStale}
	rs := []route{
		{http.MethodGet, "/v1/healthz", acl.Read, acl.Health, nil, a.health, operation{
			summary: "Tell that the server lives", answer: map[string]string{},
		}},
		{http.MethodGet, "/v1/readyz", acl.Read, acl.Health, nil, a.ready, operation{
			summary: "Tell whether it has the state and knows a leader", answer: map[string]string{},
		}},
		{http.MethodGet, "/v1/openapi.json", acl.Read, acl.Health, nil, a.openAPI, operation{
			summary: "This document", answer: object{},
		}},
		{http.MethodGet, "/v1/ca/bundle", acl.Read, acl.Roots, nil, a.bundle, operation{
			summary: "The roots and JWT keys of this trust domain, as a SPIFFE bundle", answer: object{},
		}},
		{http.MethodGet, "/v1/ca/roots", acl.Read, acl.Roots, nil, a.roots, operation{
			summary: "The roots of every trust domain, DER in base64", answer: map[string][][]byte{},
		}},
		{http.MethodGet, "/v1/status", acl.Read, acl.Operator, nil, a.status, operation{
			summary: "The server that answers, and what it serves", answer: client.Status{}, query: staleness,
		}},
		// It shows each to those who may read what it is about.
		{http.MethodGet, "/v1/alerts", acl.Read, acl.Self, nil, a.alerts, operation{
			summary: "What is wrong, the worst first", answer: client.Alerts{},
		}},
		{http.MethodPost, "/v1/alerts/test", acl.Write, acl.Operator, nil, a.testAlerts, operation{
			summary: "Send a test alert to each receiver", answer: client.Deliveries{}, errors: absent,
		}},
		{http.MethodGet, "/v1/metrics", acl.Read, acl.Operator, nil, a.metrics, operation{
			summary: "Metrics of this server, for Prometheus", media: "text/plain",
		}},
		{http.MethodGet, "/v1/debug/{part}", acl.Read, acl.Operator, nil, a.debug, operation{
			summary: "A part of a support bundle: config, goroutines or heap", media: "application/octet-stream", errors: absent,
		}},
		{http.MethodGet, "/v1/prometheus/sd", acl.Read, acl.Node, some, a.prometheusTargets, operation{
			summary: "Where Prometheus finds the metrics of the hosts", answer: []client.TargetGroup{},
			query: []parameter{{"port", "where the hosts serve metrics, if not at 7490", text}, stale, maxStale},
		}},
		// It shows of each service to those who may see it.
		{http.MethodGet, "/v1/rollout", acl.Read, acl.Self, nil, a.propagation, operation{
			summary: "Wait until proxies have applied a position", answer: client.Rollout{}, query: []parameter{
				{"generation", "of the position", text},
				{"revision", "of the position", integer(0, 0)},
				{"service", "NAMESPACE/SERVICE that is served or called; may be repeated", texts},
				{"callers_of", "NAMESPACE/SERVICE whose callers are meant; may be repeated", texts},
				{"wait", "how long, such as 30s; at most 60s", text},
			},
		}},
		{http.MethodPost, "/v1/held-nodes/release", acl.Write, acl.Operator, nil, a.releaseNodes, operation{
			summary: "Let nodes be declared out of touch that are held back", answer: client.Released{},
		}},
		// Each resource is authorized by itself.
		{http.MethodPost, "/v1/apply", acl.Write, acl.Each, nil, a.apply, operation{
			summary: "Write resources, all or none", body: client.ApplyRequest{}, answer: client.Result{}, errors: conflicts, limit: maxApply,
		}},
		{http.MethodPost, "/v1/intentions/check", acl.Read, acl.Intention, some, a.check, operation{
			summary: "Decide a request as a proxy would", body: client.AccessRequest{}, answer: client.Access{}, query: staleness,
		}},
		{http.MethodPost, "/v1/intentions/enforce", acl.Write, acl.Intention, some, a.enforce, operation{
			summary: "Put observed intentions in force, all or none", body: client.EnforceRequest{}, answer: client.Result{}, errors: conflicts,
		}},
		{http.MethodPost, "/v1/explain", acl.Read, acl.Intention, some, a.explain, operation{
			summary: "Say what would become of a request, and why", body: client.AccessRequest{}, answer: client.Explanation{}, query: staleness,
		}},
		{http.MethodPost, "/v1/join-tokens", acl.Write, acl.JoinTokens, some, a.createJoinToken, operation{
			summary: "Make a one-time token that admits a node", body: client.JoinTokenRequest{}, answer: client.JoinToken{},
		}},
		{http.MethodGet, "/v1/join-tokens", acl.Read, acl.JoinTokens, some, a.joinTokens, operation{
			summary: "List join tokens, without their secrets", answer: client.JoinTokens{}, query: []parameter{{"node", "only the tokens for this node", text}, stale},
		}},
		{http.MethodDelete, "/v1/join-tokens/{accessor}", acl.Write, acl.JoinTokens, some, a.revokeJoinToken, operation{
			summary: "Revoke an unused join token", answer: client.JoinTokenInfo{}, errors: conflicts,
		}},
		{http.MethodGet, "/v1/search", acl.Read, acl.Service, some, a.search, operation{
			summary: "Find services by name, or by a tag, meta, node or address of an instance", answer: client.Matches{},
			query: []parameter{{"q", "a part of the text, or ~ and a regular expression", text}, stale, maxStale},
		}},
		// These two only translate what the caller sends.
		{http.MethodPost, "/v1/export", acl.Read, acl.Self, nil, a.exportResources, operation{
			summary: "Write resources as commands, as a manifest and for Terraform", body: client.ExportRequest{}, answer: client.Exported{},
		}},
		{http.MethodPost, "/v1/parse", acl.Read, acl.Each, nil, a.parseManifest, operation{
			summary: "Read a manifest as meshctl apply does", body: client.Manifest{}, answer: client.ApplyRequest{}, limit: maxManifest,
		}},
		{http.MethodGet, "/v1/snapshot", acl.Read, acl.Snapshot, nil, a.saveSnapshot, operation{
			summary: "Save the whole state, encrypted under the cluster key", media: "application/octet-stream",
		}},
		{http.MethodPut, "/v1/snapshot", acl.Write, acl.Snapshot, nil, a.restoreSnapshot, operation{
			summary: "Replace the whole state", media: "application/octet-stream", body: []byte{}, answer: client.Restored{},
			errors: []client.Code{client.CodeConflict}, limit: maxSnapshot,
		}},
		{http.MethodGet, "/v1/audit", acl.Read, acl.Audit, nil, a.auditLog, operation{
			summary: "Who asked for what, and what became of it, the oldest first", answer: client.AuditLog{}, query: []parameter{
				{"server", "only that server's log", text},
				{"who", "a caller, or what people call it", text},
				{"kind", "a resource, or the kind of what was changed", text},
				{"outcome", "allowed, denied or failed", text},
				{"request_id", "of one request", text},
				{"since", "nothing older, RFC 3339", dateTime},
				{"after", "only records with a higher number, the lowest first; with server", integer(0, 0)},
				{"limit", "at most so many; 100 if not given", integer(1, client.MaxAudit)},
				{"follow", "answer with server-sent events: these, then all that come", boolean},
			},
		}},

		// Each resource is authorized by itself.
		{http.MethodPost, "/v1/delete", acl.Write, acl.Each, nil, a.deleteAll, operation{
			summary: "Delete resources, all or none", body: client.DeleteRequest{}, answer: client.Result{}, errors: conflicts, limit: maxApply,
		}},
		{http.MethodPut, pattern(client.KindNode) + "/drain", acl.Write, acl.Node, one(node), a.drain, operation{
			summary: "Let a node take no new work", body: client.DrainRequest{}, answer: client.Result{}, errors: absent, kind: node,
		}},
		{http.MethodDelete, pattern(client.KindNode) + "/drain", acl.Write, acl.Node, one(node), a.undrain, operation{
			summary: "Take back a node's drain", answer: client.Result{}, errors: absent, kind: node,
		}},
		{http.MethodPost, pattern(client.KindNode) + "/leave", acl.Write, acl.Node, one(node), a.leave, operation{
			summary: "Remove the instances of a node that is out of touch", answer: client.Result{}, errors: conflicts, kind: node,
		}},
		{http.MethodPut, pattern(client.KindInstance) + "/drain", acl.Write, acl.Instance, one(instance), a.drain, operation{
			summary: "Let an instance take no new work", body: client.DrainRequest{}, answer: client.Result{}, errors: absent, kind: instance,
		}},
		{http.MethodDelete, pattern(client.KindInstance) + "/drain", acl.Write, acl.Instance, one(instance), a.undrain, operation{
			summary: "Take back an instance's drain", answer: client.Result{}, errors: absent, kind: instance,
		}},

		{http.MethodGet, "/v1/intentions/history", acl.Read, acl.Intention, some, a.intentionJournal().history, operation{
			summary: "What became of intentions, the newest first", answer: client.History{},
			query: append(historyOf("intentions"), parameter{"source", "only of intentions with this source", text}),
		}},
		// Each intention is authorized by itself.
		{http.MethodPost, "/v1/intentions/undo", acl.Write, acl.Each, nil, a.intentionJournal().undo, operation{
			summary: "Restore what was before a change of intentions", body: client.UndoRequest{}, answer: client.Result{}, errors: conflicts,
		}},
		{http.MethodGet, "/v1/routes/history", acl.Read, acl.Service, some, a.routeJournal().history, operation{
			summary: "What became of routes and service policies, the newest first", answer: client.History{}, query: historyOf("routes and policies"),
		}},
		{http.MethodPost, "/v1/routes/undo", acl.Write, acl.Each, nil, a.routeJournal().undo, operation{
			summary: "Restore what was before a change of routes and service policies", body: client.UndoRequest{}, answer: client.Result{}, errors: conflicts,
		}},

		// Who sees single requests needs the verb tap for the destination. A caller that names
		// no destination sees those that it may.
		{http.MethodGet, "/v1/tap", acl.Tap, acl.Service, tapped, a.tap, operation{
			summary: "Requests and TCP sessions, as they end", media: "text/event-stream",
			query: flowParameters("src", "dst", "status", "method", "path", "denied", "failed", "both", "observed", "trace_id"),
		}},
		{http.MethodGet, "/v1/intentions/observed", acl.Tap, acl.Service, tapped, a.observed, operation{
			summary: "The calls that observed intentions and namespaces would change", answer: client.Observed{}, errors: absent,
			query: append(flowParameters("src", "dst"), windowStart),
		}},
		{http.MethodGet, "/v1/denials", acl.Tap, acl.Service, tapped, a.denials, operation{
			summary: "What the proxies did not carry, the newest first", answer: flow.Answer{},
			query: flowParameters("src", "dst", "status", "method", "path", "failed", "since", "limit", "trace_id"),
		}},
		{http.MethodGet, "/v1/outside", acl.Tap, acl.Service, tapped, a.outsideNames, operation{
			summary: "The names outside the mesh that were called", answer: flow.Answer{}, query: flowParameters("src", "dst", "denied", "since", "limit"),
		}},
		{http.MethodGet, "/v1/explain/{id}", acl.Tap, acl.Service, some, a.explainID, operation{
			summary: "Explain a denial or error by its mesh-error-id", answer: client.Explanation{}, errors: absent,
		}},
		{http.MethodGet, "/v1/top", acl.Read, acl.Service, some, a.top, operation{
			summary: "What the proxies count between services, sampled", media: "text/event-stream", query: flowParameters("src", "dst", "interval"),
		}},
		{http.MethodGet, "/v1/flows", acl.Read, acl.Service, some, a.flows, operation{
			summary: "The traffic of a time that has passed", answer: flow.Report{}, query: windowParameters(),
		}},
		{http.MethodGet, "/v1/intentions/suggest", acl.Tap, acl.Service, tapped, a.suggest, operation{
			summary: "Propose the least intentions that cover the recorded calls", answer: client.Suggestion{}, query: suggestParameters(),
		}},
		{http.MethodPost, "/v1/intentions/plan", acl.Tap, acl.Service, some, a.planIntentions, operation{
			summary: "Tell which recorded calls a change of intentions would break or open", body: client.PlanRequest{}, answer: client.Impact{},
			errors: absent, limit: maxApply,
		}},
		// Each event is authorized by itself.
		{http.MethodGet, "/v1/events", acl.Read, acl.Self, nil, a.timelineEvents, operation{
			summary: "What happened to the mesh, the newest first", answer: client.Timeline{}, query: eventParameters(),
		}},

		{http.MethodGet, "/v1/tokens", acl.Read, acl.Tokens, some, a.tokens, operation{
			summary: "The tokens that the caller may see", answer: client.Tokens{}, query: []parameter{stale},
		}},
		{http.MethodPost, "/v1/tokens", acl.Write, acl.Tokens, nil, a.createToken, operation{
			summary: "Make a token, that may do no more than the caller", body: client.TokenRequest{}, answer: client.NewToken{}, errors: conflicts,
			query: []parameter{{"handover", "reuse the secret of a token that was deleted with this value", text}},
		}},
		{http.MethodGet, "/v1/tokens/{accessor}", acl.Read, acl.Tokens, token, a.token, operation{
			summary: "One token", answer: client.Token{}, query: []parameter{stale}, errors: absent,
		}},
		{http.MethodPut, "/v1/tokens/{accessor}", acl.Write, acl.Tokens, token, a.updateToken, operation{
			summary: "Change what a token may do, but not its secret", body: client.TokenUpdate{}, answer: client.Token{}, errors: conflicts,
			query: []parameter{{"force", "even if nothing else may do everything after that", boolean}},
		}},
		{http.MethodDelete, "/v1/tokens/{accessor}", acl.Write, acl.Tokens, token, a.deleteToken, operation{
			summary: "Delete a token, and revoke its unused join and peering tokens", answer: client.DeletedToken{}, errors: conflicts,
			query: []parameter{
				{"force", "even if it is the last that may do everything", boolean},
				{"cascade", "also delete the tokens that it created, directly or through others", boolean},
				{"handover", "a random value with which the caller can reuse the secret for a new token", text},
			},
		}},
		{http.MethodPost, "/v1/tokens/{accessor}/rotate", acl.Write, acl.Tokens, token, a.rotateToken, operation{
			summary: "Give a token another secret", body: client.RotateRequest{}, answer: client.NewToken{}, errors: conflicts,
		}},
		// A login becomes a write only when the provider has vouched: strangers must not fill the audit log.
		{http.MethodGet, "/v1/login", acl.Read, acl.Login, nil, a.loginMethods, operation{
			summary: "Tell whether people can log in with OIDC", answer: client.LoginMethods{},
		}},
		{http.MethodPost, "/v1/login/start", acl.Read, acl.Login, nil, a.startLogin, operation{
			summary: "Begin a login in a browser", body: client.LoginStart{}, answer: client.LoginPrompt{}, errors: absent, limit: maxLogin,
		}},
		{http.MethodPost, "/v1/login/device", acl.Read, acl.Login, nil, a.startDeviceLogin, operation{
			summary: "Begin a login on another device", body: client.LoginStart{}, answer: client.LoginPrompt{}, errors: absent, limit: maxLogin,
		}},
		{http.MethodPost, "/v1/login/token", acl.Read, acl.Login, nil, a.finishLogin, operation{
			summary: "Trade the provider's code for a token", body: client.LoginGrant{}, answer: client.Login{}, errors: absent, limit: maxLogin,
		}},
		{http.MethodPost, "/v1/logout", acl.Write, acl.Self, nil, a.logout, operation{
			summary: "End the caller's own login", answer: client.Token{}, errors: []client.Code{client.CodeConflict},
		}},
		{http.MethodGet, "/v1/whoami", acl.Read, acl.Self, nil, a.whoami, operation{
			summary: "Who calls, and what he may do", answer: client.Whoami{},
		}},
		{http.MethodPost, "/v1/can-i", acl.Read, acl.Self, nil, a.canI, operation{
			summary: "Tell whether something may be done", body: client.CanRequest{}, answer: client.Can{}, errors: absent,
		}},

		{http.MethodGet, "/v1/members", acl.Read, acl.Operator, nil, a.members, operation{
			summary: "The servers, each asked for what it knows of itself", answer: client.Members{},
		}},
		{http.MethodPost, "/v1/operator/migrate", acl.Write, acl.Operator, nil, a.migrate, operation{
			summary: "Move the state to another store", body: client.MigrateRequest{}, answer: client.Migrated{}, errors: []client.Code{client.CodeConflict},
		}},
		{http.MethodGet, "/v1/operator/keys", acl.Read, acl.Operator, nil, a.clusterKeys, operation{
			summary: "List the cluster keys by ID, and which servers have them", answer: client.ClusterKeys{}, query: staleness,
		}},
		{http.MethodPost, "/v1/operator/keys/rotate", acl.Write, acl.Operator, nil, a.rotateKey, operation{
			summary: "Start a rotation to a cluster key that every server has", body: client.RotateKeyRequest{}, answer: client.ClusterKeys{},
			errors: []client.Code{client.CodeConflict},
		}},
		{http.MethodPost, "/v1/operator/raft/transfer", acl.Write, acl.Operator, nil, a.transfer, operation{
			summary: "Hand the leadership to another server", body: client.TransferRequest{}, answer: client.Transferred{}, errors: conflicts,
		}},
		{http.MethodDelete, "/v1/operator/raft/servers/{name}", acl.Write, acl.Operator, nil, a.removeServer, operation{
			summary: "Take a server out of the cluster for good", answer: client.Member{}, errors: conflicts,
		}},
	}
	rs = append(rs, a.caRoutes()...)
	rs = append(rs, a.gatewayCertificateRoutes()...)
	rs = append(rs, a.peerRoutes()...)
	rs = append(rs, a.rolloutRoutes()...)
	for _, k := range a.kinds {
		rs = append(rs, a.kindRoutes(k)...)
	}
	return rs
}

// pattern is that of the URL of one resource of a kind.
func pattern(kind client.Kind) string {
	return "/v1/" + kind.Collection() + "/{" + strings.Join(kind.Parts(), "}/{") + "}"
}

// kindRoutes are those that every kind has.
func (a *API) kindRoutes(k collection) []route {
	name, resource, query := string(k.kind()), resourceOf(k.kind()), []parameter{}
	if k.kind() == client.KindIntention {
		query = append(query, foreign)
	}
	write := slices.Concat(query, []parameter{revisions})
	remove, deletion, conditional := a.delete, write, true
	if k.kind() == client.KindSet {
		remove, deletion, conditional = a.deleteSet, []parameter{{"prune", "delete what belongs to the set, too", boolean}}, false
	}
	return []route{
		{http.MethodGet, "/v1/" + k.kind().Collection(), acl.Read, resource, some, a.list, operation{
			summary: "List or watch " + k.kind().Collection(), answer: client.List{}, query: listParametersOf(k), kind: k,
		}},
		{http.MethodGet, pattern(k.kind()), acl.Read, resource, one(k), a.get, operation{
			summary: "One " + name, answer: client.Item{}, query: append(query, stale, maxStale), errors: absent, kind: k,
		}},
		{http.MethodPut, pattern(k.kind()), acl.Write, resource, one(k), a.put, operation{
			summary: "Write one " + name, body: k.spec(), answer: client.Result{}, query: write, errors: conflicts, conditional: conditional, kind: k,
		}},
		{http.MethodDelete, pattern(k.kind()), acl.Write, resource, one(k), remove, operation{
			summary: "Delete one " + name, answer: client.Result{}, query: deletion, errors: conflicts, conditional: conditional, kind: k,
		}},
	}
}

// historyOf describes the parameters that all histories have.
func historyOf(what string) []parameter {
	return []parameter{
		{"namespace", "only of " + what + " whose destination is in it", text},
		{"destination", "only of " + what + " with this destination", text},
		{"since", "only after this time", dateTime},
		{"limit", "at most so many transactions; 100 if not given", integer(1, maxHistory)},
		{"continue", "the page after the one that said so", text},
		stale, maxStale,
	}
}

func listParametersOf(k collection) []parameter {
	out := []parameter{
		{"limit", "at most so many items", integer(1, maxPage)},
		{"continue", "the page after the one that said so", text},
		{"prefix", "names that begin so", text},
		{"watch", "answer with server-sent events: the state, then every change", boolean},
		stale, maxStale,
	}
	if len(k.kind().Parts()) > 1 {
		out = append(out, parameter{"namespace", "only those of the namespace", text})
	}
	if k.labeled() {
		out = append(out, parameter{"label", "NAME=VALUE, or NAME for any value; may be repeated", texts})
	}
	return out
}

// flowParameters describes those parameters of a flow.Query that are named.
func flowParameters(names ...string) []parameter {
	all := []parameter{
		{"src", "the source: SERVICE, NAMESPACE/SERVICE, NAMESPACE/* or a SPIFFE ID", text},
		{"dst", "the destination, likewise", text},
		{"status", "403, or 4xx for its class", text},
		{"method", "of HTTP", text},
		{"path", "how the path begins", text},
		{"denied", "only what was denied, or refused on the mesh port", boolean},
		{"failed", "with what is denied also what a proxy failed by itself", boolean},
		{"both", "what both proxies saw of a request, not the destination's side alone", boolean},
		{"since", "nothing older, RFC 3339", dateTime},
		{"limit", "at most so many", integer(1, flow.MaxLimit)},
		{"observed", "only what an observed intention would decide otherwise", boolean},
		{"trace_id", "only the requests of this trace", text},
		{"interval", "between samples, such as 2s; 0.5 s to 1 min", text},
	}
	return slices.DeleteFunc(all, func(p parameter) bool { return !slices.Contains(names, p.name) })
}
