package main

import (
	"context"
	"net/http"

	"github.com/miekg/dns"
)

// noItems matches a list without items, and emptyList matches one in Consul's API.
const (
	noItems   = `"items": ?(\[\]|null)`
	emptyList = `^\[\]\s*$`
)

// agentRows are changes on the measured host. Each counts until the server has it.
func agentRows() []row {
	const (
		newService = "service \"new-$n\" {\n  port = 9000\n  protocol = \"http\"\n  upstream \"echo\" { local_port = 9002 }\n}\n"
		denyCaller = "/v1/intentions/default/echo/default/caller"
	)

	var (
		pass, fail = consul("PUT /v1/agent/check/pass/service:app", ""), consul("PUT /v1/agent/check/fail/service:app", "")
		passing    = api("GET /v1/instances/default/app/measured/app", `"status": ?\{\s*"health": ?"passing"`)
		critical   = api("GET /v1/instances/default/app/measured/app", `"status": ?\{\s*"health": ?"critical"`)

		passingInConsul  = consul("GET /v1/health/checks/app", `"Status":"passing"`)
		criticalInConsul = consul("GET /v1/health/checks/app", `"Status":"critical"`)

		register = consul("PUT /v1/agent/service/register", "").
				with(`{"Name": "new-$n", "Port": 9000, "Check": {"TTL": "24h", "Status": "passing"}}`)
		deregister = consul("PUT /v1/agent/service/deregister/new-$n", "")
		registered = api("GET /v1/instances/default/new-$n/measured/new-$n", `"status": ?\{\s*"health": ?"passing"`)
		gone       = api("GET /v1/instances?prefix=new-", noItems)
		forget     = sequence{eventually{gone}, api("DELETE /v1/services/default/new-$n", "").ifExists()}

		registeredInConsul = consul("GET /v1/health/service/new-$n?passing", `"Service":"new-$n"`)
		goneInConsul       = consul("GET /v1/health/service/new-$n", emptyList)

		addCheck    = consul("PUT /v1/agent/check/register", "").with(`{"Name": "more", "ServiceID": "app", "TTL": "24h", "Status": "passing"}`)
		removeCheck = consul("PUT /v1/agent/check/deregister/more", "")

		addFile    = sequence{file("services.d/new.hcl", newService), eventually{call{newPort, http.StatusOK}}}
		removeFile = remove("services.d/new.hcl")
		start      = action((*world).startContainer)
		stop       = action((*world).stopContainer)

		allowed, denied = call{callerPort, http.StatusOK}, call{callerPort, http.StatusForbidden}
		deny            = sequence{api("PUT "+denyCaller, "").with(`{"source": "caller", "destination": "echo", "action": "deny"}`), eventually{denied}}
		undeny          = sequence{api("DELETE "+denyCaller, "").ifExists(), eventually{allowed}}
	)

	return []row{
		{name: "heartbeat through the Consul API", target: heartbeat, do: pass, cleanup: passing, onConsul: &row{do: pass, cleanup: passingInConsul}},
		{
			name: "heartbeat through the Consul API, with output", target: heartbeat, sameOnConsul: true,
			do:      consul("PUT /v1/agent/check/update/service:app", "").with(`{"Status": "passing", "Output": "ok"}`),
			cleanup: consul("GET /v1/agent/health/service/id/app", `"Output": ?"ok"`),
		},
		{name: "heartbeat through the local API", do: reportCheck("local-7", "passing")},
		{
			name: "health change to critical", target: healthChange,
			do: fail, await: critical, undo: sequence{pass, eventually{passing}},
			onConsul: &row{do: fail, await: criticalInConsul, undo: sequence{pass, eventually{passingInConsul}}},
		},
		{
			name: "health change to passing", target: healthChange,
			prepare: sequence{fail, eventually{critical}}, do: pass, await: passing,
			onConsul: &row{prepare: sequence{fail, eventually{criticalInConsul}}, do: pass, await: passingInConsul},
		},
		{
			name: "registration through the Consul API", target: registration,
			do: register, await: registered, undo: sequence{deregister, forget},
			onConsul: &row{do: register, await: registeredInConsul, undo: sequence{deregister, eventually{goneInConsul}}},
		},
		{
			name:    "deregistration through the Consul API",
			prepare: sequence{register, eventually{registered}}, do: deregister, await: gone, undo: forget,
			onConsul: &row{prepare: sequence{register, eventually{registeredInConsul}}, do: deregister, await: goneInConsul},
		},
		{
			name: "maintenance through the Consul API",
			do:   consul("PUT /v1/agent/service/maintenance/app?enable=true", ""), await: consul("GET /v1/health/checks/app", "_service_maintenance"),
			undo: consul("PUT /v1/agent/service/maintenance/app?enable=false", ""), sameOnConsul: true,
		},
		{
			name: "check registration through the Consul API", sameOnConsul: true,
			do: addCheck, await: consul("GET /v1/agent/health/service/id/app", `"more"`), undo: removeCheck,
		},
		{name: "check deregistration through the Consul API", sameOnConsul: true, prepare: addCheck, do: removeCheck},
		{name: "new service file, until its first call", do: addFile, await: registered, undo: sequence{removeFile, forget}},
		{name: "deleted service file", prepare: sequence{addFile, eventually{registered}}, do: removeFile, await: gone, undo: forget},
		{
			name: "container start, until its first call (stand-in for Docker)", target: containerStart,
			do: start, await: registered, undo: sequence{stop, forget},
		},
		{name: "container exit (stand-in for Docker)", prepare: sequence{start, eventually{registered}}, do: stop, await: gone, undo: forget},
		{do: ctl("intention deny caller echo --wait", "caller"), await: denied, undo: undeny},
		{prepare: deny, do: ctl("intention allow caller echo --replace --wait", "caller"), await: allowed, cleanup: undeny},
		{
			name: "an instance on another host is replaced", do: action((*world).replaceInstance),
			await: api("GET /v1/instances/default/$replaced/$node/$replacedID-$n", "passing"),
		},
		{do: ctl("run --as caller --upstream echo -- echo called", "called"), await: allowed},
		{
			name: "agent restart", whole: true,
			prepare: action((*world).stopAgent), do: sequence{action((*world).startAgent), eventually{local("GET /v1/agent/old-proxies", "")}},
			await: action((*world).hostIsReady),
		},
	}
}

