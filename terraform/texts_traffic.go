package terraform

import (
	"cmp"

	"github.com/meshd/meshd/catalog/traffic"
)

// trafficTexts returns the descriptions for routes and service policies. It reuses the descriptions
// in intention for the match fields that routes and intentions share.
func trafficTexts(intention map[string]string) map[string]string {
	const policy, port, rule = "service_policy", "service_policy.ports", "route.rules"
	all := map[string]string{
		policy: "Manages a service policy, which configures subsets, timeouts, retries, limits, outlier ejection and load balancing for calls to a service.",
		port:   "Per-port overrides, keyed by port name.",

		policy + ".roles": "Instance roles, keyed by name. A role is a subset of the instances whose `role` metadata has that value. " +
			"It never includes stale instances, and each instance's proxy enforces it.",
		policy + ".roles.exclusive":     "Whether to refuse new sessions and raise an alert while more than one instance claims the role.",
		policy + ".roles.keep_sessions": "Whether an instance's sessions stay open when it loses the role. By default, they are closed.",

		policy + ".role_peers": "The peer meshes whose instances can also hold the service's roles. " +
			"Each of them must list this mesh, declare the same roles, and export the service.",

		policy + ".subset_rules": "Subsets that select instances by tags and metadata, keyed by name. " +
			"An instance must meet all of a rule's conditions.",
		policy + ".subset_rules.any_of": "Alternative sets of conditions, of which an instance must meet at least one.",
		policy + ".subset_rules.keep_sessions": "Whether TCP sessions stay open when their instance leaves the subset. " +
			"By default, they are closed.",

		"route": "Manages a route, which controls where a service's requests are sent. " +
			"The API token needs `write` permission on the service and on every service that the route forwards or mirrors to. " +
			"For a peer mesh's service with another name, it needs `write` permission on that peer mesh instead.",
		"route.override_from": "The callers that can select a subset with the `mesh-route` header: `web`, `ns/web`, `ns/*` or `*`.",
		rule:                  "Routing rules. The first matching rule applies, and requests that match no rule go to the service as usual.",
	}
	add := func(fields map[string]string, places ...string) {
		for _, at := range places {
			for name, text := range fields {
				all[at+"."+name] = text
			}
		}
	}
	add(map[string]string{"namespace": "The namespace. Defaults to `default`.", "name": "The name of the service."}, policy, "route")
	add(settingTexts(), policy, port, rule)
	add(ruleTexts(), rule)
	add(selectorTexts(), policy+".subset_rules", policy+".subset_rules.any_of")
	add(admissionTexts(), policy)
	add(map[string]string{
		"service": "The mesh service that runs the server. Calls to it use this service's identity, so an intention must allow them.",
		"port":    "The name of a port on `service`. If omitted, the default port is used.",
		"address": "The loopback address of a server that runs alongside each instance, such as `127.0.0.1:9191`.",
	}, policy+".ext_authz", policy+".rate_limit_service")
	add(map[string]string{"ports": "The ports of this service that the setting applies to. Defaults to all ports."},
		policy+".ext_authz", policy+".rate_limit_service", policy+".filters")
	add(map[string]string{
		"service": "The target service: `billing` (in the `default` namespace) or `ns/billing`. An intention must allow callers to reach it.",
		"port":    "The target port. Defaults to the port that was called or, for a different service, that service's default port.",
		"subset":  "The target subset. Defaults to the service's `default_subset`.",
	}, policy+".failover", port+".failover", rule+".to", rule+".mirror",
		policy+".failover_rules.from", policy+".failover_rules.to", port+".failover_rules.from", port+".failover_rules.to")
	all[rule+".to.service"] += " Use `PEER:SERVICE` for a service in a peer mesh."
	add(map[string]string{
		"header": "The name of the header to use as the key.", "cookie": "The name of the cookie to use as the key.",
		"jwt_claim": "The bearer token claim to use as the key. The token is not verified.",
		"source":    "Whether to use the calling service and its host as the key. At an ingress gateway, the key is the client's IP address.",
		"path":      "Whether to use the request's path, without the query, as the key.", "query": "The name of the query parameter to use as the key.",
		"ttl": "Makes the proxy set `cookie`, with this lifetime. With `0s`, the cookie lasts until the browser closes. Allowed only in `hash_on`.",
	}, policy+".hash_on", port+".hash_on", rule+".hash_on", rule+".sticky")
	add(map[string]string{
		"host": "The new host.", "path": "The new path. `$1` to `$9` insert the capture groups of `match.path_regex`.",
		"path_prefix": "The replacement for the part of the path matched by `match.path_prefix`.",
	}, rule+".rewrite", rule+".redirect")
	add(map[string]string{
		"set": "The headers to set, replacing any existing values.", "add": "The headers to add.", "remove": "The names of the headers to remove.",
	}, rule+".request_headers", rule+".response_headers", rule+".mirror.request_headers")
	for name, text := range traffic.MatchDescriptions() {
		all[rule+".match."+name] = cmp.Or(text, intention["intention.rules."+name])
	}
	condition := map[string]string{"name": "The name of the header or query parameter.", "present": "Matches if the header or query parameter is present."}
	for _, name := range []string{"exact", "prefix", "suffix", "regex", "invert"} {
		condition[name] = intention["intention.rules.headers."+name]
	}
	add(condition, rule+".match.headers", rule+".match.query")
	return all
}

