package consulimport_test

import (
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/catalog/traffic"
	"github.com/meshd/meshd/cmd/meshctl/consulimport"
	"github.com/meshd/meshd/intentions"
	"github.com/meshd/meshd/tests/interop/consultest"
	"github.com/meshd/meshd/tests/testutil/check"
)

func imported(t *testing.T, policy, text string) *consulimport.Result {
	t.Helper()
	_, result, err := sample(policy, text).Import(t)
	consultest.Check(t, err)
	return result
}

func verified(t *testing.T, result *consulimport.Result, more ...any) consulimport.Verdict {
	t.Helper()
	verdict, err := result.Verify(append(consulimport.Specs(result.Resources), more...))
	consultest.Check(t, err)
	return verdict
}

func outcomeRows(v consulimport.Verdict) (rows []string) {
	for _, d := range v.Outcomes {
		rows = append(rows, strings.Join(d.Row(), " | "))
	}
	return rows
}

// editing returns a function that changes the resources with one type and name.
func editing[T any](name string, edit func(*T)) func(*consulimport.Result) {
	return func(result *consulimport.Result) {
		for i, r := range result.Resources {
			if spec, ok := r.Value.(T); ok && r.Name == name {
				edit(&spec)
				result.Resources[i].Value = spec
			}
		}
	}
}

func TestVerifyFindsEditedOutcomes(t *testing.T) {
	t.Parallel()
	const config = `
	{"Kind": "service-router", "Name": "shop", "Routes": [
		{"Match": {"HTTP": {"QueryParam": [{"Name": "Beta", "Exact": "1"}]}},
		 "Destination": {"Service": "api", "ServiceSubset": "v2"}},
		{"Match": {"HTTP": {"PathPrefix": "/pay/"}}, "Destination": {"Service": "pay", "PrefixRewrite": "/"}}]}
	{"Kind": "service-splitter", "Name": "shop", "Splits": [
		{"Weight": 90, "Service": "api"}, {"Weight": 10, "Service": "api", "ServiceSubset": "v2"}]}
	{"Kind": "service-resolver", "Name": "api", "DefaultSubset": "v1", "Subsets": {
		"v1": {"Filter": "v1 in Service.Tags"}, "v2": {"Filter": "Service.Meta.v == 2"}}}
	{"Kind": "service-resolver", "Name": "db", "Failover": {"*": {"Service": "standby"}}}
	{"SourceName": "web", "DestinationName": "api", "Action": "allow"}
	{"SourceName": "web", "DestinationName": "standby", "Action": "allow"}
	{"SourceName": "web", "DestinationName": "db", "Action": "allow"}
	{"SourceName": "web", "DestinationName": "pay", "Permissions": [{"Action": "allow", "HTTP": {"PathExact": "/card"}}]}
	{"node_name": "n", "services": [
		{"name": "api", "port": 80, "tags": ["v1"], "connect": {"sidecar_service": {}}},
		{"name": "pay", "port": 81, "connect": {"sidecar_service": {}}},
		{"name": "web", "connect": {"sidecar_service": {"proxy": {"upstreams": [
			{"destination_name": "shop", "local_bind_port": 9000}]}}}}]}`
	if v := verified(t, imported(t, "deny", config)); !v.Match {
		t.Fatalf("without edits: %+v", v)
	}

	for _, tt := range []struct {
		edit func(*consulimport.Result)
		want string
	}{
		{
			editing("shop", func(i *intentions.Intention) { i.Source = "other" }),
			"web | shop | GET / | 90% allow: n/api; 10% no instances | deny",
		},
		{
			editing("shop", func(r *traffic.Route) { r.Rules[0].Match.Query[0].Name = "beta" }),
			"web | shop | GET /?Beta=1 | no instances | 90% allow: n/api; 10% no instances",
		},
		{
			editing("shop", func(r *traffic.Route) { r.Rules[1].Rewrite = nil }),
			"web | shop | GET /pay/card | allow: n/pay | deny",
		},
		{
			editing("shop", func(r *traffic.Route) { r.Rules[2].Match.Sources = traffic.Sources{"other"} }),
			"web | shop | GET / | 90% allow: n/api; 10% no instances | deny",
		},
		{
			editing("shop", func(r *traffic.Route) { r.Rules[2].To[0].Weight = new(10) }),
			"web | shop | GET / | 90% allow: n/api; 10% no instances | 50% allow: n/api; 50% no instances",
		},
		{
			editing("shop", func(r *traffic.Route) { r.Rules[2].Strict = false }),
			"web | shop | GET / | 90% allow: n/api; 10% no instances | allow: n/api",
		},
		{
			editing("api", func(p *traffic.ServicePolicy) { p.DefaultSubset = "" }),
			"web | api | a connection | allow: n/api, new api[v1] | allow: new api, new api[v=2], n/api and 1 more",
		},
		{
			editing("db", func(p *traffic.ServicePolicy) { p.Failover = nil }),
			"web | db | a connection, with db down | allow: new standby | no instances",
		},
		{
			func(r *consulimport.Result) { r.Definitions["n"][0].Tags = nil },
			"web | api | a connection | allow: n/api | no instances",
		},
		{
			func(r *consulimport.Result) { r.Definitions["n"] = slices.Delete(r.Definitions["n"], 1, 2) },
			"web | pay | GET /card | allow: n/pay | no instances",
		},
		{
			func(r *consulimport.Result) { r.Definitions["n"][2].Upstreams = nil },
			"web | shop | a connection | upstream: n/web | no upstream",
		},
	} {
		result := imported(t, "deny", config)
		tt.edit(result)
		v := verified(t, result)
		if rows := outcomeRows(v); !v.Failed() || v.Match || v.Different != 0 || !slices.Contains(rows, tt.want) {
			t.Errorf("want %s\ngot %s:\n%s", tt.want, v.Summary(), strings.Join(rows, "\n"))
		}
	}
}