// consulRows are reads of Consul's API.
func consulRows() []row {
	read := func(path, want string) row {
		return row{do: consul("GET "+path, want), target: consulRead, sameOnConsul: true}
	}
	list := func(path, want string) row {
		r := read(path, want)
		r.whole = true
		return r
	}

	// blocking measures a change on another host, including the work for a blocking query and for its next request.
	blocking := func(path, effect, want string) row {
		return row{
			name: "blocking GET " + path + ", " + effect, target: consulRead, sameOnConsul: true,
			setup: watch(path), cleanup: action((*world).stopWatcher),
			do:    action((*world).replaceInstance),
			await: sequence{watcherSees(want), consul("GET /v1/health/service/$replaced", `"$replacedID-$n"`)},
		}
	}
	blockingList := blocking("/v1/catalog/services", "which a change doesn't affect", `"$last"`)
	blockingList.whole = true

	authorize := consul("POST /v1/agent/connect/authorize", `"Authorized": ?true`).
		with(`{"Target": "$svc", "ClientCertURI": "spiffe://scale.mesh/ns/default/svc/$src"}`)

	return []row{
		read("/v1/health/service/$svc", `"$instance"`),
		read("/v1/health/service/$svc?passing&tag=v1", `"$instance"`),
		read("/v1/health/service/$svc?consistent", `"$instance"`),
		read("/v1/health/service/missing", emptyList),
		read("/v1/health/checks/$svc", `"$instance"`),
		read("/v1/health/node/$node", `"$replaced"`),
		read("/v1/health/node/$node?consistent", `"$replaced"`),
		read("/v1/health/state/critical", emptyList),
		read("/v1/health/state/critical?consistent", emptyList),
		list("/v1/health/state/any", `"$last"`),
		read("/v1/catalog/service/$svc", `"$instance"`),
		read("/v1/catalog/node/$node", `"$replaced"`),
		read("/v1/catalog/node-services/$node", `"$replaced"`),
		read("/v1/catalog/nodes", `"$node"`),
		list("/v1/catalog/services", `"$last"`),
		list("/v1/catalog/services?consistent", `"$last"`),
		read("/v1/catalog/datacenters", `"dc1"`),
		read("/v1/status/leader", `"`),
		read("/v1/status/peers", `\["`),
		read("/v1/agent/self", `"measured"`),
		read("/v1/agent/service/app", `"app"`),
		read("/v1/agent/health/service/id/app", `"passing"`),
		read("/v1/agent/health/service/name/app", `"passing"`),
		list("/v1/agent/services", `"svc-00049"`),
		list("/v1/agent/checks", `"svc-00049"`),
		read("/v1/agent/connect/ca/roots", "BEGIN CERTIFICATE"),
		read("/v1/connect/ca/roots", "BEGIN CERTIFICATE"),

		// Consul's responses to these aren't comparable: its cluster has one member, and its services have no sidecars.
		{do: consul("GET /v1/agent/members", `"measured"`)},
		{do: consul("GET /v1/health/connect/$svc", `"$svc`)},
		{do: consul("GET /v1/catalog/connect/$svc", `"$svc`)},
		{do: consul("GET /v1/acl/token/self", "AccessorID")},
		{do: authorize},

		blocking("/v1/health/service/$replaced", "which a change wakes", `"$replacedID-$n"`),
		blocking("/v1/health/node/$node", "which a change wakes", `"$replacedID-$n"`),
		blocking("/v1/health/service/$svc", "which a change doesn't affect", `"$instance"`),
		blocking("/v1/health/state/critical", "which a change doesn't affect", emptyList),
		blockingList,
	}
}

