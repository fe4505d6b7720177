package api

import (
	"net/http"
	"slices"
	"strings"

	"github.com/meshd/meshd/proxy/flow"
	"github.com/meshd/meshd/server/acl"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/internal/resource"
)

// A route is one endpoint, with its required permission, handler, and documentation.
type route struct {
	method, pattern string
	verb            acl.Verb
	resource        acl.Resource
	// object returns the authorization request for the URL, without the verb and resource. Nil means every instance of the resource. Handlers
	// that learn more from the body authorize again.
	object func(*http.Request) acl.Request
	handle func(*call) (any, error)
	operation
}

// An operation describes a route in the OpenAPI document. Its schemas come from the handlers' Go types.
type operation struct {
	summary string
	body    any // nil: none
	answer  any // nil: not JSON
	media   string
	query   []parameter
	errors  []client.Code // in addition to those that any route may return
	// conditional indicates that the route honors If-Match and If-None-Match.
	conditional bool
	// limit is the maximum body size in bytes. Zero means maxBody.
	limit int64
	// kind is the route's resource kind, if it has exactly one.
	kind resource.Collection
}

type parameter struct {
	name, says string
	schema     object
}

var (
	dateTime  = object{"type": "string", "format": "date-time"}
	texts     = object{"type": "array", "items": text}
	revisions = parameter{"revision", "The revision that the resource must have, or 0 to require that the resource does not exist", integer(0, 0)}
	stale     = parameter{"stale", "Allow a stale read from this server, without contacting the other servers", boolean}
	maxStale  = parameter{"max_stale", "Maximum age of a stale read (default 5s). Requires stale=true", text}
	reviewed  = parameter{"digest", "The digest of a dry run. The write fails unless it changes the same resources from the same values", text}
	drained   = parameter{"since", "The start of the drain to stop. The request fails if another drain has replaced it", dateTime}
	foreign   = parameter{"trust_domain", "The source's trust domain, if it is not this mesh's", text}

	absent    = []client.Code{client.CodeNotFound}
	conflicts = []client.Code{client.CodeNotFound, client.CodeConflict}
)