func selectorTexts() map[string]string {
	return map[string]string{
		"tags":          "The tags that an instance must have.",
		"not_tags":      "The tags that an instance must not have.",
		"tagged":        "Whether an instance must have at least one tag (`true`) or none (`false`).",
		"meta":          "The metadata values that an instance must have.",
		"not_meta":      "The metadata values that an instance must not have, by key.",
		"meta_keys":     "The metadata keys that an instance must have.",
		"not_meta_keys": "The metadata keys that an instance must not have.",
	}
}

func settingTexts() map[string]string {
	return map[string]string{
		"subsets":                      "Named groups of instances, each selected by a set of `meta` values.",
		"default_subset":               "The subset to use when none is specified. Defaults to all instances.",
		"failover":                     "Fallback targets, tried in order when none of a request's destinations has an available instance.",
		"failover_rules":               "Fallback targets for individual destinations.",
		"failover_rules.from":          "The destination that the rule applies to. Defaults to the service itself.",
		"failover_rules.to":            "The targets to try, in order, while `from` has no available instance.",
		"timeouts":                     "Timeouts, specified as durations such as `2s`. A value of `0s` disables the timeout.",
		"timeouts.request":             "The overall timeout across all attempts, until the response completes or starts streaming. Disabled by default.",
		"timeouts.per_try":             "The timeout for each attempt. Disabled by default.",
		"timeouts.idle":                "How long a request can go without data in either direction. Off by default.",
		"timeouts.max_stream":          "The maximum total duration of a request, including streaming. Disabled by default.",
		"timeouts.connect":             "The timeout for establishing a connection. Defaults to `1s`. Valid only in a service policy.",
		"retry":                        "Controls retries of requests that have already reached the application.",
		"retry.attempts":               "The maximum number of attempts, including the first, from 1 to 10. Defaults to 3.",
		"retry.on":                     "The conditions that trigger a retry: `5xx`, `gateway_error`, `reset`, `timeout`, an HTTP status such as `429`, or a gRPC status such as `unavailable`.",
		"retry.methods":                "The HTTP methods to retry. Defaults to the idempotent methods. Requests with an `Idempotency-Key` header can always be retried.",
		"retry.backoff":                "The initial and maximum delay between attempts. Defaults to `25ms..250ms`.",
		"retry_budget":                 "Limits the total number of retries across all callers.",
		"retry_budget.percent":         "The maximum number of retries as a percentage of requests. Defaults to 20.",
		"retry_budget.min_per_second":  "The number of retries per second that are always allowed across all callers. Defaults to 10.",
		"limits":                       "Circuit breaker limits on each caller's concurrent connections and requests.",
		"limits.connections":           "The maximum number of open TCP connections.",
		"limits.pending":               "The maximum number of pending connection attempts.",
		"limits.requests":              "The maximum number of concurrent HTTP requests.",
		"limits.requests_per_instance": "The maximum number of concurrent HTTP requests to each instance when there is more than one. Defaults to half of `requests`.",
		"peer_failover":                "Fails over to the service with the same name in peer meshes while the local instances cannot handle the traffic.",
		"peer_failover.peers":          "The peer meshes to fail over to, in order of preference.",
		"peer_failover.min_healthy":    "The number of healthy local instances needed to handle all traffic. With fewer, only a proportional share stays local. Defaults to 1.",
		"peer_failover.max_latency":    "Shifts requests to peer meshes while most local responses take longer than this to start.",
		"rate_limit":                   "Rate limits shared by all instances, such as `300/s`, `20/m` or `50/10s`. A route rule with a rate limit must have a `name`.",
		"rate_limit.total":             "The combined limit for all callers.",
		"rate_limit.per_source":        "The limit for each calling service.",
		"rate_limit.per_header":        "A limit for each distinct value of a header. Requests without the header share a single limit.",
		"rate_limit.per_header.name":   "The name of the header.",
		"rate_limit.per_header.rate":   "The limit for each header value.",
		"ejection":                     "Outlier ejection settings, which control when a failing instance is removed from load balancing.",
		"ejection.enabled":             "Whether outlier ejection is enabled. Defaults to `true`. Instances that fail to accept connections are always ejected.",
		"ejection.failures":            "The number of consecutive failures that makes an instance a candidate for ejection. Defaults to 5.",
		"ejection.success_percent":     "The success rate, measured over 10 seconds, below which an instance becomes a candidate for ejection. Defaults to 80.",
		"ejection.min_requests":        "The minimum number of requests needed to calculate a success rate. Defaults to 5.",
		"ejection.margin":              "How much worse than the other instances a candidate must perform to be ejected, in percentage points. Defaults to 20.",
		"ejection.max_percent":         "The maximum percentage of a subset that can be ejected. Defaults to 50.",
		"ejection.backoff":             "The initial and maximum ejection time. Defaults to `1s..5m`.",
		"balance":                      "The load balancing algorithm: `peak_ewma` (the default for HTTP), `least_request`, `round_robin`, `random`, `ring_hash` or `maglev`.",
		"hash_on":                      "The hash key for `ring_hash` and `maglev`. Set exactly one field, apart from `ttl`.",
		"zones":                        "The zone-aware routing mode: `proportional` (the default), `prefer` or `off`.",
		"slow_start":                   "How long a new instance takes to ramp up to its full share of traffic. Defaults to `10s`.",
		"max_connection_age":           "The age after which a connection is closed once it becomes idle. Defaults to `1h` for HTTP and is disabled for TCP.",
		"deadline": "How request deadlines are handled. `check` (the default) rejects requests whose deadline has passed. " +
			"`follow` also cancels requests when their deadline passes, and propagates the deadline.",
	}
}