func dnsRows() []row {
	const (
		simulatedHost = `10\.0\.0\.`
		allowCaller   = "/v1/intentions/default/$unused/default/caller"
	)

	address := lookup{kind: dns.TypeA, name: "$svc.service.consul", want: simulatedHost}
	onNewAgent := address
	onNewAgent.server = newAgentDNS

	// nextName chooses a service that the measured host neither runs nor calls.
	nextName := action(func(w *world, _ context.Context) error {
		w.vars["unused"] = w.service(w.services() - 1 - w.serial%(usualServices/2))
		return nil
	})

	return []row{
		{
			// The response doesn't wait for the download, which lets the host resolve every name during an outage.
			name: "first lookup in .consul on a host, and the catalog's download", target: consulRead, whole: true,
			prepare: action((*world).startNewAgent), do: onNewAgent, undo: action((*world).removeNewAgent),
			onConsul: &row{prepare: nextName, do: lookup{kind: dns.TypeA, name: "$unused.service.consul", want: simulatedHost}},
		},
		{do: address, target: consulRead, sameOnConsul: true},
		{do: lookup{kind: dns.TypeSRV, name: "$svc.service.consul", want: "SRV"}, target: consulRead, sameOnConsul: true},
		{do: lookup{kind: dns.TypeA, name: "v1.$svc.service.consul", want: simulatedHost}, target: consulRead, sameOnConsul: true},
		{do: lookup{kind: dns.TypeA, name: "$node.node.consul", want: simulatedHost}, target: consulRead, sameOnConsul: true},
		{do: lookup{kind: dns.TypeA, name: "missing.service.consul", rcode: dns.RcodeNameError}, target: consulRead, sameOnConsul: true},
		{do: lookup{kind: dns.TypeA, name: "$svc.service.mesh", want: simulatedHost}},
		{
			name:    "first lookup of a name in .mesh",
			prepare: sequence{nextName, api("PUT "+allowCaller, "").with(`{"source": "caller", "destination": "$unused", "action": "allow"}`)},
			do:      lookup{kind: dns.TypeA, name: "$unused.service.mesh", want: simulatedHost}, undo: api("DELETE "+allowCaller, ""),
		},
	}
}
