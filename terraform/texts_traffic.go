package terraform

import (
	"cmp"

	"github.com/meshd/meshd/catalog/traffic"
)

// trafficTexts is the part of texts about routes and service policies. intention has the
// texts of the fields that a match shares with an intention.
func trafficTexts(intention map[string]string) map[string]string {
	const policy, port, rule = "service_policy", "service_policy.ports", "route.rules"
	all := map[string]string{
		policy: "How callers treat a service: subsets, timeouts, retries, limits, ejection and balancing.",
		port:   "What is different for single ports, by their names.",

		"route":               "Where the requests for a service go. The token needs `write` on the service, and on all that it sends or mirrors to.",
		"route.override_from": "The callers whose header `mesh-route` picks a subset: `web`, `ns/web`, `ns/*` or `*`.",
		rule:                  "The first rule that matches decides. Other requests go to the service as without a route.",
	}
	add := func(fields map[string]string, places ...string) {
		for _, at := range places {
			for name, text := range fields {
				all[at+"."+name] = text
			}
		}
	}
	add(map[string]string{"namespace": "The namespace, by default `default`.", "name": "The name of the service."}, policy, "route")
	add(settingTexts(), policy, port, rule)
	add(ruleTexts(), rule)
	add(admissionTexts(), policy)
	add(map[string]string{
		"service": "The server, if it is a service of the mesh. It is called with the identity of this service, which needs an intention to it.",
		"port":    "A port of `service`. By default, its default port.",
		"address": "The server, if it runs beside each instance: a loopback address such as `127.0.0.1:9191`.",
	}, policy+".ext_authz", policy+".rate_limit_service")
	add(map[string]string{"ports": "The ports of this service that it is for. By default, all."},
		policy+".ext_authz", policy+".rate_limit_service", policy+".filters")
	add(map[string]string{
		"service": "Another service: `billing` (in the namespace `default`) or `ns/billing`. Callers need an intention to it.",
		"port":    "By default, the port that was called, or the default port of another service.",
		"subset":  "By default, the service's `default_subset`.",
	}, policy+".failover", port+".failover", rule+".to", rule+".mirror")
	add(map[string]string{
		"header": "The name of a header.", "cookie": "The name of a cookie.",
		"jwt_claim": "A claim of the bearer token, which isn't verified.", "source": "The calling service on its host.",
	}, policy+".hash_on", port+".hash_on", rule+".hash_on", rule+".sticky")
	add(map[string]string{
		"host": "The new host.", "path": "The new path.", "path_prefix": "Replaces `match.path_prefix` in the path.",
	}, rule+".rewrite", rule+".redirect")
	add(map[string]string{
		"set": "Headers that replace those of their names.", "add": "Headers that are added.", "remove": "The names of headers that are removed.",
	}, rule+".request_headers", rule+".response_headers", rule+".mirror.request_headers")
	for name, text := range traffic.MatchDescriptions() {
		all[rule+".match."+name] = cmp.Or(text, intention["intention.rules."+name])
	}
	condition := map[string]string{"name": "Its name.", "present": "It must be there."}
	for _, name := range []string{"exact", "prefix", "suffix", "regex", "invert"} {
		condition[name] = intention["intention.rules.headers."+name]
	}
	add(condition, rule+".match.headers", rule+".match.query")
	return all
}

