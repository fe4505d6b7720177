package sites_test

import (
	"encoding"
	"encoding/json"
	"maps"
	"reflect"
	"slices"
	"strings"
	"testing"

	"github.com/meshd/meshd/catalog/traffic"
)

// A setting is a piece of traffic configuration, and its effect on calls.
//
// Every service has the subsets v1, v2 and none, and one instance of each version in each site. v2 has the tag "new"
// and the role "primary".
type setting struct {
	name  string
	scope scope

	// These are JSON fields of the service's policy, route, only rule and rollout. PEER is the other site, SELF is
	// the service, and APP is the address of an application that speaks only plain HTTP.
	policy, route, rule, rollout string
	// action is an operator's command, after everything else is written.
	action action
	// tcp declares the service's ports as TCP.
	tcp bool
	// inBothSites writes the setting in the other site too, where no instance then has a role.
	inBothSites bool

	// request is the path and query of the calls. See application.handler.
	request string
	// override is the subset that the calls ask for with the mesh-route header.
	override string
	// oneInstance reports only the site, and whether a single instance got all calls.
	oneInstance bool
	// inPlan are JSON fragments, for settings whose effect takes too long to observe. The result ends in "planned"
	// if the proxies that handle the calls have all of them.
	inPlan []string

	// with is the result if the setting applies. without defaults to anyInstance.
	with, without string
	// except has the results that the scope doesn't explain.
	except map[placement]string
	// rejectedOn are the paths that the caller's site can't combine with the setting.
	rejectedOn []path
}

type action int

const (
	promote action = iota + 1
	rollBack
	drainV1
	drill
	denyCaller
)

const planned = anyInstance + " planned"

func settings() []setting {
	return slices.Concat(selectionSettings(), admissionSettings(), callerSettings(), destinationSettings(), ruleSettings())
}

// selectionSettings decide which of a site's instances serve a call.
func selectionSettings() []setting {
	const (
		roles  = `"roles": [{"name": "primary", "exclusive": true, "keep_sessions": true}], "default_subset": "primary"`
		fromV1 = `"default_subset": "v1"`
		toV2   = `"to": {"version": "v2"}, "every": "1h", `
		guards = `"from": {"version": "v1"}, "guards": ["errors<50%"], "min_requests": 1000, "ready_within": "1h", `
	)

	return []setting{
		{name: "nothing", scope: served, with: anyInstance},
		{name: "default-subset", scope: served, policy: `"default_subset": "v2"`, with: "@/v2"},
		{name: "default-subset-tcp", scope: served, policy: `"default_subset": "v2"`, tcp: true, with: "@/v2"},
		{name: "port", scope: served, policy: `"ports": [{"name": "main", "default_subset": "v2"}]`, with: "@/v2"},
		{
			name: "subset-rule", scope: served, with: "@/v2",
			policy: `"default_subset": "new", "subset_rules": [{
				"name": "new", "keep_sessions": true, "tagged": true, "not_tags": ["old"], "meta_keys": ["version"],
				"not_meta_keys": ["broken"], "not_meta": {"version": ["v3"]}, "any_of": [{"tags": ["new"]}, {"meta": {"version": "v4"}}]}]`,
		},
		{name: "role", scope: served, policy: roles, tcp: true, with: "@/v2", rejectedOn: []path{failover, route}},
		{
			name: "role-peers", scope: served, policy: roles + `, "role_peers": ["PEER"]`, tcp: true, inBothSites: true,
			with: "@/v2", rejectedOn: []path{failover, route},
			except: map[placement]string{
				{siteB, local}:    "b/v2",
				{siteA, upstream}: "connection failed", // a call to b:SERVICE never comes back
			},
		},
		{name: "drain", scope: served, action: drainV1, with: "@/v2"},
		{name: "canary", scope: served, policy: fromV1, rollout: toV2 + guards + `"steps": [50, 100]`, with: anyInstance},
		{name: "promoted", scope: served, policy: fromV1, rollout: toV2 + `"steps": [50, 100]`, action: promote, with: "@/v2"},
		{
			name: "promoted-tcp", scope: served, policy: fromV1, rollout: toV2 + `"steps": [50, 100], "allow_tcp": true`,
			tcp: true, action: promote, with: "@/v2",
		},
		{name: "rolled-back", scope: served, rollout: toV2 + `"steps": [50, 100]`, action: rollBack, with: "@/v1"},
		{
			name: "sticky-canary", scope: served, rollout: toV2 + `"steps": [50, 100], "sticky": {"header": "x-user"}`,
			oneInstance: true, with: "@ one", without: "@ several",
		},
		{
			// Only the site's own callers match the rule. A rule that names a subset keeps it in the other site.
			name: "rollout-except", scope: served, rule: `"name": "pinned", "to": [{"subset": "v1"}]`,
			rollout: toV2 + `"steps": [50, 100], "except": ["pinned"]`, action: promote, with: "@/v2",
			except: map[placement]string{{siteA, local}: "a/v1", {siteA, failover}: "b/v1", {siteA, route}: "b/v1"},
		},
	}
}

