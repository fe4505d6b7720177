package main

import (
	"net/http"

	"github.com/meshd/meshd/server/client"
)

const (
	nodeSpec   = `{"name": "sample", "services": ["$svc"]}`
	policySpec = `{"name": "sample", "rules": [{"kinds": ["node"], "name": "*", "verbs": ["read"]}]}`
	roleSpec   = `{"name": "sample", "policies": ["read-only"]}`
)

func routeRows() []row {
	const (
		access   = `{"source": "$src", "destination": "$svc"}`
		resource = `{"resources": [{"kind": "intention", "spec": ` + allowSpec + `}]}`
		instance = "/v1/instances/default/$svc/$host/$instance"
		rollout  = "POST /v1/rollouts/default/$svc/"
		position = `"generation": ?"(?P<generation>[^"]+)",\s*` + revision
	)

	var (
		drainInstance   = api("PUT "+instance+"/drain", "position").with("{}")
		undrainInstance = api("DELETE "+instance+"/drain", "position")
		pause           = api(rollout+"pause", "position").with("{}")
		resume          = api(rollout+"resume", "position").with("{}")
		write           = api("PUT "+newIntention, position).with(allowSpec)
	)

	return []row{
		{do: api("GET /v1/healthz", "ok")},
		{do: api("GET /v1/readyz", "ready")},
		{do: api("GET /v1/openapi.json", "/v1/apply")},
		{do: api("GET /v1/status", "scale.mesh")},
		{do: api("GET /v1/members", "leader")},
		{do: api("GET /v1/metrics", "mesh")},
		{do: api("GET /v1/debug/config", "scale.mesh")},
		{do: api("GET /v1/prometheus/sd", `\[`)},
		{do: api("GET /v1/operator/keys", `"id"`)},
		{do: api("GET /v1/login", `\{`)},
		{do: api("GET /v1/whoami", "scale.mesh")},
		{do: api("POST /v1/can-i", `"allowed": ?true`).with(`{"verb": "read", "kind": "service", "namespace": "default", "name": "$svc"}`)},
		{do: api("GET /v1/audit", "allowed")},
		{do: api("GET /v1/snapshot", "."), whole: true},
		{do: api("GET /v1/ca", "scale.mesh"), whole: true}, // it has no filter, and reports the first of all certificates to expire
		{do: api("GET /v1/ca/roots", "scale.mesh")},
		{do: api("GET /v1/ca/bundle", "x509-svid")},
		{do: api("GET /v1/ca/leaves", "$svc"), whole: true},
		{do: api("GET /v1/imports", `\{`)},
		{do: api("GET /v1/gateway-certificates", `\{`)},
		{do: api("GET /v1/references/dangling", `\{`), whole: true},
		{do: api("GET /v1/search?q=$svc", "$svc"), whole: true}, // it counts the matches of a pattern in every name, tag and address

		{do: api("GET /v1/services?prefix=$svc", "$svc")},
		{do: api("GET /v1/instances?prefix=$svc", "$instance")},
		{do: api("GET /v1/instances?node=$node", "$replaced")},
		{do: api("GET /v1/nodes?refers_to=node/$node", noItems)},
		{do: api("GET /v1/instances?limit=100", "continue")},
		{do: api("GET /v1/instances?watch=true", "event: position").streaming(), whole: true},
		{do: api("GET /v1/instances?watch=true&prefix=$svc", "event: position").streaming()},
		{do: api("GET /v1/intentions?prefix=$svc", "$src")},
		{do: api("GET /v1/services/default/missing", "not_found").status(http.StatusNotFound)},
		{do: api("GET /v1/instances/default/$svc/$host/missing", "not_found").status(http.StatusNotFound)},
		{do: api("GET "+newIntention, "not_found").status(http.StatusNotFound)},

		{do: api("POST /v1/apply", "$stranger").with(resource), undo: deleteIntention()},
		{
			prepare: addIntention(),
			do:      api("POST /v1/delete", "$stranger").with(`{"resources": [{"kind": "intention", "parts": ["default", "$svc", "default", "$stranger"]}]}`),
		},
		{do: api("POST /v1/export", "mesh_intention").with(resource)},
		{do: api("POST /v1/parse", "$svc").with(`{"name": "one.hcl", "text": "intention \"$src\" \"$svc\" { action = \"allow\" }"}`)},
		{setup: write, do: api("GET /v1/rollout?generation=$generation&revision=$revision&service=default/$svc", `\{`), cleanup: deleteIntention()},

		{do: api("POST /v1/intentions/check", `"allowed": ?true`).with(access)},
		{do: api("POST /v1/explain", "$src").with(access)},
		{do: api("GET /v1/intentions/applicable?destination=$svc", "$src")},
		{do: api("GET /v1/intentions/applicable?source=$src", "$svc")},
		{
			setup: sequence{addIntention(), deleteIntention()}, do: api("GET /v1/intentions/history?namespace=default&destination=$svc", "$stranger"),
		},
		{do: api("GET /v1/intentions/differences", `\{`)},
		{
			setup: write, cleanup: deleteIntention(),
			do: api("GET /v1/intentions/enforcement?source=$stranger&destination=$svc&generation=$generation&revision=$revision", `\{`),
		},
		{prepare: addIntention(), do: api("POST /v1/intentions/undo", "$stranger").with(`{"revision": $revision}`)},
		{
			prepare: observe(), undo: deleteIntention(),
			do: api("POST /v1/intentions/enforce", "$stranger").with(`{"source": "$stranger", "destination": "$svc"}`),
		},
		{setup: sequence{addRoute(), deleteRoute()}, do: api("GET /v1/routes/history?limit=1", "$svc")},
		{prepare: addRoute(), do: api("POST /v1/routes/undo", "$svc").with(`{"revision": $revision}`)},

		{setup: startRollout(), do: pause, undo: resume, cleanup: deleteRollout()},
		{setup: startRollout(), prepare: pause, do: resume, cleanup: deleteRollout()},
		{prepare: startRollout(), do: api(rollout+"promote", "position").with("{}"), undo: deleteRollout()},
		{prepare: startRollout(), do: api(rollout+"undo", "position").with("{}"), undo: deleteRollout()},
		{do: api("GET /v1/drills/default/$src", `\{`)},
		{do: api("PUT /v1/drills/default/$svc", "position").with(`{"fault": {"status": 503, "percent": 5, "for": "1h"}}`), undo: stopDrill()},
		{prepare: startDrill(), do: stopDrill()},

		{do: api("GET /v1/nodes/$node/drain", `\{`)},
		{do: drainNode(), undo: undrainNode()},
		{prepare: drainNode(), do: undrainNode()},
		{do: api("GET "+instance+"/drain", `\{`)},
		{do: drainInstance, undo: undrainInstance},
		{prepare: drainInstance, do: undrainInstance},
		{do: api("GET /v1/nodes/measured/old-proxies", `\{`)},
		{do: api("GET /v1/old-proxies", `\{`)},

		{do: api("GET /v1/alerts", `\{`), whole: true},
		{do: api("GET /v1/incidents?service=$svc", `\{`), whole: true}, // any service's alert can be the cause
		{do: addSilence(), undo: deleteSilence()},
		{setup: addSilence(), do: api("GET /v1/silences", "$silence"), cleanup: deleteSilence()},
		{prepare: addSilence(), do: deleteSilence()},

		{do: addJoinToken(), undo: revokeJoinToken()},
		{do: api("GET /v1/join-tokens", "measured")},
		{prepare: addJoinToken(), do: revokeJoinToken()},
		{do: addToken(), undo: deleteToken()},
		{do: api("GET /v1/tokens", "consul-clients")},
		{setup: addToken(), do: api("GET /v1/tokens/$accessor", "read-only"), cleanup: deleteToken()},
		{
			setup: addToken(), cleanup: deleteToken(),
			do: api("PUT /v1/tokens/$accessor", "number-$n").with(`{"description": "number-$n", "policies": ["read-only"]}`),
		},
		{setup: addToken(), do: api("POST /v1/tokens/$accessor/rotate", "secret").with("{}"), cleanup: deleteToken()},
		{prepare: addToken(), do: deleteToken()},

		{name: "GET /v1/agent/status, on the agent", do: local("GET /v1/agent/status", `"local-49"`), whole: true},
		{name: "GET /v1/agent/old-proxies, on the agent", do: local("GET /v1/agent/old-proxies", ".")},
		{name: "GET /v1/flows?dst=echo, on the agent", do: local("GET /v1/flows?dst=echo", "caller")},
	}
}

