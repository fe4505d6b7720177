package main

// exemptions lists what no row measures. Each key is a reason, and the entries are as TestEverythingIsMeasured prints them.
func exemptions() map[string][]string {
	return map[string][]string{
		"only groups subcommands": {
			"meshctl audit", "meshctl ca", "meshctl ca revoke", "meshctl capture", "meshctl context", "meshctl egress", "meshctl envoy",
			"meshctl export", "meshctl import", "meshctl ingress", "meshctl intention", "meshctl operator", "meshctl operator key",
			"meshctl operator raft", "meshctl policy", "meshctl proxy", "meshctl role", "meshctl route", "meshctl snapshot", "meshctl token",
		},
		"doesn't read the mesh": {
			"meshctl audit verify", "meshctl completion", "meshctl context delete", "meshctl context list", "meshctl context use",
			"meshctl envoy bootstrap", "meshctl ingress export", "meshctl man", "meshctl operator keygen",
			"consul: PUT /v1/config", "consul: DELETE /v1/config/ingress-gateway/{name}", "consul: DELETE /v1/config/terminating-gateway/{name}",
		},
		"runs until it is interrupted, at a cost that follows the activity that it shows": {
			"meshctl audit tail", "meshctl tap", "meshctl ui", "server: GET /v1/tap", "server: GET /v1/top",
		},
		"is the same as its subcommand start": {"meshctl drill", "meshctl rollout"},
		"is measured through meshctl": {
			"server: DELETE /v1/sets/{name}", "server: POST /v1/ca/revoke", "server: POST /v1/snapshot/restore", "agent: POST /v1/agent/commands",
		},
		"shares its handler with a measured route": {
			"server: PUT /v1/snapshot", "consul: PUT /v1/agent/check/warn/{id}",
			"server: GET /v1/join_rules", "server: GET /v1/join_rules/{name}", "server: PUT /v1/join_rules/{name}",
			"server: DELETE /v1/join_rules/{name}", "server: GET /v1/sets", "server: GET /v1/sets/{name}",
		},
		"is written only by agents, or by apply": {
			"server: PUT /v1/instances/{namespace}/{service}/{node}/{id}", "server: DELETE /v1/instances/{namespace}/{service}/{node}/{id}",
			"server: PUT /v1/sets/{name}",
		},
		"collects profiles and logs, whose size depends on the process": {"meshctl debug", "agent: GET /v1/agent/debug/{part}"},
		"replaces keys or certificates throughout the mesh, which can't be repeated in turns": {
			"meshctl ca abort", "meshctl ca csr", "meshctl ca drill", "meshctl ca revoke leaf", "meshctl ca rotate", "meshctl operator key rotate",
			"server: POST /v1/ca/abort", "server: POST /v1/ca/csr", "server: POST /v1/ca/drill", "server: POST /v1/ca/rotate",
			"server: POST /v1/operator/keys/rotate",
		},
		"takes the measured host out of service, or replaces its proxy": {
			"meshctl proxy close-old", "meshctl proxy restart", "agent: POST /v1/agent/leave", "agent: POST /v1/agent/old-proxies/close",
			"agent: POST /v1/agent/pre-shutdown", "agent: POST /v1/agent/proxies/{id}/restart", "consul: PUT /v1/agent/maintenance",
			"server: POST /v1/nodes/{name}/old-proxies/close", "server: POST /v1/old-proxies/close",
		},
		"needs traffic capture, which would change every other row": {
			"meshctl capture confirm", "meshctl capture hook", "meshctl capture off", "meshctl capture on", "meshctl capture plan",
			"meshctl capture restore", "meshctl capture status", "server: POST /v1/adoptions/test",
			"agent: GET /v1/agent/capture", "agent: GET /v1/agent/capture/plan", "agent: GET /v1/agent/capture/sessions",
			"agent: POST /v1/agent/capture/adoptions", "agent: POST /v1/agent/capture/confirm", "agent: POST /v1/agent/capture/off",
			"agent: POST /v1/agent/capture/on", "agent: POST /v1/agent/capture/postpone",
		},
		"needs an active alert, a failed call or an unreachable host, and the measured mesh is healthy": {
			"meshctl alerts ack", "meshctl alerts unack", "meshctl nodes leave", "meshctl nodes release",
			"server: GET /v1/incidents/{id}", "server: PUT /v1/incidents/{id}/acknowledgment", "server: DELETE /v1/incidents/{id}/acknowledgment",
			"server: GET /v1/explain/{id}", "server: POST /v1/held-nodes/release", "server: POST /v1/nodes/{name}/leave",
		},
		"needs more servers, or another store": {
			"meshctl operator migrate", "meshctl operator raft remove", "meshctl operator raft transfer", "meshctl operator restart",
			"server: DELETE /v1/operator/raft/servers/{name}", "server: POST /v1/operator/migrate", "server: POST /v1/operator/raft/transfer",
		},
		"needs a second mesh": {
			"meshctl intention align", "meshctl peers join", "meshctl peers remove", "meshctl peers token",
			"server: POST /v1/intentions/align", "server: POST /v1/peers/{name}/join", "server: POST /v1/peers/{name}/token",
		},
		"needs an identity provider": {
			"meshctl login", "meshctl logout", "meshctl token login", "consul: POST /v1/acl/login", "consul: POST /v1/acl/logout",
			"server: POST /v1/login/device", "server: POST /v1/login/start", "server: POST /v1/login/token", "server: POST /v1/login/workload",
			"server: POST /v1/logout",
		},
		"needs an alert receiver, or an ACME server": {
			"meshctl alerts test", "server: POST /v1/alerts/test", "meshctl ingress renew", "server: POST /v1/gateways/{namespace}/{name}/renew",
		},
		"needs a Nomad allocation, or a Connect-native client": {
			"consul: GET /v1/meshd/proxy/{id}", "consul: GET /v1/agent/connect/ca/leaf/{name}",
		},
	}
}