// admissionSettings are enforced by the proxy of the instance.
func admissionSettings() []setting {
	const limited = "429 rate-limited"

	return []setting{
		{name: "limit-total", scope: served, policy: `"rate_limit": {"total": "1/h"}`, with: limited},
		{name: "limit-source", scope: served, policy: `"rate_limit": {"per_source": "1/h"}`, with: limited},
		{name: "limit-header", scope: served, policy: `"rate_limit": {"per_header": {"name": "x-user", "rate": "1/h"}}`, with: limited},
		{name: "limit-rule", scope: served, rule: `"name": "all", "rate_limit": {"total": "1/h"}`, with: limited, rejectedOn: []path{route}},
		{
			name: "authorizer", scope: served, with: "503 authz-unavailable",
			policy: `"ext_authz": {"address": "APP", "timeout": "30s", "ports": ["main"], "paths": ["/*"], "except_paths": ["/open"], "context": {"k": "v"}}`,
		},
		{
			name: "limit-service", scope: served, inPlan: []string{`"domain":"shop"`}, with: planned,
			policy: `"rate_limit_service": {"service": "limits", "port": "main", "ports": ["alt"], "domain": "shop", "descriptors": [
				{"entries": [{"key": "a", "value": "b"}, {"key": "user", "header": "x-user"}, {"key": "method", "from": "method"}]}]}`,
		},
		{name: "filter", scope: served, policy: `"filters": [{"name": "absent", "ports": ["main"], "config": {"k": "v"}}]`, with: "503 filter-missing"},
		{name: "tls", scope: served, policy: `"tls_origination": {"server_name": "app.test"}`, with: "503 connect-failed"},
		{name: "deadline", scope: served, policy: `"deadline": "follow"`, inPlan: []string{`"follow":true`}, with: planned},
		{
			// The called name needs an intention too. A denied destination counts as empty, so the local one explains the failure.
			name: "deny", scope: served, action: denyCaller, with: "403 denied",
			except: map[placement]string{{siteA, failover}: "403 denied", {siteA, route}: "403 denied", {siteB, failover}: noInstance},
		},
	}
}