// A sample is a resource for the four standard routes of its kind.
type sample struct {
	kind client.Kind
	// path follows the collection in the URL.
	path string
	// spec is empty for a resource that exists, and that users can't write.
	spec string
	// grows is set if the mesh has more of the kind at the large size.
	grows bool
}

func samples() []sample {
	return []sample{
		{kind: client.KindNamespace, path: "sample", spec: `{"name": "sample"}`},
		{kind: client.KindNode, path: "sample", spec: nodeSpec},
		{kind: client.KindService, path: "default/sample", spec: `{"name": "sample", "ports": [{"name": "default", "protocol": "http"}]}`, grows: true},
		{kind: client.KindInstance, path: "default/$svc/$host/$instance", grows: true},
		{kind: client.KindIntention, path: "default/$svc/default/$stranger", spec: allowSpec, grows: true},
		{kind: client.KindEgress, path: "sample.example.com", spec: `{"name": "sample.example.com", "service": "outside", "ports": [443]}`},
		{kind: client.KindExport, path: "default/$svc", spec: `{"name": "$svc", "to": ["site-b"]}`},
		{kind: client.KindLabel, path: "sample", spec: `{"name": "sample", "services": ["$svc"]}`},
		{kind: client.KindAdoption, path: "default/$svc", spec: `{"name": "$svc", "stage": "seen"}`},
		{kind: client.KindServicePolicy, path: "default/$svc", spec: `{"name": "$svc", "slow_start": "30s"}`},
		{kind: client.KindRoute, path: "default/$svc", spec: routeSpec},
		{kind: client.KindRollout, path: "default/$svc", spec: `{"name": "$svc", "to": {"version": "2.0.0"}, "from": {"version": "1.2.3"}}`},
		{
			kind: client.KindGateway, path: "default/sample",
			spec: `{"name": "sample", "listeners": [{"name": "web", "port": 80, "protocol": "http"}], ` +
				`"sites": [{"name": "shop", "hosts": ["shop.example.com"], "service": "$svc"}]}`,
		},
		{kind: client.KindPeer, path: "sample", spec: `{"name": "sample"}`},
		{kind: client.KindJWTProvider, path: "sample", spec: `{"name": "sample", "issuer": "https://127.0.0.1", "jwks_url": "https://127.0.0.1/keys"}`},
		{kind: client.KindFederation, path: "sample.mesh", spec: `{"name": "sample.mesh", "url": "https://127.0.0.1/bundle", "profile": "https_web"}`},
		{kind: client.KindPolicy, path: "sample", spec: policySpec},
		{kind: client.KindRole, path: "sample", spec: roleSpec},
	}
}

// kindRows list, read, create and delete each sample.
func kindRows() (rows []row) {
	for _, s := range samples() {
		collection := "/v1/" + s.kind.Collection()
		path, listed := collection+"/"+s.path, `"kind": ?"`+string(s.kind)+`"`

		list := row{do: api("GET "+collection, listed), whole: s.grows}
		get := row{do: api("GET "+path, listed)}
		if s.spec == "" {
			rows = append(rows, list, get)
			continue
		}

		create, remove := api("PUT "+path, `"create`).with(s.spec), api("DELETE "+path, `"delete`)
		list.setup, list.cleanup = create, remove
		get.setup, get.cleanup = create, remove
		rows = append(rows, list, get, row{do: create, undo: remove}, row{prepare: create, do: remove})
	}

	return rows
}
