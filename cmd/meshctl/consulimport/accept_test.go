package consulimport_test

import (
	"fmt"
	"strings"
	"testing"

	"github.com/meshd/meshd/cmd/meshctl/consulimport"
	"github.com/meshd/meshd/intentions"
	"github.com/meshd/meshd/tests/interop/consultest"
)

// acceptAll returns the names of an import's differences, and checks that accepting them passes without a match.
func acceptAll(t *testing.T, result *consulimport.Result, specs []any) (names []string) {
	t.Helper()

	verdict, err := result.Verify(specs)
	consultest.Check(t, err)

	for _, d := range verdict.Named() {
		if names = append(names, d.Name); d.Remedy == "" || d.Text == "" {
			t.Errorf("%+v has no text or remedy", d)
		}
	}

	accepted, err := result.Verify(specs, names...)
	consultest.Check(t, err)

	if accepted.Failed() || accepted.Match != (len(names) == 0) || len(accepted.NotFound) > 0 {
		t.Errorf("after accepting %q: %+v", names, accepted)
	}

	return names
}

func TestEveryDifferenceCanBeAccepted(t *testing.T) {
	t.Parallel()

	for _, s := range consultest.Samples(t, "testdata") {
		_, result, err := s.Import(t)
		consultest.Check(t, err)
		acceptAll(t, result, consulimport.Specs(result.Resources))
	}
}

func TestAcceptedNameCoversOnlyItsDifference(t *testing.T) {
	t.Parallel()

	const (
		socket   = `{"name": "a", "port": 80, "socket_path": "/a"}`
		plain    = `{"name": "b", "port": 81}`
		defaults = `{"Kind": "service-defaults", "Name": %q, "SomethingNew": %d, "ModifyIndex": %d}`
		gateway  = `{"Kind": "api-gateway", "Name": "edge", "Listeners": [{"Port": %d}], "ModifyIndex": %d}`
		route    = `{"Match": {"HTTP": {"PathPrefix": %q}}, "Destination": {"SomethingNew": 1}}`
		upstream = `{"service": {"name": "web", "connect": {"sidecar_service": {"proxy": {"upstreams": [
			{"destination_name": "db", "local_bind_port": 9000, "destination_partition": %q}]}}}}}`
		reaped = `{"name": "api", "id": %q, "port": 80,
			"check": {"ttl": "10s", "deregister_critical_service_after": %q}}`
		mixed = `{"Kind": "service-intentions", "Name": "api", "Sources": [{"Name": "web", "Action": "allow"}]}
			{"service": {"name": "api", "id": "a", "port": 80, "connect": {"sidecar_service": {}}}}
			{"service": {"name": "api", "id": "b", "port": 81}}`
	)

	host := func(node string, services ...string) string {
		return fmt.Sprintf(`{"node_name": %q, "services": [%s]}`, node, strings.Join(services, ","))
	}
	router := func(routes ...string) string {
		return `{"Kind": "service-router", "Name": "api", "Routes": [` + strings.Join(routes, ",") + `]}`
	}
	f := fmt.Sprintf

	for _, tt := range []struct {
		name, before, after string
		covered             bool
	}{
		{"position", host("n", socket), f(defaults, "x", 0, 1) + host("n", plain, socket), true},
		{"node", host("n", socket), host("m", socket), false},
		{"index", f(defaults, "a", 1, 1) + f(gateway, 80, 1), f(defaults, "a", 1, 2) + f(gateway, 80, 2), true},
		{"value", f(defaults, "a", 1, 1), f(defaults, "a", 2, 1), false},
		{"service", f(defaults, "a", 1, 1), f(defaults, "b", 1, 1), false},
		{"dropped entry", f(gateway, 80, 1), f(gateway, 81, 1), false},
		{"route", router(f(route, "/a")), router(f(route, "/a"), f(route, "/b")), false},
		{"partition", f(upstream, "a"), f(upstream, "b"), false},
		{"redeployed instance", host("n", f(reaped, "a", "1h")), host("m", f(reaped, "b", "1h")), true},
		{"deregistration time", host("n", f(reaped, "a", "1h")), host("n", f(reaped, "a", "2h")), false},
		{"equal instance", mixed, mixed + `{"service": {"name": "api", "id": "c", "port": 82, "connect": {"sidecar_service": {}}}}`, true},
		{"different instance", mixed, mixed + `{"service": {"name": "api", "id": "c", "port": 82}}`, false},
	} {
		before, after := imported(t, "deny", tt.before), imported(t, "deny", tt.after)
		names := acceptAll(t, before, consulimport.Specs(before.Resources))

		verdict, err := after.Verify(consulimport.Specs(after.Resources), names...)
		if err != nil || len(names) == 0 || verdict.Failed() == tt.covered {
			t.Errorf("%s: after accepting %q: %+v, %v", tt.name, names, verdict, err)
		}
	}
}

func TestAcceptedDecisionCoversOnlyItsCalls(t *testing.T) {
	t.Parallel()

	const services = `{"services": [{"name": "api"}, {"name": "web"}]}`

	allow := func(paths ...string) []any {
		i := intentions.Intention{Source: "default/*", Destination: "api"}
		for _, path := range paths {
			i.Rules = append(i.Rules, intentions.Rule{Action: intentions.Allow, Path: path})
		}

		return []any{i}
	}

	result := imported(t, "deny", services)
	names := acceptAll(t, result, allow("/a"))

	if verdict, err := result.Verify(allow("/a", "/b"), names...); err != nil || !verdict.Failed() {
		t.Errorf("with another path: %+v, %v", verdict, err)
	}

	larger := imported(t, "deny", services+`{"service": {"name": "worker"}}`)
	if verdict, err := larger.Verify(allow("/a"), names...); err != nil || !verdict.Failed() {
		t.Errorf("with another caller: %+v, %v", verdict, err)
	}
}
