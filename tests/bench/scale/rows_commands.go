package main

// Steps that several tables use.
const (
	newIntention = "/v1/intentions/default/$svc/default/$stranger"
	allowSpec    = `{"source": "$stranger", "destination": "$svc", "action": "allow"}`
	routeSpec    = `{"name": "$svc", "rules": [{"name": "search", "match": {"path_prefix": "/search"}, "timeouts": {"request": "3s"}}]}`
	// revision captures the revision of a write.
	revision = `"revision": ?(?P<revision>\d+)`
	// accessor captures a token's accessor.
	accessor = `"accessor": ?"(?P<accessor>[^"]+)"`
)

func addIntention() step    { return api("PUT "+newIntention, revision).with(allowSpec) }
func deleteIntention() step { return api("DELETE "+newIntention, "").ifExists() }
func addRoute() step        { return api("PUT /v1/routes/default/$svc", revision).with(routeSpec) }
func deleteRoute() step     { return api("DELETE /v1/routes/default/$svc", "").ifExists() }
func addToken() step        { return api("POST /v1/tokens", accessor).with(`{"policies": ["read-only"]}`) }
func deleteToken() step     { return api("DELETE /v1/tokens/$accessor", "") }
func addJoinToken() step    { return api("POST /v1/join-tokens", accessor).with(`{"node": "spare"}`) }
func revokeJoinToken() step { return api("DELETE /v1/join-tokens/$accessor", "") }
func drainNode() step       { return api("PUT /v1/nodes/$node/drain", "position").with("{}") }
func undrainNode() step     { return api("DELETE /v1/nodes/$node/drain", "position") }
func observe() step         { return ctl("intention observe $stranger $svc", "$stranger") }
func deleteSilence() step   { return api("DELETE /v1/silences/$silence", "") }
func deleteRollout() step   { return api("DELETE /v1/rollouts/default/$svc", "").ifExists() }
func stopDrill() step       { return api("DELETE /v1/drills/default/$svc", "") }

func addSilence() step {
	return api("POST /v1/silences", `"id": ?"(?P<silence>[^"]+)"`).with(`{"service": "$svc", "duration": "1h", "comment": "test"}`)
}

func startRollout() step {
	return ctl("rollout start $svc --to version=2.0.0 --from version=1.2.3 --every 1h", "$svc")
}

func startDrill() step { return ctl(`drill start $svc --fault "abort 5%" --for 1h --detach`, "$svc") }

func importRows() []row {
	const (
		convert = "import consul --files consul --default-policy deny --out out"
		verify  = "import consul --files consul --default-policy deny --verify out"
		matches = "decisions match"
	)

	return []row{
		{name: "config entries", whole: true, setup: configEntries(false), do: ctl(convert, matches), undo: remove("out")},
		{
			name: "config entries, with --verify", whole: true,
			setup: sequence{configEntries(false), ctl(convert, "")}, do: ctl(verify, matches), cleanup: remove("out"),
		},
		{
			name: "config entries, and a router with 40 or 400 routes", whole: true, target: routerImport,
			// A route has at most 128 rules, so the verification reports the rest as differences.
			setup: configEntries(true), do: ctl(convert, matches+`|SOURCE +DESTINATION.*svc-00128`).exits(0, 3), undo: remove("out"),
		},
	}
}