// routes lists all endpoints.
func (a *API) routes() []route {
	node, instance := a.collection(client.KindNode), a.collection(client.KindInstance)
	token := func(req *http.Request) acl.Request { return resource.NamedScope(req.PathValue("accessor")) }
	staleness := []parameter{stale, maxStale}
	rs := []route{
		{http.MethodGet, "/v1/healthz", acl.Read, acl.Health, nil, a.health, operation{
			summary: "Check that the server is alive", answer: map[string]string{},
		}},
		{http.MethodGet, "/v1/readyz", acl.Read, acl.Health, nil, a.ready, operation{
			summary: "Check that the server has loaded the state and has a leader", answer: map[string]string{},
		}},
		{http.MethodGet, "/v1/openapi.json", acl.Read, acl.Health, nil, a.openAPI, operation{
			summary: "Get this OpenAPI document", answer: object{},
		}},
		{http.MethodGet, "/v1/ca/bundle", acl.Read, acl.Roots, nil, a.bundle, operation{
			summary: "Get the SPIFFE bundle of this trust domain, with its root certificates and JWT keys", answer: object{},
		}},
		{http.MethodGet, "/v1/ca/roots", acl.Read, acl.Roots, nil, a.roots, operation{
			summary: "Get the root certificates of all trust domains, as base64-encoded DER", answer: map[string][][]byte{},
		}},
		{http.MethodGet, "/v1/status", acl.Read, acl.Operator, nil, a.status, operation{
			summary: "Get the status of this server", answer: client.Status{}, query: staleness,
		}},
		// Each reference is visible to callers who may read both of its ends.
		{http.MethodGet, "/v1/references/dangling", acl.Read, acl.Self, nil, referenceReader{a}.dangling, operation{
			summary: "List the names that refer to nothing", answer: client.DanglingReferences{},
		}},
		// Each alert is visible to callers who may read its subject.
		{http.MethodGet, "/v1/alerts", acl.Read, acl.Self, nil, a.alerts, operation{
			summary: "List active alerts, most severe first", answer: client.Alerts{},
		}},
		{http.MethodPost, "/v1/alerts/test", acl.Write, acl.Operator, nil, a.testAlerts, operation{
			summary: "Send a test alert to each receiver", answer: client.Deliveries{}, errors: absent,
		}},
		{http.MethodGet, "/v1/metrics", acl.Read, acl.Operator, nil, a.metrics, operation{
			summary: "Get this server's metrics in Prometheus format", media: "text/plain",
		}},
		{http.MethodGet, "/v1/debug/{part}", acl.Read, acl.Operator, nil, a.debug, operation{
			summary: "Get one part of a support bundle: config, goroutines or heap", media: "application/octet-stream", errors: absent,
		}},
		{http.MethodGet, "/v1/prometheus/sd", acl.Read, acl.Node, some, a.prometheusTargets, operation{
			summary: "List host metrics endpoints for Prometheus service discovery", answer: []client.TargetGroup{},
			query: []parameter{{"port", "The port on which hosts serve metrics (default 7490)", text}, stale, maxStale},
		}},
		// Each service's progress is visible to callers who may see that service.
		{http.MethodGet, "/v1/rollout", acl.Read, acl.Self, nil, a.propagation, operation{
			summary: "Wait until proxies have applied a revision", answer: client.Rollout{}, query: []parameter{
				{"generation", "The store generation that the revision belongs to", text},
				{"revision", "The revision to wait for", integer(0, 0)},
				{"service", "Wait for the proxies that serve or call this NAMESPACE/SERVICE. Can be repeated", texts},
				{"callers_of", "Wait for the proxies that call this NAMESPACE/SERVICE. Can be repeated", texts},
				{"wait", "How long to wait, such as 30s (maximum 60s)", text},
			},
		}},
		{http.MethodPost, "/v1/held-nodes/release", acl.Write, acl.Operator, nil, a.releaseNodes, operation{
			summary: "Mark quarantined nodes as unreachable", answer: client.Released{},
		}},
		// Each resource is authorized individually.
		{http.MethodPost, "/v1/apply", acl.Write, acl.Each, nil, a.apply, operation{
			summary: "Create or update resources atomically", body: client.ApplyRequest{}, answer: client.Result{}, errors: conflicts, limit: maxApply,
			query: []parameter{reviewed},
		}},
		// Each resource is authorized individually.
		{http.MethodPost, "/v1/preview", acl.Read, acl.Each, nil, a.preview, operation{
			summary: "Preview what a change would do to live calls", body: client.PreviewRequest{}, answer: client.Effect{},
			errors: []client.Code{client.CodeConflict}, limit: maxApply,
		}},
		{http.MethodPost, "/v1/intentions/check", acl.Read, acl.Intention, some, a.check, operation{
			summary: "Check whether intentions allow a request", body: client.AccessRequest{}, answer: client.Access{}, query: staleness,
		}},
		{http.MethodGet, "/v1/intentions/applicable", acl.Read, acl.Intention, some, a.applicableIntentions, operation{
			summary: "List the intentions that apply to a source or a destination, in order of precedence", answer: client.ApplicableIntentions{},
			errors: absent, query: []parameter{
				{"source", "The callers, in the format of an intention's source (default: all, in any mesh)", text},
				{"destination", "The called services, in the format of an intention's destination (default: all)", text},
				stale, maxStale,
			},
		}},
		{http.MethodPost, "/v1/intentions/enforce", acl.Write, acl.Intention, some, a.enforce, operation{
			summary: "Atomically enforce intentions that are in observe mode", body: client.EnforceRequest{}, answer: client.Result{}, errors: conflicts,
			query: []parameter{reviewed},
		}},
		{http.MethodPost, "/v1/intentions/align", acl.Write, acl.Intention, some, datacenterAligner{a}.align, operation{
			summary: "Give another datacenter's callers the local decisions", body: client.AlignRequest{}, answer: client.Result{}, errors: conflicts,
			query: []parameter{reviewed},
		}},
		{http.MethodGet, "/v1/intentions/enforcement", acl.Read, acl.Intention, some, a.enforcement, operation{
			summary: "Wait until a deny is enforced, and list the intentions that still admit its source", answer: client.Enforcement{},
			query: []parameter{
				{"source", "The source of the intention", text},
				{"destination", "The destination of the intention", text},
				{"generation", "The store generation that the revision belongs to", text},
				{"revision", "The revision to wait for", integer(0, 0)},
				{"wait", "How long to wait, such as 30s (maximum 60s)", text},
			},
		}},
		// Each difference is visible to callers who may read its destination's intentions.
		{http.MethodGet, "/v1/intentions/differences", acl.Read, acl.Self, nil, datacenterAligner{a}.differences, operation{
			summary: "List the callers whose access differs between datacenters", answer: client.IntentionDifferences{},
		}},
		{http.MethodPost, "/v1/explain", acl.Read, acl.Intention, some, a.explain, operation{
			summary: "Explain how the mesh would handle a request", body: client.AccessRequest{}, answer: client.Explanation{},
			query: append([]parameter{{"now", "Also report recent calls and active alerts, which can take a few seconds", boolean}}, staleness...),
		}},
		{http.MethodPost, "/v1/join-tokens", acl.Write, acl.JoinTokens, some, a.createJoinToken, operation{
			summary: "Create a one-time join token for a node, or a reusable one for a group of nodes", body: client.JoinTokenRequest{}, answer: client.JoinToken{},
		}},
		{http.MethodGet, "/v1/join-tokens", acl.Read, acl.JoinTokens, some, a.joinTokens, operation{
			summary: "List join tokens, without their secrets", answer: client.JoinTokens{}, query: []parameter{{"node", "Filter by node", text}, stale},
		}},
		{http.MethodDelete, "/v1/join-tokens/{accessor}", acl.Write, acl.JoinTokens, some, a.revokeJoinToken, operation{
			summary: "Revoke an unused or reusable join token", answer: client.JoinTokenInfo{}, errors: conflicts,
		}},
		{http.MethodGet, "/v1/search", acl.Read, acl.Service, some, a.search, operation{
			summary: "Search for services by name, or by instance tag, metadata, node or address", answer: client.Matches{},
			query: []parameter{{"q", "A substring, or ~ followed by a regular expression", text}, stale, maxStale},
		}},
		// These two only translate what the caller sends.
		{http.MethodPost, "/v1/export", acl.Read, acl.Self, nil, a.exportResources, operation{
			summary: "Export resources as CLI commands, a manifest and Terraform configuration", body: client.ExportRequest{}, answer: client.Exported{},
		}},
		{http.MethodPost, "/v1/parse", acl.Read, acl.Each, nil, a.parseManifest, operation{
			summary: "Parse a manifest the same way as meshctl apply", body: client.Manifest{}, answer: client.ApplyRequest{}, limit: maxManifest,
		}},
		{http.MethodGet, "/v1/snapshot", acl.Read, acl.Snapshot, nil, a.saveSnapshot, operation{
			summary: "Save a snapshot of the state, encrypted with the cluster key", media: "application/octet-stream",
		}},
		{http.MethodPut, "/v1/snapshot", acl.Write, acl.Snapshot, nil, a.restoreSnapshot, operation{
			summary: "Restore a snapshot, replacing the entire state", media: "application/octet-stream", body: []byte{}, answer: client.Restored{},
			errors: []client.Code{client.CodeConflict}, limit: maxSnapshot,
		}},
		{http.MethodPost, "/v1/snapshot/restore", acl.Write, acl.Snapshot, nil, a.restoreSnapshot, operation{
			summary: "Restore a snapshot with options", media: "application/octet-stream", body: []byte{}, answer: client.Restored{},
			errors: []client.Code{client.CodeConflict}, limit: maxSnapshot, query: []parameter{
				{"dry_run", "Report the effects without changing anything", boolean},
				{"revoke_later_hosts", "Revoke every host that joined after the snapshot", boolean},
			},
		}},
		{http.MethodGet, "/v1/audit", acl.Read, acl.Audit, nil, a.auditLog, operation{
			summary: "List audit records, oldest first", answer: client.AuditLog{}, query: []parameter{
				{"server", "Filter by server", text},
				{"who", "Filter by the caller's ID, display name or actor", text},
				{"kind", "Filter by resource type, or by the kind of the changed resource", text},
				{"outcome", "Filter by outcome: allowed, denied or failed", text},
				{"request_id", "Filter by request ID", text},
				{"since", "Exclude records before this RFC 3339 time", dateTime},
				{"after", "Return records after this sequence number, in ascending order. Requires server", integer(0, 0)},
				{"limit", "Maximum number of records (default 100)", integer(1, client.MaxAudit)},
				{"follow", "Stream the matching records, followed by new ones, as server-sent events", boolean},
			},
		}},

		// Each resource is authorized individually.
		{http.MethodPost, "/v1/delete", acl.Write, acl.Each, nil, a.deleteAll, operation{
			summary: "Delete resources atomically", body: client.DeleteRequest{}, answer: client.Result{}, errors: conflicts, limit: maxApply,
			query: []parameter{reviewed},
		}},
		{http.MethodGet, pattern(client.KindNode) + "/drain", acl.Read, acl.Node, one(node), drainReporter{a}.status, operation{
			summary: "Get the drain status and open sessions of a node", answer: client.DrainStatus{}, errors: absent, kind: node,
			query: []parameter{stale, maxStale},
		}},
		{http.MethodPut, pattern(client.KindNode) + "/drain", acl.Write, acl.Node, one(node), a.drain, operation{
			summary: "Drain a node", body: client.DrainRequest{}, answer: client.Result{}, errors: absent, kind: node,
		}},
		{http.MethodDelete, pattern(client.KindNode) + "/drain", acl.Write, acl.Node, one(node), a.undrain, operation{
			summary: "Stop draining a node", answer: client.Result{}, errors: conflicts, kind: node, query: []parameter{drained},
		}},
		{http.MethodPost, pattern(client.KindNode) + "/leave", acl.Write, acl.Node, one(node), a.leave, operation{
			summary: "Remove the instances of an unreachable node", answer: client.Result{}, errors: conflicts, kind: node,
		}},
		{http.MethodGet, pattern(client.KindNode) + "/old-proxies", acl.Read, acl.Node, one(node), oldProxyHandler{a}.list, operation{
			summary: "List the old proxy processes of a node", answer: client.OldProxies{}, errors: absent, kind: node, query: staleness,
		}},
		{http.MethodPost, pattern(client.KindNode) + "/old-proxies/close", acl.Write, acl.Node, one(node), oldProxyHandler{a}.closeSessions, operation{
			summary: "Close the old proxy processes of a node", body: client.CloseOldProxiesRequest{}, answer: client.OldProxies{},
			errors: absent, kind: node,
		}},
		{http.MethodGet, "/v1/old-proxies", acl.Read, acl.Node, some, oldProxyHandler{a}.list, operation{
			summary: "List the old proxy processes of all nodes", answer: client.OldProxies{}, query: staleness,
		}},
		{http.MethodPost, "/v1/old-proxies/close", acl.Write, acl.Operator, nil, oldProxyHandler{a}.closeSessions, operation{
			summary: "Close the old proxy processes of all nodes", body: client.CloseOldProxiesRequest{}, answer: client.OldProxies{},
		}},
		{http.MethodGet, pattern(client.KindInstance) + "/drain", acl.Read, acl.Instance, one(instance), drainReporter{a}.status, operation{
			summary: "Get the drain status and open sessions of an instance", answer: client.DrainStatus{}, errors: absent, kind: instance,
			query: []parameter{stale, maxStale},
		}},
		{http.MethodPut, pattern(client.KindInstance) + "/drain", acl.Write, acl.Instance, one(instance), a.drain, operation{
			summary: "Drain an instance", body: client.DrainRequest{}, answer: client.Result{}, errors: absent, kind: instance,
		}},
		{http.MethodDelete, pattern(client.KindInstance) + "/drain", acl.Write, acl.Instance, one(instance), a.undrain, operation{
			summary: "Stop draining an instance", answer: client.Result{}, errors: conflicts, kind: instance, query: []parameter{drained},
		}},

		{http.MethodGet, "/v1/intentions/history", acl.Read, acl.Intention, some, a.intentionJournal().history, operation{
			summary: "List changes to intentions, newest first", answer: client.History{},
			query: append(historyOf("intentions"), parameter{"source", "Filter intentions by source", text}),
		}},
		// Each intention is authorized individually.
		{http.MethodPost, "/v1/intentions/undo", acl.Write, acl.Each, nil, a.intentionJournal().undo, operation{
			summary: "Undo a change to intentions", body: client.UndoRequest{}, answer: client.Result{}, errors: conflicts,
			query: []parameter{reviewed},
		}},
		{http.MethodGet, "/v1/routes/history", acl.Read, acl.Service, some, a.routeJournal().history, operation{
			summary: "List changes to routes and service policies, newest first", answer: client.History{}, query: historyOf("routes and policies"),
		}},
		{http.MethodPost, "/v1/routes/undo", acl.Write, acl.Each, nil, a.routeJournal().undo, operation{
			summary: "Undo a change to routes and service policies", body: client.UndoRequest{}, answer: client.Result{}, errors: conflicts,
			query: []parameter{reviewed},
		}},

		// Viewing individual requests requires the tap verb on the destination. Without a destination, callers see the ones that they may tap.
		{http.MethodGet, "/v1/tap", acl.Tap, acl.Service, tapped, a.tap, operation{
			summary: "Stream requests and TCP sessions as they complete", media: "text/event-stream",
			query: flowParameters("src", "dst", "status", "method", "path", "denied", "failed", "both", "observed", "trace_id"),
		}},
		{http.MethodGet, "/v1/intentions/observed", acl.Tap, acl.Service, tapped, a.observed, operation{
			summary: "List the calls that would be affected by ending observe mode for intentions and namespaces", answer: client.Observed{}, errors: absent,
			query: append(flowParameters("src", "dst"), windowStart),
		}},
		{http.MethodGet, "/v1/denials", acl.Tap, acl.Service, tapped, a.denials, operation{
			summary: "List denied and failed calls, newest first", answer: flow.Answer{},
			query: flowParameters("src", "dst", "status", "method", "path", "failed", "since", "limit", "trace_id"),
		}},
		{http.MethodGet, "/v1/outside", acl.Tap, acl.Service, tapped, a.outsideNames, operation{
			summary: "List the external hostnames that services have called", answer: flow.Answer{}, query: flowParameters("src", "dst", "denied", "since", "limit"),
		}},
		{http.MethodGet, "/v1/explain/{id}", acl.Tap, acl.Service, some, a.explainID, operation{
			summary: "Explain a denial or error by its mesh-error-id", answer: client.Explanation{}, errors: absent,
		}},
		{http.MethodGet, "/v1/top", acl.Read, acl.Service, some, a.top, operation{
			summary: "Stream live traffic statistics between services", media: "text/event-stream", query: flowParameters("src", "dst", "interval"),
		}},
		{http.MethodGet, "/v1/flows", acl.Read, acl.Service, some, a.flows, operation{
			summary: "Query the traffic history", answer: flow.Report{}, query: windowParameters(),
		}},
		{http.MethodGet, "/v1/discovery", acl.Read, acl.Service, some, discoverer{a}.serve, operation{
			summary: "List the workloads and calls outside the mesh", answer: client.Discovery{}, query: discoveryParameters(),
		}},
		{http.MethodPost, "/v1/adoptions/test", acl.Write, acl.Intention, some, discoverer{a}.testPaths, operation{
			summary: "Test the network paths that an adoption step would use", body: client.PathTestRequest{}, answer: client.PathTest{},
		}},
		{http.MethodGet, "/v1/intentions/suggest", acl.Tap, acl.Service, tapped, a.suggest, operation{
			summary: "Suggest least-privilege intentions for the recorded calls", answer: client.Suggestion{}, query: suggestParameters(),
		}},
		{http.MethodPost, "/v1/intentions/plan", acl.Tap, acl.Service, some, a.planIntentions, operation{
			summary: "Preview which recorded calls an intention change would deny or allow", body: client.PlanRequest{}, answer: client.Impact{},
			errors: absent, limit: maxApply,
		}},
		// Each event is authorized individually.
		{http.MethodGet, "/v1/events", acl.Read, acl.Self, nil, a.timelineEvents, operation{
			summary: "List mesh events, newest first", answer: client.Timeline{}, query: eventParameters(),
		}},

		{http.MethodGet, "/v1/tokens", acl.Read, acl.Tokens, some, a.tokens, operation{
			summary: "List the API tokens visible to the caller", answer: client.Tokens{}, query: []parameter{stale},
		}},
		{http.MethodPost, "/v1/tokens", acl.Write, acl.Tokens, nil, a.createToken, operation{
			summary: "Create an API token, limited to the caller's own permissions", body: client.TokenRequest{}, answer: client.NewToken{}, errors: conflicts,
			query: []parameter{{"handover", "Reuse the secret of a token that was deleted with the same handover value", text}},
		}},
		{http.MethodGet, "/v1/tokens/{accessor}", acl.Read, acl.Tokens, token, a.token, operation{
			summary: "Get an API token", answer: client.Token{}, query: []parameter{stale}, errors: absent,
		}},
		{http.MethodPut, "/v1/tokens/{accessor}", acl.Write, acl.Tokens, token, a.updateToken, operation{
			summary: "Update an API token without changing its secret", body: client.TokenUpdate{}, answer: client.Token{}, errors: conflicts,
			query: []parameter{{"force", "Update the token even if no token with full access would remain", boolean}},
		}},
		{http.MethodDelete, "/v1/tokens/{accessor}", acl.Write, acl.Tokens, token, a.deleteToken, operation{
			summary: "Delete a token, and revoke its unused join and peering tokens", answer: client.DeletedToken{}, errors: conflicts,
			query: []parameter{
				{"force", "Delete the token even if it is the last one with full access", boolean},
				{"cascade", "Also delete the tokens that it created, directly or indirectly", boolean},
				{"keep_children", "Keep the tokens that it created. If any are valid, either this or cascade is required", boolean},
				{"handover", "A random value that lets the caller reuse the secret, by passing the same value when it creates a token. Do not store it", text},
			},
		}},
		{http.MethodPost, "/v1/tokens/{accessor}/rotate", acl.Write, acl.Tokens, token, a.rotateToken, operation{
			summary: "Rotate an API token's secret", body: client.RotateRequest{}, answer: client.NewToken{}, errors: conflicts,
		}},
		// A login counts as a write only after the provider confirms it, so that unauthenticated clients can't fill the audit log.
		{http.MethodGet, "/v1/login", acl.Read, acl.Login, nil, a.loginMethods, operation{
			summary: "Check whether OIDC login is available", answer: client.LoginMethods{},
		}},
		{http.MethodPost, "/v1/login/start", acl.Read, acl.Login, nil, a.startLogin, operation{
			summary: "Start a browser login", body: client.LoginStart{}, answer: client.LoginPrompt{}, errors: absent, limit: maxLogin,
		}},
		{http.MethodPost, "/v1/login/device", acl.Read, acl.Login, nil, a.startDeviceLogin, operation{
			summary: "Start a device login", body: client.LoginStart{}, answer: client.LoginPrompt{}, errors: absent, limit: maxLogin,
		}},
		{http.MethodPost, "/v1/login/token", acl.Read, acl.Login, nil, a.finishLogin, operation{
			summary: "Exchange the OIDC provider's code for an API token", body: client.LoginGrant{}, answer: client.Login{}, errors: absent, limit: maxLogin,
		}},
		{http.MethodPost, "/v1/login/workload", acl.Read, acl.Login, nil, workloadLogins{a}.login, operation{
			summary: "Exchange a Nomad or CI identity for an API token", body: client.WorkloadLogin{}, answer: client.NewToken{}, limit: maxWorkloadLogin,
		}},
		{http.MethodPost, "/v1/logout", acl.Write, acl.Self, nil, a.logout, operation{
			summary: "End the caller's login session", answer: client.Token{}, errors: []client.Code{client.CodeConflict},
		}},
		{http.MethodGet, "/v1/whoami", acl.Read, acl.Self, nil, a.whoami, operation{
			summary: "Get the caller's identity and permissions", answer: client.Whoami{},
		}},
		{http.MethodPost, "/v1/can-i", acl.Read, acl.Self, nil, a.canI, operation{
			summary: "Check whether an operation is permitted", body: client.CanRequest{}, answer: client.Can{}, errors: absent,
		}},

		{http.MethodGet, "/v1/members", acl.Read, acl.Operator, nil, a.members, operation{
			summary: "List the servers and the status that each one reports", answer: client.Members{},
		}},
		{http.MethodPost, "/v1/operator/migrate", acl.Write, acl.Operator, nil, a.migrate, operation{
			summary: "Migrate the state to another store", body: client.MigrateRequest{}, answer: client.Migrated{}, errors: []client.Code{client.CodeConflict},
		}},
		{http.MethodGet, "/v1/operator/keys", acl.Read, acl.Operator, nil, a.clusterKeys, operation{
			summary: "List the cluster keys by ID, and which servers have them", answer: client.ClusterKeys{}, query: staleness,
		}},
		{http.MethodPost, "/v1/operator/keys/rotate", acl.Write, acl.Operator, nil, a.rotateKey, operation{
			summary: "Start a rotation to a cluster key that every server has", body: client.RotateKeyRequest{}, answer: client.ClusterKeys{},
			errors: []client.Code{client.CodeConflict},
		}},
		{http.MethodPost, "/v1/operator/raft/transfer", acl.Write, acl.Operator, nil, a.transfer, operation{
			summary: "Transfer leadership to another server", body: client.TransferRequest{}, answer: client.Transferred{}, errors: conflicts,
		}},
		{http.MethodDelete, "/v1/operator/raft/servers/{name}", acl.Write, acl.Operator, nil, a.removeServer, operation{
			summary: "Permanently remove a server from the cluster", answer: client.Member{}, errors: conflicts,
		}},
	}
	rs = append(rs, a.caRoutes()...)
	rs = append(rs, a.gatewayCertificateRoutes()...)
	rs = append(rs, a.peerRoutes()...)
	rs = append(rs, a.rolloutRoutes()...)
	rs = append(rs, incidentRoutes(a)...)
	for _, k := range a.resources.Collections() {
		rs = append(rs, a.kindRoutes(k)...)
	}
	return rs
}