// callerSettings are the service policy's settings that the caller's proxy applies.
func callerSettings() []setting {
	all := []setting{
		{name: "timeout", scope: called, policy: `"timeouts": {"request": "1s"}`, request: "/?sleep=1500ms", with: "504 timeout"},
		{
			name: "other-timeouts", scope: called, with: planned,
			policy: `"timeouts": {"per_try": "51s", "idle": "52s", "max_stream": "53s", "connect": "54s"}`,
			inPlan: []string{`"per_try":"51s"`, `"idle":"52s"`, `"max_stream":"53s"`, `"connect":"54s"`},
		},
		{
			name: "retry", scope: called, request: "/?conflict", oneInstance: true, with: "@ several", without: "409",
			policy: `"retry": {"on": ["409"], "attempts": 2, "methods": ["GET"], "backoff": "1ms..2ms"},
				"retry_budget": {"percent": 100, "min_per_second": 1000}`,
		},
		{name: "max-requests", scope: called, policy: `"limits": {"requests": 1}`, request: "/?sleep=1s", with: "503 overload"},
		{
			name: "other-limits", scope: called, with: planned,
			policy: `"limits": {"connections": 71, "pending": 72, "requests_per_instance": 73}`,
			inPlan: []string{`"connections":71`, `"pending":72`, `"requests_per_instance":73`},
		},
		{
			name: "ejection", scope: called, with: planned,
			policy: `"ejection": {"enabled": true, "failures": 7, "success_percent": 60, "min_requests": 9, "margin": 11, "max_percent": 40, "backoff": "2s..9s"}`,
			inPlan: []string{`"ejection":{"enabled":true,"failures":7,"success_percent":60,"min_requests":9,"margin":11,"max_percent":40,"backoff":"2s..9s"}`},
		},
		{name: "slow-start", scope: called, policy: `"slow_start": "1ms"`, inPlan: []string{`"slow_start":"1ms"`}, with: planned},
		{
			name: "connection-age", scope: served, policy: `"max_connection_age": "55s"`, with: planned,
			inPlan: []string{`"main":{"max_connection_age":"55s"`},
		},
		{name: "no-multiplex", scope: called, policy: `"multiplex": false`, inPlan: []string{`"no_multiplex":true`}, with: planned},
		{name: "multiplex", scope: called, policy: `"multiplex": true`, tcp: true, inPlan: []string{`"multiplex_sessions":true`}, with: planned},
		{name: "aperture", scope: called, policy: `"aperture": false`, inPlan: []string{`"no_aperture":true`}, with: planned},
		{name: "zones", scope: withinSite, policy: `"zones": "prefer"`, inPlan: []string{`"zones":"prefer"`}, with: planned},
		{name: "drill", scope: withinSite, action: drill, with: "418 injected"},
		{
			name: "hash-claim", scope: called, policy: `"balance": "maglev", "hash_on": {"jwt_claim": "sub"}`,
			inPlan: []string{`"jwt_claim":"sub"`}, with: planned,
		},
	}

	for name, key := range map[string]string{
		"header": `"header": "x-user"`, "cookie": `"cookie": "user", "ttl": "1h"`, "source": `"source": true`,
		"path": `"path": true`, "query": `"query": "user"`,
	} {
		all = append(all, setting{
			name: "hash-" + name, scope: called, policy: `"balance": "ring_hash", "hash_on": {` + key + `}`,
			request: "/?user=ann", oneInstance: true, with: "@ one", without: "@ several",
		})
	}

	return all
}