func commandRows() []row {
	var (
		consulIntentions = action((*world).fillConsulIntentions)
		consulAllow      = consulCLI("intention create -allow $stranger $svc", "Created")
		consulDelete     = consulCLI("intention delete $stranger $svc", "deleted")

		applySet  = ctl("apply -f more.hcl --set more", "$last")
		deleteSet = ctl("delete set more --prune", "more")
		save      = ctl("snapshot save state.snap", "state.snap")
		addPolicy = api("PUT /v1/policies/sample", "").with(policySpec)
		addRole   = api("PUT /v1/roles/sample", "").with(roleSpec)
		addNode   = api("PUT /v1/nodes/sample", "").with(nodeSpec)
		pause     = api("POST /v1/rollouts/default/$svc/pause", "").with("{}")
		resume    = api("POST /v1/rollouts/default/$svc/resume", "").with("{}")
	)

	return []row{
		{do: ctl("version", `\d`), onConsul: &row{do: consulCLI("version", "Consul")}},
		{do: ctl("services", "$last"), whole: true, onConsul: &row{do: consulCLI("catalog services", "$last")}},
		{do: ctl("services $svc", "$svc")},
		{do: ctl("services --prefix $svc", "$svc")},
		{do: ctl("services protocol $svc http2", "updated"), undo: ctl("services protocol $svc http", "")},
		{do: ctl("instances", "$last"), whole: true},
		{do: ctl("instances $svc", "$instance")},
		{do: ctl("nodes", "$node"), onConsul: &row{do: consulCLI("catalog nodes", "$node")}},
		{do: ctl("nodes $node", "$node")},
		{setup: addNode, do: ctl("nodes allow sample $src", "sample"), undo: addNode},
		{prepare: addNode, do: ctl("nodes deny sample $svc", "sample")},
		{prepare: addNode, do: ctl("nodes remove sample", "sample")},
		{do: ctl("get service $svc", "$svc")},
		{do: ctl("get service missing", "missing").exits(4)},
		{do: ctl("get intentions -o yaml", "$last"), whole: true},
		{do: ctl("check --local", ".").exits(0, 3), whole: true},
		{do: ctl("proxy status", "."), whole: true},
		{do: ctl("wait 9001", "")},
		{do: ctl("alerts", ".").exits(0, 3), whole: true},
		{do: ctl("alerts history --service $svc", ".")},
		{do: ctl("alerts silence --node $node --for 1s --comment test", "$node")},
		{setup: addSilence(), do: ctl("alerts silences", "$svc"), cleanup: deleteSilence()},
		{prepare: addSilence(), do: ctl("alerts unsilence $silence", "$silence")},

		{do: ctl("intention list", "$last"), whole: true},
		{do: ctl("intention list --dst $svc", "$src")},
		{do: ctl("intention list --src $src", "$svc")},
		{do: ctl("intention get $src $svc", "allow"), onConsul: &row{setup: consulIntentions, do: consulCLI("intention get $src $svc", "allow")}},
		{
			do:       ctl("intention check $src $svc", "(?i)allowed"),
			onConsul: &row{setup: consulIntentions, do: consulCLI("intention check $src $svc", "Allowed")},
		},
		{
			do: ctl("intention allow $stranger $svc", "$stranger"), undo: deleteIntention(),
			onConsul: &row{setup: consulIntentions, do: consulAllow, undo: consulDelete},
		},
		{setup: sequence{addIntention(), deleteIntention()}, do: ctl("intention history $stranger $svc", "$stranger")},
		{prepare: addIntention(), do: ctl("intention undo $revision", "$stranger")},
		{do: observe(), undo: deleteIntention()},
		{prepare: observe(), do: ctl("intention enforce $stranger $svc", "$stranger"), undo: deleteIntention()},

		{do: startRollout(), undo: deleteRollout()},
		{setup: startRollout(), do: ctl("rollout status $svc", "$svc"), cleanup: deleteRollout()},
		{setup: startRollout(), do: ctl("rollout history $svc", "."), cleanup: deleteRollout()},
		{setup: startRollout(), do: ctl("rollout pause $svc", "$svc"), undo: resume, cleanup: deleteRollout()},
		{setup: startRollout(), prepare: pause, do: ctl("rollout resume $svc", "$svc"), cleanup: deleteRollout()},
		{prepare: startRollout(), do: ctl("rollout promote $svc", "$svc"), undo: deleteRollout()},
		{prepare: startRollout(), do: ctl("rollout rollback $svc", "$svc"), undo: deleteRollout()},
		{setup: sequence{addRoute(), deleteRoute()}, do: ctl("route history $src", ".")},
		{prepare: addRoute(), do: ctl("route undo $revision", "$svc")},
		{do: startDrill(), undo: stopDrill()},
		{prepare: startDrill(), do: ctl("drill stop $svc", "$svc")},
		{do: ctl("ingress certificates", ".")},
		{do: ctl("peers", ".")},
		{do: ctl("peers services", ".")},

		{do: ctl("validate -f mesh", "."), whole: true},
		{do: ctl("diff -f mesh", "."), whole: true},
		{do: ctl("apply -f mesh", "unchanged"), whole: true},
		{do: ctl("diff -f one.hcl", "$stranger")},
		{do: ctl("apply -f one.hcl", "$stranger"), undo: deleteIntention()},
		{do: applySet, undo: deleteSet, whole: true},
		{prepare: applySet, do: deleteSet, whole: true},
		{do: ctl("export terraform", "$last"), whole: true},

		{do: ctl("drain $node", "$node"), undo: undrainNode()},
		{prepare: drainNode(), do: ctl("undrain $node", "$node")},
		{do: ctl("drain $svc/$instance", "$instance"), undo: ctl("undrain $svc/$instance", "")},
		{do: ctl("__complete services $svc", "$svc")},
		{do: ctl("__complete drain $svc/", "$instance")},

		{do: ctl("whoami", ".")},
		{do: ctl("can-i read service $svc", "(?i)yes")},
		{do: ctl("token list", "consul-clients")},
		{setup: addToken(), do: ctl("token get $accessor", "read-only"), cleanup: deleteToken()},
		{do: ctl("token create --policy read-only -o json", accessor), undo: deleteToken()},
		{setup: addToken(), do: ctl("token update $accessor --description number-$n", "$accessor"), cleanup: deleteToken()},
		{setup: addToken(), do: ctl("token rotate $accessor -o json", "secret"), cleanup: deleteToken()},
		{prepare: addToken(), do: ctl("token delete $accessor", "$accessor")},
		{do: ctl("token join --node spare -o json", accessor), undo: revokeJoinToken()},
		{do: ctl("token join list", ".")},
		{prepare: addJoinToken(), do: ctl("token join revoke $accessor", "$accessor")},
		{do: ctl("policy list", "consul-clients")},
		{do: ctl("policy get consul-clients", "consul-clients")},
		{prepare: addPolicy, do: ctl("policy delete sample", "sample")},
		{setup: addRole, do: ctl("role list", "sample")},
		{setup: addRole, do: ctl("role get sample", "sample")},
		{prepare: addRole, do: ctl("role delete sample", "sample")},
		{do: ctl("audit list", "allowed")},

		{do: ctl("members", "leader"), onConsul: &row{do: consulCLI("members", "measured")}},
		{do: ctl("operator raft list-peers", "leader"), onConsul: &row{do: consulCLI("operator raft list-peers", "leader")}},
		{do: ctl("operator key status", ".")},
		{do: ctl("ca status", "scale.mesh")},
		{do: ctl("ca roots", "BEGIN CERTIFICATE")},
		{
			prepare: joinToken("stolen-$n", "stolen.token"), do: ctl("ca revoke node stolen-$n", "stolen"),
			undo: api("DELETE /v1/nodes/stolen-$n", "").ifExists(),
		},
		{do: ctl("ca leaves", "$svc"), whole: true},
		{
			do: save, undo: remove("state.snap"), whole: true,
			onConsul: &row{setup: consulIntentions, do: consulCLI("snapshot save state.snap", "Saved"), undo: remove("state.snap")},
		},
		{setup: save, do: ctl("snapshot inspect state.snap", "scale.mesh"), cleanup: remove("state.snap"), whole: true},
	}
}