func settingTexts() map[string]string {
	return map[string]string{
		"subsets":                      "Groups of instances by name, each with the `meta` values that its instances have.",
		"default_subset":               "Serves where no subset is named. By default, all instances do.",
		"failover":                     "Tried in order when no destination of a request has an instance.",
		"timeouts":                     "Durations such as `2s`. `0s` is off.",
		"timeouts.request":             "For all tries together, until the response ends or begins to stream. By default, off.",
		"timeouts.per_try":             "For one try. By default, off.",
		"timeouts.idle":                "For a request without a byte in either direction. By default, `1h` until the response begins.",
		"timeouts.max_stream":          "For a request to its very end. By default, off.",
		"timeouts.connect":             "For making a connection, by default `1s`. Only in a service policy.",
		"retry":                        "Which requests are repeated although an application got them.",
		"retry.attempts":               "1 to 10, the first try included. By default, 3.",
		"retry.on":                     "`5xx`, `gateway_error`, `reset`, `timeout`, a status such as `429`, or a gRPC status such as `unavailable`.",
		"retry.methods":                "By default, the idempotent ones. A request with an `Idempotency-Key` may always be repeated.",
		"retry.backoff":                "The first and the longest pause, by default `25ms..250ms`.",
		"retry_budget":                 "Bounds the retries of all callers.",
		"retry_budget.percent":         "Retries for 100 requests, by default 20.",
		"retry_budget.min_per_second":  "Retries that all callers together may always make, by default 10.",
		"limits":                       "What one caller sends at a time.",
		"limits.connections":           "TCP sessions.",
		"limits.pending":               "Connections that are being made.",
		"limits.requests":              "HTTP requests.",
		"limits.requests_per_instance": "HTTP requests to one of several instances. By default, half of `requests`.",
		"peer_failover":                "Sends calls to the service of the same name at peers while the local instances can't serve them.",
		"peer_failover.peers":          "The peers, in the order in which they are tried.",
		"peer_failover.min_healthy":    "How many local instances can carry all traffic, by default 1. Fewer keep their part of it.",
		"peer_failover.max_latency":    "Requests move away while most local answers take longer than this to begin.",
		"rate_limit":                   "What all instances get together, in rates such as `300/s`, `20/m` or `50/10s`. A rule with one needs a `name`.",
		"rate_limit.total":             "For all callers together.",
		"rate_limit.per_source":        "For each calling service.",
		"rate_limit.per_header":        "For each value of a header. Requests without it count as one value.",
		"rate_limit.per_header.name":   "The name of the header.",
		"rate_limit.per_header.rate":   "The rate of each value.",
		"ejection":                     "When its answers take an instance out of use.",
		"ejection.enabled":             "By default, true. An instance that can't be connected to is always ejected.",
		"ejection.failures":            "Failures in a row that make an instance suspect, by default 5.",
		"ejection.success_percent":     "A lower success rate in 10 seconds makes it suspect too. By default, 80.",
		"ejection.min_requests":        "The requests needed for a success rate, by default 5.",
		"ejection.margin":              "The percentage points by which a suspect must be worse than the others, by default 20.",
		"ejection.max_percent":         "The part of a subset that may be ejected, by default 50.",
		"ejection.backoff":             "The first and the longest ejection, by default `1s..5m`.",
		"balance":                      "`peak_ewma` (the default for HTTP), `least_request`, `round_robin`, `random`, `ring_hash` or `maglev`.",
		"hash_on":                      "The key of `ring_hash` and `maglev`. Set one field.",
		"zones":                        "`proportional` (the default), `prefer` or `off`.",
		"slow_start":                   "How long a new instance takes to get its full share, by default `10s`.",
		"max_connection_age":           "After this time, a connection is closed when it is idle. By default, `1h` for HTTP and off for TCP.",
		"deadline":                     "`check` (the default) refuses expired requests. `follow` also cuts them off, and hands the deadline on.",
	}
}

func admissionTexts() map[string]string {
	const entry = "rate_limit_service.descriptors.entries"
	return map[string]string{
		"ext_authz":                      "Has each request decided by a server of Envoy's `ext_authz` v3 gRPC protocol, after the intentions. Without an answer, it gets 503.",
		"ext_authz.timeout":              "By default, `200ms`.",
		"ext_authz.paths":                "Paths such as `/login` or `/admin/*`, in every spelling. By default, all.",
		"ext_authz.except_paths":         "Paths for which the server is not asked.",
		"ext_authz.context":              "Sent as `context_extensions`.",
		"rate_limit_service":             "Has each request counted by a server of Envoy's `rls` v3 protocol. Without an answer, it passes.",
		"rate_limit_service.timeout":     "By default, `50ms`.",
		"rate_limit_service.domain":      "The domain of the server's configuration.",
		"rate_limit_service.descriptors": "The counters that a request counts for.",
		entry:                            "Each has a key, and one of `value`, `header` and `from`.",
		entry + ".key":                   "A key of the server's configuration.",
		entry + ".value":                 "A fixed value.",
		entry + ".header":                "The header that has the value. Without it, the value is `(none)`.",
		entry + ".from":                  "`source`, `method` or `path`.",
		"filters":                        "Filters that were built into the service's mesh-proxy, in the order in which they run. A proxy that lacks one denies.",
		"filters.name":                   "The name that the filter has in the proxy.",
		"filters.config":                 "Its settings. They are no place for secrets.",
	}
}

func ruleTexts() map[string]string {
	return map[string]string{
		"name":                   "A name for people.",
		"ports":                  "The ports that the rule is for. By default, all.",
		"match":                  "Conditions that must all be true. By default, everything matches.",
		"to":                     "The destinations. By default, the service itself.",
		"to.weight":              "Its share in proportion to the others. Required if there are several.",
		"sticky":                 "Keeps the requests with one key at one destination. Set one field.",
		"strict":                 "Fails the share of a destination without instances, instead of giving it to the others.",
		"rewrite":                "Changes the host or the path.",
		"redirect":               "Answers with a redirect.",
		"redirect.scheme":        "`http` or `https`.",
		"redirect.status":        "301, 302 (the default), 303, 307 or 308.",
		"request_headers":        "Changes the headers of the request.",
		"response_headers":       "Changes the headers of the response.",
		"mirror":                 "Gets copies of requests. Its answers are dropped.",
		"mirror.percent":         "By default, 100.",
		"mirror.methods":         "By default, `GET` and `HEAD`.",
		"mirror.request_headers": "Changes the headers of the copy.",
		"fault":                  "Makes tries slow or fail on purpose.",
		"fault.percent":          "By default, 100.",
		"fault.delay":            "How long a try is delayed.",
		"fault.status":           "Answers with this status, 400 to 599.",
		"fault.grpc_status":      "Answers with this gRPC status, such as `unavailable`.",
		"fault.reset":            "Fails like a broken connection.",
		"fault.for":              "How long the fault lasts from when it is written, at most `24h`.",
	}
}