// destinationSettings send calls to other destinations. On the route path, each local destination is moved to site b.
func destinationSettings() []setting {
	const (
		split   = `"to": [{"subset": "none", "weight": 1}, {"subset": "v2", "weight": 1}]`
		toEmpty = `"to": [{"subset": "none"}]`
		inSiteB = "b/v1 b/v2"
	)

	// Only peer_failover leaves the site, and it asks for the subset that the rule names.
	emptyInSiteB := map[placement]string{{siteA, failover}: noInstance, {siteA, route}: noInstance}

	return []setting{
		{name: "subset", scope: called, rule: `"to": [{"subset": "v2"}]`, with: "@/v2"},
		{name: "subset-tcp", scope: called, rule: `"ports": ["main"], "to": [{"subset": "v2"}]`, tcp: true, with: "@/v2"},
		{
			name: "other-port", scope: called, rule: `"to": [{"port": "alt"}]`, with: "@/alt",
			except: map[placement]string{{siteA, failover}: noInstance}, // failover belongs to the port that was called
		},
		{
			name: "other-service", scope: called, rule: `"to": [{"service": "other"}]`, with: "@/other",
			except: map[placement]string{{siteA, failover}: "a/other"},
		},
		{name: "spill", scope: called, rule: split, with: "@/v2"},
		{name: "strict", scope: called, rule: split + `, "strict": true`, with: noInstance},
		{
			name: "sticky", scope: called, rule: `"to": [{"subset": "v1", "weight": 1}, {"subset": "v2", "weight": 1}], "sticky": {"header": "x-user"}`,
			oneInstance: true, with: "@ one", without: "@ several",
		},
		{name: "failover", scope: called, rule: toEmpty, policy: `"failover": [{"subset": "v2"}]`, with: "@/v2", except: emptyInSiteB},
		{
			name: "failover-rule", scope: called, rule: toEmpty, with: "@/v2", except: emptyInSiteB,
			policy: `"failover_rules": [{"from": {"subset": "none"}, "to": [{"subset": "v2"}]}]`,
		},
		{
			name: "override", scope: withinSite, route: `"override_from": ["*"]`, override: "v2", with: "@/v2",
			except: map[placement]string{{siteA, failover}: noInstance}, // a test of v2 must not pass elsewhere
		},

		// In site b, these point back at the caller's site, and must have no effect: a call never crosses twice.
		{name: "to-peer", scope: called, rule: `"to": [{"service": "PEER:SELF"}]`, with: inSiteB},
		{
			name: "split-sites", scope: called, rule: `"to": [{"subset": "v1", "weight": 1}, {"service": "PEER:SELF", "subset": "v2", "weight": 1}]`,
			with: "@/v1 b/v2", except: map[placement]string{{siteA, failover}: "b/v2"}, // the other destinations come before failover
		},
		{
			name: "peer-failover", scope: called, rule: `"to": [{"subset": "none"}]`, with: noInstance,
			policy: `"peer_failover": {"peers": ["PEER"], "min_healthy": 2, "max_latency": "1m"}`,
		},
		{name: "failover-to-peer", scope: called, policy: `"failover": [{"service": "PEER:SELF"}]`, inBothSites: true, rejectedOn: everyPath()},
		{name: "mirror-to-peer", scope: called, rule: `"mirror": {"service": "PEER:SELF"}`, inBothSites: true, rejectedOn: everyPath()},
	}
}

func everyPath() []path { return []path{local, upstream, failover, route} }

// ruleSettings match and change requests.
func ruleSettings() []setting {
	const (
		conditions = `"hosts": ["shop.test"], "methods": ["GET"], "sources": ["web"],
			"headers": [{"name": "x-user", "exact": "ann"}], "query": [{"name": "echo", "present": true}]`
		echo      = "/old/page?echo"
		unchanged = "@ shop.test /old/page"
	)

	rewrite := func(name, match, to, want string) setting {
		return setting{
			name: name, scope: called, rule: `"match": {` + conditions + `, ` + match + `}, "rewrite": {` + to + `}`,
			request: echo, with: want, without: unchanged,
		}
	}
	fault := func(name, fields, want string) setting {
		return setting{name: name, scope: called, rule: `"fault": {"for": "1h", ` + fields + `}`, with: want}
	}

	return []setting{
		rewrite("match-path", `"path": "/old/page"`, `"host": "new.test"`, "@ new.test /old/page"),
		rewrite("match-prefix", `"path_prefix": "/old/"`, `"path_prefix": "/new/"`, "@ shop.test /new/page"),
		rewrite("match-regex", `"path_regex": "/old/(.*)"`, `"path": "/$1"`, "@ shop.test /page"),
		{
			name: "request-headers", scope: called, request: echo, with: unchanged + " set", without: unchanged,
			rule: `"request_headers": {"set": {"x-note": "set"}, "add": {"x-more": "1"}, "remove": ["x-user"]}`,
		},
		{name: "response-headers", scope: called, rule: `"response_headers": {"set": {"x-note": "set"}}`, with: "@/v1 set @/v2 set"},
		{name: "redirect", scope: called, rule: `"redirect": {"scheme": "https", "status": 308}`, with: "308"},
		fault("fault-status", `"status": 418, "percent": 100, "delay": "1ms"`, "418 injected"),
		fault("fault-grpc", `"grpc_status": "unavailable"`, "503 injected"),
		fault("fault-reset", `"reset": true`, "502 upstream-reset"),
		{
			name: "mirror", scope: called, request: "/?mirrored", with: anyInstance + " mirrored",
			rule: `"mirror": {"service": "mirror", "percent": 100, "methods": ["GET"], "request_headers": {"set": {"x-copy": "1"}}}`,
		},
		{name: "rule-timeout", scope: called, rule: `"timeouts": {"request": "1s"}`, request: "/?sleep=1500ms", with: "504 timeout"},
		{
			name: "rule-retry", scope: called, rule: `"retry": {"on": ["409"]}`, policy: `"retry_budget": {"min_per_second": 1000}`,
			request: "/?conflict", oneInstance: true, with: "@ several", without: "409",
		},
		{
			name: "rule-balance", scope: called, rule: `"balance": "maglev", "hash_on": {"header": "x-user"}`,
			oneInstance: true, with: "@ one", without: "@ several",
		},
	}
}