func TestVerifyFindsWhatTheImportChanges(t *testing.T) {
	t.Parallel()
	const allowed = `{"SourceName": "web", "DestinationName": "api", "Action": "allow"}`
	for text, want := range map[string]string{
		// A name with instances gets no intention.
		`{"Kind": "service-resolver", "Name": "old", "Redirect": {"Service": "api"}}
		{"service": {"name": "old", "port": 80}}`: "web | old | a connection | allow: new api | deny",

		`{"service": {"name": "api", "id": "a", "port": 80, "connect": {"sidecar_service": {}}}}
		{"service": {"name": "api", "id": "b", "port": 81}}
		`: "web | api | a connection | allow: host/a | allow: host/b, host/a",

		`{"Kind": "service-resolver", "Name": "api", "DefaultSubset": "a", "Subsets": {"a": {"Filter": "a in Service.Tags"}}}
		{"service": {"name": "api", "port": 80, "tags": ["a"], "connect": {"sidecar_service": {"tags": ["b"]}}}}
		`: "web | api | a connection | no instances | allow: host/api",
	} {
		if diff := cmp.Diff([]string{want}, outcomeRows(verified(t, imported(t, "deny", allowed+text)))); diff != "" {
			t.Errorf("(-want +got):\n%s", diff)
		}
	}
}

