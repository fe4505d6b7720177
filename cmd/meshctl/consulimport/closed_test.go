package consulimport_test

import (
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/catalog/traffic"
	"github.com/meshd/meshd/cmd/meshctl/consulimport"
	"github.com/meshd/meshd/intentions"
	"github.com/meshd/meshd/tests/testutil/check"
)

// importedWithChoices imports a configuration twice: as it is, and with the names that the first import offers.
func importedWithChoices(t *testing.T, text string) (closed, chosen *consulimport.Result) {
	t.Helper()

	folder, closed, err := sample("allow", text).Import(t)
	if err != nil {
		t.Fatal(err)
	}

	in := check.Must(consulimport.ReadFiles(folder))
	in.DefaultPolicy = intentions.Allow

	for _, note := range closed.Requirements() {
		if offer := regexp.MustCompile(`--accept (\S+)$`).FindStringSubmatch(note.Text); offer != nil {
			in.Accept = append(in.Accept, offer[1])
		}
	}

	chosen = check.Must(consulimport.Translate(in))
	if v := check.Must(chosen.Verify(consulimport.Specs(chosen.Resources), in.Accept...)); len(v.NotFound) > 0 {
		t.Errorf("the offered names %q are reported as not found", v.NotFound)
	}

	return closed, chosen
}

// reachable returns the destinations to which the manifests allow any call, from any mesh.
func reachable(t *testing.T, result *consulimport.Result) (names []string) {
	t.Helper()

	if err := result.Decide(consulimport.Specs(result.Resources), func(d consulimport.Decision) {
		if d.Mesh != consulimport.Deny && d.Destination.Name != consulimport.Other {
			names = append(names, d.Destination.Short())
		}
	}); err != nil {
		t.Fatal(err)
	}

	slices.Sort(names)

	return slices.Compact(names)
}

func TestDroppedAuthorizerDenies(t *testing.T) {
	t.Parallel()

	const (
		callers = `{"datacenter": "dc1", "primary_datacenter": "dc2"}
			{"SourceName": "web", "DestinationName": "*", "Action": "allow"}
			{"SourceName": "web", "DestinationName": "admin", "Permissions": [{"Action": "allow", "HTTP": {"PathPrefix": "/"}}]}
			{"SourceName": "web", "SourcePeer": "p", "DestinationName": "*", "Action": "allow"}
			{"Kind": "exported-services", "Name": "default", "Services": [{"Name": "*", "Consumers": [{"Peer": "p"}]}]}`
		extension = `"EnvoyExtensions": [{"Name": "builtin/ext-authz"}]}`
	)

	for text, want := range map[string][]string{
		`{"Kind": "service-defaults", "Name": "admin", ` + extension: {"web"},
		`{"Kind": "proxy-defaults", "Name": "global", ` + extension:  nil,
		`{"service": {"name": "admin", "port": 80, "connect": {"sidecar_service": {"proxy": {"config": {
			"envoy_public_listener_json": "rbac"}}}}}}`: {"web"},
	} {
		closed, chosen := importedWithChoices(t, callers+text)

		if diff := cmp.Diff(want, reachable(t, closed)); diff != "" {
			t.Errorf("%s (-want +got):\n%s", text, diff)
		}

		if unsafe := verified(t, closed).Unsafe(); len(unsafe) > 0 {
			t.Errorf("%s: the import is refused although it denies the calls: %v", text, unsafe)
		}

		if got := reachable(t, chosen); !slices.Contains(got, "admin") {
			t.Errorf("%s: after --accept, only %q are reachable", text, got)
		}
	}
}

func TestShareWithoutAPeerMeshFails(t *testing.T) {
	t.Parallel()

	ruleOf := func(result *consulimport.Result) traffic.Rule {
		for _, spec := range consulimport.Specs(result.Resources) {
			if route, ok := spec.(traffic.Route); ok && route.Name == "api" {
				return route.Rules[0]
			}
		}

		return traffic.Rule{}
	}

	for _, elsewhere := range []string{`"Partition": "p"`, `"SamenessGroup": "g"`} {
		closed, chosen := importedWithChoices(t, `{"datacenter": "east"}
			{"Kind": "service-resolver", "Name": "far", "Redirect": {"Service": "api", `+elsewhere+`}}
			{"Kind": "service-splitter", "Name": "api",
				"Splits": [{"Weight": 90, "Service": "near"}, {"Weight": 10, "Service": "far"}]}`)

		want := traffic.Rule{Strict: true, To: []traffic.Destination{
			{Backend: traffic.Backend{Service: "near"}, Weight: new(90)},
			{Backend: traffic.Backend{Service: "far", Subset: "redirected-to-peer"}, Weight: new(10)},
		}}
		if diff := cmp.Diff(want, ruleOf(closed)); diff != "" {
			t.Errorf("%s (-want +got):\n%s", elsewhere, diff)
		}

		if to := ruleOf(chosen).To; len(to) != 1 || to[0].Service != "near" {
			t.Errorf("%s: after --accept, the destinations are %+v", elsewhere, to)
		}
	}
}