// pattern returns the URL pattern for a single resource of a kind.
func pattern(kind client.Kind) string {
	return "/v1/" + kind.Collection() + "/{" + strings.Join(kind.Parts(), "}/{") + "}"
}

// kindRoutes returns the standard routes of a kind.
func (a *API) kindRoutes(k resource.Collection) []route {
	name, governing, query := string(k.Kind()), resource.ACLResource(k.Kind()), []parameter{}
	if k.Kind() == client.KindIntention {
		query = append(query, foreign)
	}
	write := slices.Concat(query, []parameter{revisions})
	remove, deletion, conditional := a.delete, write, true
	if k.Kind() == client.KindSet {
		remove, deletion, conditional = a.deleteSet, []parameter{{"prune", "Also delete the resources in the set", boolean}}, false
	}
	return []route{
		{http.MethodGet, "/v1/" + k.Kind().Collection(), acl.Read, governing, some, a.list, operation{
			summary: "List or watch " + k.Kind().Collection(), answer: client.List{}, query: listParametersOf(k), kind: k,
		}},
		{http.MethodGet, pattern(k.Kind()), acl.Read, governing, one(k), a.get, operation{
			summary: "Get one " + name, answer: client.Item{}, query: append(query, stale, maxStale), errors: absent, kind: k,
		}},
		{http.MethodPut, pattern(k.Kind()), acl.Write, governing, one(k), a.put, operation{
			summary: "Create or update one " + name, body: k.Spec(), answer: client.Result{}, query: write, errors: conflicts, conditional: conditional, kind: k,
		}},
		{http.MethodDelete, pattern(k.Kind()), acl.Write, governing, one(k), remove, operation{
			summary: "Delete one " + name, answer: client.Result{}, query: deletion, errors: conflicts, conditional: conditional, kind: k,
		}},
	}
}