func admissionTexts() map[string]string {
	const entry = "rate_limit_service.descriptors.entries"
	return map[string]string{
		"ext_authz": "Sends each request that intentions allow to an external authorization server, using Envoy's `ext_authz` v3 gRPC protocol. " +
			"If the server doesn't respond, the request fails with status 503.",
		"ext_authz.timeout":      "How long to wait for the authorization server. Defaults to `200ms`.",
		"ext_authz.paths":        "The paths that require authorization, such as `/login` or `/admin/*`. Equivalent forms of a path also match. Defaults to all paths.",
		"ext_authz.except_paths": "The paths that skip external authorization.",
		"ext_authz.context":      "Key-value pairs to send to the server as `context_extensions`.",
		"rate_limit_service": "Checks each request against an external rate limit service, using Envoy's `rls` v3 protocol. " +
			"If the service doesn't respond, the request is allowed.",
		"rate_limit_service.timeout":     "How long to wait for the rate limit service. Defaults to `50ms`.",
		"rate_limit_service.domain":      "The domain defined in the rate limit service's configuration.",
		"rate_limit_service.descriptors": "The descriptors that each request counts against.",
		entry:                            "The descriptor's entries. Each has a `key` and exactly one of `value`, `header` and `from`.",
		entry + ".key":                   "A descriptor key defined in the rate limit service's configuration.",
		entry + ".value":                 "A fixed value.",
		entry + ".header":                "The header to read the value from. If the header is missing, the value is `(none)`.",
		entry + ".from":                  "The request attribute to use as the value: `source`, `method` or `path`.",
		"multiplex":                      "Whether TCP sessions and HTTP/1.1 requests can share connections between proxies. If unset, only small HTTP/1.1 requests do.",
		"aperture":                       "Whether quiet callers use a rotating subset of the instances, if there are more than 100. Defaults to `true`.",
		"tls_origination":                "Makes the service's proxies connect to its instances with TLS. Instances in a container's network are not affected.",
		"tls_origination.server_name":    "The name to send as SNI and to verify in the certificate. Defaults to the instance's address.",
		"tls_origination.ca_file":        "The absolute path, on each instance's host, of a PEM file with the roots to trust. Defaults to the system trust store.",
		"filters":                        "Custom filters compiled into the service's mesh-proxy, in execution order. A proxy that is missing a listed filter denies the traffic.",
		"filters.name":                   "The name under which the filter is registered in the proxy.",
		"filters.config":                 "The filter's settings. Do not put secrets here.",
	}
}

func ruleTexts() map[string]string {
	return map[string]string{
		"name":                   "A human-readable name for the rule.",
		"ports":                  "The ports that the rule applies to. Defaults to all ports.",
		"match":                  "The conditions that a request must meet. If omitted, the rule matches all requests.",
		"to":                     "The destinations for matching requests. Defaults to the service itself.",
		"to.weight":              "The destination's relative share of traffic. Required if there are multiple destinations.",
		"sticky":                 "Sends requests with the same key to the same destination. Set exactly one field.",
		"strict":                 "Whether requests for a destination with no instances fail instead of being redistributed to the other destinations.",
		"rewrite":                "Rewrites the request's host or path.",
		"redirect":               "Responds with a redirect.",
		"redirect.scheme":        "The scheme to redirect to: `http` or `https`.",
		"redirect.status":        "The redirect status code: 301, 302 (the default), 303, 307 or 308.",
		"request_headers":        "Modifies the request headers.",
		"response_headers":       "Modifies the response headers.",
		"mirror":                 "Sends a copy of each request to another destination and discards the response.",
		"mirror.percent":         "The percentage of requests to mirror. Defaults to 100.",
		"mirror.methods":         "The HTTP methods to mirror. Defaults to `GET` and `HEAD`.",
		"mirror.request_headers": "Modifies the headers of the mirrored request.",
		"fault":                  "Injects delays or failures into request attempts.",
		"fault.percent":          "The percentage of attempts to affect. Defaults to 100.",
		"fault.delay":            "The delay to add to each affected attempt.",
		"fault.status":           "The HTTP status to respond with, from 400 to 599.",
		"fault.grpc_status":      "The gRPC status to respond with, such as `unavailable`.",
		"fault.reset":            "Whether to simulate a connection reset.",
		"fault.for":              "How long the fault stays active after it is applied, up to `24h`.",
	}
}