// TestEverySettingIsCrossed fails for a field that TestCrossing would never exercise.
func TestEverySettingIsCrossed(t *testing.T) {
	t.Parallel()

	missing := map[string]bool{}
	for _, spec := range []any{traffic.ServicePolicy{}, traffic.Route{}, traffic.Rollout{}} {
		addFields(missing, reflect.TypeOf(spec))
	}

	// These name a resource, and every service's policy has subsets.
	for _, field := range []string{
		"ServicePolicy.Namespace", "ServicePolicy.Name", "Route.Namespace", "Route.Name", "Route.Rules", "Rollout.Namespace", "Rollout.Name",
		"Settings.Subsets",
	} {
		delete(missing, field)
	}

	for _, s := range settings() {
		for _, part := range []struct {
			fields string
			spec   any
		}{{s.policy, new(traffic.ServicePolicy)}, {s.route, new(traffic.Route)}, {s.rule, new(traffic.Rule)}, {s.rollout, new(traffic.Rollout)}} {
			decoder := json.NewDecoder(strings.NewReader("{" + part.fields + "}"))
			decoder.DisallowUnknownFields()

			if err := decoder.Decode(part.spec); err != nil {
				t.Fatalf("%s: %v", s.name, err)
			}

			removeSetFields(missing, reflect.ValueOf(part.spec))
		}
	}

	for _, field := range slices.Sorted(maps.Keys(missing)) {
		t.Errorf("traffic.%s is not classified: decide which site's value applies to calls between sites, and add it to settings()", field)
	}
}

// hasSettings reports whether a type is a struct whose fields users write individually.
func hasSettings(t reflect.Type) bool {
	isText := reflect.PointerTo(t).Implements(reflect.TypeFor[encoding.TextUnmarshaler]())

	return t.Kind() == reflect.Struct && !isText && t.PkgPath() == reflect.TypeFor[traffic.Route]().PkgPath()
}

// addFields adds the fields in and below a type, as "Type.Field".
func addFields(fields map[string]bool, t reflect.Type) {
	for t.Kind() == reflect.Pointer || t.Kind() == reflect.Slice || t.Kind() == reflect.Map {
		t = t.Elem()
	}

	if !hasSettings(t) {
		return
	}

	for _, field := range reflect.VisibleFields(t) {
		if name := fieldName(t, field); !field.Anonymous && !fields[name] {
			fields[name] = true
			addFields(fields, field.Type)
		}
	}
}

// fieldName names a field after the struct that declares it.
func fieldName(t reflect.Type, field reflect.StructField) string {
	if len(field.Index) > 1 {
		t = t.FieldByIndex(field.Index[:len(field.Index)-1]).Type
	}

	return t.Name() + "." + field.Name
}

func removeSetFields(fields map[string]bool, v reflect.Value) {
	switch {
	case v.IsZero():
	case v.Kind() == reflect.Pointer:
		removeSetFields(fields, v.Elem())
	case v.Kind() == reflect.Slice, v.Kind() == reflect.Map:
		for _, element := range v.Seq2() {
			removeSetFields(fields, element)
		}
	case hasSettings(v.Type()):
		for _, field := range reflect.VisibleFields(v.Type()) {
			if value := v.FieldByIndex(field.Index); !field.Anonymous && !value.IsZero() {
				delete(fields, fieldName(v.Type(), field))
				removeSetFields(fields, value)
			}
		}
	}
}