// historyOf describes the parameters that all histories have.
func historyOf(what string) []parameter {
	return []parameter{
		{"namespace", "Filter " + what + " by destination namespace", text},
		{"destination", "Filter " + what + " by destination", text},
		{"since", "Include only changes after this time", dateTime},
		{"limit", "Maximum number of transactions (default 100)", integer(1, maxHistory)},
		{"continue", "The continue value from the previous page", text},
		stale, maxStale,
	}
}

func listParametersOf(k resource.Collection) []parameter {
	out := []parameter{
		{"limit", "Maximum number of items", integer(1, maxPage)},
		{"continue", "The continue value from the previous page", text},
		{"prefix", "Filter by name prefix", text},
		{"watch", "Stream the current state, followed by every change, as server-sent events", boolean},
		stale, maxStale,
	}
	if len(k.Kind().Parts()) > 1 {
		out = append(out, parameter{"namespace", "Filter by namespace", text})
	}
	if k.Kind() == client.KindInstance {
		out = append(out, parameter{"node", "Filter by node", text})
	}
	if referenceFilters(k.Kind()) != nil {
		out = append(out, parameter{"refers_to", "Filter intentions by label/NAME or jwt_provider/NAME, or nodes by problems with node/NAME", text})
	}
	if k.Labeled() {
		out = append(out, parameter{"label", "Filter by NAME=VALUE, or by NAME to match any value. Can be repeated", texts})
	}
	return out
}

// flowParameters describes the named parameters of a flow.Query.
func flowParameters(names ...string) []parameter {
	all := []parameter{
		{"src", "Filter by source: SERVICE, NAMESPACE/SERVICE, NAMESPACE/* or a SPIFFE ID", text},
		{"dst", "Filter by destination, in the same format as src", text},
		{"status", "Filter by status code, such as 403, or by class, such as 4xx", text},
		{"method", "Filter by HTTP method", text},
		{"path", "Filter by path prefix", text},
		{"denied", "Include only calls that were denied, or rejected on the mesh port", boolean},
		{"failed", "Include errors generated by a proxy in addition to denials", boolean},
		{"both", "Include both proxies' records. By default, the caller's proxy reports only requests that never reached the destination's", boolean},
		{"since", "Exclude records before this RFC 3339 time", dateTime},
		{"limit", "Maximum number of records (default 100)", integer(1, flow.MaxLimit)},
		{"observed", "Include only calls whose outcome would change if intentions in observe mode were enforced", boolean},
		{"trace_id", "Filter by trace ID", text},
		{"interval", "Sampling interval, from 500ms to 1m (default 2s)", text},
	}
	return slices.DeleteFunc(all, func(p parameter) bool { return !slices.Contains(names, p.name) })
}