func TestVerifyReportsUnknowns(t *testing.T) {
	t.Parallel()
	const (
		defaults = `Kind = "service-defaults", Name = "api", `
		global   = `Kind = "proxy-defaults", Name = "global", `
		resolver = `Kind = "service-resolver", Name = "api", `
		extAuthz = `EnvoyExtensions = [{ Name = "builtin/ext-authz", Required = true }]`
		sidecar  = `service { name = "api", id = %q, port = 80, connect { sidecar_service { proxy { %s } } } }`
		checked  = `service { name = "api", port = 81, check { ttl = "5s" }, connect { sidecar_service { %s } } }`
	)
	for _, tt := range []struct{ marks, text string }{
		{"", defaults + `Meta { team = "a" }, EnvoyExtensions = [{ Name = "builtin/otel-access-logging" }]`},
		{"", global + `Config { envoy_prometheus_bind_addr = "0.0.0.0:9102" }`},
		{"!", defaults + extAuthz},
		{"!", global + extAuthz},
		{"!", `config_entries { bootstrap = [{ ` + global + extAuthz + ` }] }`},
		{"!", fmt.Sprintf(sidecar, "_nomad-task-1", `config { envoy_public_listener_json = "ext_authz CANARY" }`)},
		{"!", `apiVersion = "v1", kind = "ServiceIntentions"`},
		{"?", defaults + `EnvoyExtensions = [{ Name = "builtin/lua" }]`},
		{"?", defaults + `MutualTLSMode = "permissive"`},
		{"?", defaults + `SomethingNew = "CANARY"`},
		{"?", defaults + `UpstreamConfig { Defaults { EnvoyClusterJSON = "{}" } }`},
		{"?", global + `Config { envoy_local_cluster_json = "{}" }`},
		{"?", fmt.Sprintf(sidecar, "a", `upstreams { destination_name = "q", destination_type = "prepared_query" }`)},
		{"?", resolver + `Subsets { a { Filter = "Node.Meta.rack == a" } }`},
		{"?", `Kind = "api-gateway", Name = "edge"`},
		{"", `service { name = "db", port = 81 }`},
		{"?", `service { name = "db", port = 81 }, ` + fmt.Sprintf(sidecar, "a", `upstreams { destination_name = "db", local_bind_port = 9000 }`)},
		{"", `datacenter = "dc2", ` + fmt.Sprintf(sidecar, "a", `upstreams { destination_name = "db", local_bind_port = 9000, datacenter = "dc2" }`)},
		{"", fmt.Sprintf(sidecar, "a", `local_service_port = 81`)},
		{"", `service { name = "db", port = 81, address = "10.0.0.1", connect { sidecar_service {} } }`},
		{"?", `service { name = "db", port = 81, tagged_addresses { lan_ipv6 { address = "fd00::1", port = 81 } } }`},
		{"", `service { name = "db", port = 81, weights { passing = 200, warning = 200 } }`},
		{"", `service { name = "db", port = 81, weights { passing = 5 }, check { tcp = "localhost:81", interval = "5s" } }`},
		{"", `service { name = "db", port = 81, weights { passing = 5 }, check { ttl = "5s" } }`},
		{"", fmt.Sprintf(sidecar, "a", "") + `, service { name = "api", port = 81, weights { passing = 5 }, connect { sidecar_service {} } }`},
		{"?", fmt.Sprintf(sidecar, "a", "") + ", " + fmt.Sprintf(checked, `weights { passing = 200, warning = 200 }`)},
		{"?", fmt.Sprintf(checked, `weights { passing = 1, warning = 0 }`)},
		{"", fmt.Sprintf(checked, ``)},
		{"", fmt.Sprintf(checked, `checks = [{ name = "a", alias_service = "api" }, { name = "b", tcp = ":21000", interval = "9s" }]`)},
		{"?", fmt.Sprintf(checked, `checks = [{ name = "b", tcp = ":21000", interval = "9s" }]`)},
		{"", resolver + `DefaultSubset = "a", Subsets { a {} }, Failover { a { Service = "b" }, "*" { Service = "unused" } }`},
		{"?", fmt.Sprintf(sidecar, "a", `upstreams { destination_name = "db", local_bind_port = 9000, config { passive_health_check { enforcing_consecutive_5xx = 0 } } }`)},
		{"", `Kind = "mesh", TLS { Incoming { TLSMinVersion = "TLSv1_2" } }`},
		{"", `dns_config { only_passing = false }, domain = "consul", server = false`},
	} {
		v := verified(t, imported(t, "allow", tt.text))
		marks := ""
		for _, u := range v.Unknowns {
			marks += u.Mark()
		}
		if marks != tt.marks || v.Failed() != (marks != "") || v.Match != (marks == "") ||
			strings.Contains(v.Summary(), "match") != v.Match || strings.Contains(fmt.Sprint(v), "CANARY") {
			t.Errorf("%s\nwant %q, got %+v", tt.text, tt.marks, v)
		}
	}

	for service, fails := range map[string]bool{"api": false, "other": true} {
		policy := traffic.ServicePolicy{Name: service, ExtAuthz: &traffic.ExtAuthz{}}
		v := verified(t, imported(t, "allow", defaults+extAuthz), policy)
		if dropped := strings.Contains(v.Summary(), "authorization setting(s) dropped"); dropped != fails || !v.Failed() {
			t.Errorf("with an authorizer for %s: %+v", service, v)
		}
	}
}