func trafficRows() []row {
	const (
		access  = `{"source": "$src", "destination": "$svc"}`
		current = `{"kind": "intention", "parts": ["default", "$svc", "default", "$src"]}`
	)

	restore := api("PUT /v1/intentions/default/$svc/default/$src", "").
		with(`{"source": "$src", "destination": "$svc", "action": "allow", "reason": "it is called by design"}`)

	return []row{
		{do: ctl("intention deny $src $svc --replace", "$src"), undo: restore},
		{do: ctl("intention delete $src $svc", "$src"), undo: restore},
		{do: ctl("intention plan --delete $src,$svc", "$src").exits(0, 3)},
		{do: ctl("intention plan -f mesh", "."), whole: true},
		{do: ctl("intention suggest --dst $svc", ".")},
		{do: ctl("intention suggest", "."), whole: true},
		{do: ctl("intention observed --dst $svc", ".")},
		{do: ctl("explain $src $svc", "(?i)allow")},
		{do: ctl("check --all", ".").exits(0, 3), whole: true},
		{do: ctl("check --node $node", ".").exits(0, 3)},
		{do: ctl("events --service $svc", "$svc")},
		{do: ctl("flows", "$last"), whole: true},
		{do: ctl("flows --dst $svc", "$src")},
		{do: ctl("top --since 1h", "svc-"), whole: true},
		{do: ctl("dependencies --dst $svc", "$src")},
		{do: ctl("adopt", ".").exits(0, 3), whole: true},
		{do: ctl("denials --dst $svc", ".")},
		{do: ctl("egress observe --src $src", ".")},
		{setup: startDrill(), do: ctl("drill report $svc", "abort"), cleanup: stopDrill()},

		{do: api("GET /v1/flows?dst=$svc", "$src")},
		{do: api("GET /v1/flows?dst=$svc&by=time", `"requests"`)},
		{do: api("GET /v1/flows?by=service", "svc-"), whole: true},
		{do: api("GET /v1/flows?by=site", "since"), whole: true},
		{do: api("GET /v1/flows?by=time", `"requests"`), whole: true},
		{do: api("GET /v1/flows?limit=20000", "$last"), whole: true},
		{do: api("GET /v1/events?since=1h&limit=5", `"kind"`), whole: true}, // it counts all events in the range
		{do: api("GET /v1/discovery", "svc-"), whole: true},
		{do: api("GET /v1/denials?dst=$svc", `\{`)},
		{do: api("GET /v1/outside?src=$src", `\{`)},
		{do: api("GET /v1/intentions/suggest?dst=$svc", `\{`)},
		{do: api("GET /v1/intentions/observed?dst=$svc", `\{`)},
		{do: api("POST /v1/intentions/plan", "$src").with(`{"delete": [` + access + `]}`)},
		{do: api("POST /v1/preview", "$src").with(`{"delete": [` + current + `]}`)},
		{do: api("POST /v1/explain?now=true", "$src").with(access)},
	}
}

func restoreRows() []row {
	return []row{{
		whole: true,
		setup: ctl("snapshot save restore.snap", ""), do: ctl("snapshot restore restore.snap --yes", "(?i)restored"),
		await: action((*world).hostIsReady),
		onConsul: &row{
			setup: sequence{action((*world).fillConsulIntentions), consulCLI("snapshot save restore.snap", "Saved")},
			do:    consulCLI("snapshot restore restore.snap", "Restored"),
		},
	}}
}