func TestUnsafeDifferences(t *testing.T) {
	t.Parallel()

	const (
		defaults = `{"Kind": "service-defaults", "Name": "api", `
		router   = `{"Kind": "service-router", "Name": "api", "Routes": [{"Destination": {"Service": "b"}, "Match": {"HTTP": `
		sources  = `{"Kind": "service-intentions", "Name": "api", "Sources": [`
		sidecar  = `"connect": {"sidecar_service": {}}}}`
	)

	for text, want := range map[string]string{
		defaults + `"EnvoyExtensions": [{"Name": "builtin/lua"}]}`:                                                  "envoy",
		defaults + `"EnvoyExtensions": [{"Name": "builtin/ext-authz", "Arguments": {"ListenerType": "outbound"}}]}`: "authorization",
		defaults + `"Mode": "transparent"}`:                                                                         "dropped",
		defaults + `"SomethingNew": 1}`:                                                                             "dropped",
		router + `{"PathPrefx": "/a"}}}]}`:                                                                          "dropped",
		router + `{"PathRegex": "("}}}]}`:                                                                           "dropped",
		sources + `{"Name": "web", "SamenessGroup": "g", "Action": "deny"}]}`:                                       "dropped",
		sources + `{"Name": "web", "Action": "allow"}], "JTW": {"Providers": [{"Name": "a"}]}}`:                     "dropped",
		`{"apiVersion": "v1", "kind": "ServiceIntentions"}`:                                                         "dropped",
		`{"Kind": "service-firewall", "Name": "api"}`:                                                               "dropped",
		`{"Kind": "terminating-gateway", "Name": "g", "Services": [{"Name": "*", "CAFile": "/ca"}]}`:                "dropped",
		`{"service": {"name": "api", "id": "b", "port": 81}} {"service": {"name": "api", "port": 80, ` + sidecar:    "outcome",

		// These only make calls fail, or don't decide who calls what.
		sources + `{"Name": "web", "SamenessGroup": "g", "Action": "allow"}]}`: "",
		sources + `{"Name": "web", "Action": "allow", "SomethingNew": 1}]}`:    "",
		defaults + `"MutualTLSMode": "permissive"}`:                            "",
		`{"Kind": "api-gateway", "Name": "edge"}`:                              "",
		`{"something_new": 1}`:                                                 "",
	} {
		result := imported(t, "allow", text)
		v := verified(t, result)

		var kinds, names []string

		for _, u := range v.Unsafe() {
			kind, _, _ := strings.Cut(u.Name, ":")
			kinds, names = append(kinds, kind), append(names, u.Name)
		}

		if got := strings.Join(slices.Compact(kinds), " "); got != want || !v.Failed() {
			t.Errorf("%s\ngot %q, want %q: %s", text, got, want, v.Summary())
		}

		if left := check.Must(result.Verify(consulimport.Specs(result.Resources), names...)).Unsafe(); len(left) > 0 {
			t.Errorf("%s\nstill refused after --accept: %v", text, left)
		}
	}
}

func TestNodeCheckIsImportedOnce(t *testing.T) {
	t.Parallel()

	const disk = `"node_name": "n", "check": {"name": "disk", "ttl": "1h"}`

	for _, services := range []string{"", `, "services": [{"name": "a", "port": 80}, {"name": "b", "port": 81}]`} {
		result := imported(t, "allow", "{"+disk+services+"}")
		inService := slices.ContainsFunc(result.Definitions["n"], func(d catalog.Definition) bool { return len(d.Checks) > 0 })

		if checks := result.NodeChecks["n"]; len(checks) != 1 || checks[0].Name != "disk" || inService || !verified(t, result).Match {
			t.Errorf("got the node checks %+v and the services %+v", checks, result.Definitions)
		}

		result.NodeChecks = nil

		if got := namedKinds(verified(t, result)); got != "node-checks" {
			t.Errorf("without the file: got the differences %q", got)
		}
	}
}