// TestVirtualServices checks, for random intentions, that calls to virtual services end as in Consul, that later
// instances decide as in Consul, and that no caller gets a route-only intention unless a target allows it.
func TestVirtualServices(t *testing.T) {
	t.Parallel()
	const chains = `{"Kind": "service-resolver", "Name": "alias", "Redirect": {"Service": "a", "Namespace": "shop"}}
		{"Kind": "service-resolver", "Name": "empty", "Failover": {"*": {"Service": "a"}}}
		{"Kind": "service-splitter", "Name": "split", "Splits": [{"Weight": 50}, {"Weight": 50, "Service": "b"}]}
		{"Kind": "service-router", "Name": "front", "Routes": [
			{"Match": {"HTTP": {"PathPrefix": "/b"}}, "Destination": {"Service": "b"}}]}`
	targets := map[string]string{"alias": "shop/a", "empty": "a", "split": "b", "front": "b"}
	sources := strings.Fields("*/* default/* shop/* default/x default/y shop/x")
	destinations := strings.Fields(`*/* default/* shop/* shop/a default/a default/b
		default/alias default/empty default/split default/front`)

	for seed := range check.Quick[uint64](20, 60) {
		random := rand.New(rand.NewPCG(seed, 0))
		action := func() string { return []string{"allow", "deny"}[random.IntN(2)] }
		var text strings.Builder
		for _, n := range random.Perm(len(sources) * len(destinations))[:random.IntN(20)] {
			from, to := strings.Split(sources[n%len(sources)], "/"), strings.Split(destinations[n/len(sources)], "/")
			fmt.Fprintf(&text, `{"SourceNS": %q, "SourceName": %q, "DestinationNS": %q, "DestinationName": %q, "Action": %q}`,
				from[0], from[1], to[0], to[1], action())
		}
		result := imported(t, action(), chains+text.String())
		if v := verified(t, result); !v.Match {
			t.Fatalf("seed %d: %v\n%s\n%s", seed, v.Differences, strings.Join(outcomeRows(v), "\n"), &text)
		}

		// Declaring the port reveals who has a route-only intention.
		specs := consulimport.Specs(result.Resources)
		for name := range targets {
			specs = append(specs, catalog.Service{Name: name, Ports: []catalog.ServicePort{{Name: intentions.RouteOnlyPort}}})
		}
		var added []consulimport.Decision
		inConsul := map[[2]string]string{}
		consultest.Check(t, result.Decide(specs, func(d consulimport.Decision) {
			inConsul[[2]string{d.Source.Short(), d.Destination.Short()}] = d.Consul
			if d.Consul != d.Mesh {
				added = append(added, d)
			}
		}))
		for _, d := range added {
			if inConsul[[2]string{d.Source.Short(), targets[d.Destination.Name]}] != consulimport.Allow {
				t.Errorf("seed %d: no target allows %+v", seed, d)
			}
		}
	}
}
