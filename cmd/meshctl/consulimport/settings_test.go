package consulimport_test

import (
	"fmt"
	"slices"
	"strings"
	"testing"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/cmd/meshctl/consulimport"
)

func differenceKinds(v consulimport.Verdict) string {
	var kinds []string

	for _, u := range v.Unknowns {
		kind, _, _ := strings.Cut(u.Name, ":")
		kinds = append(kinds, kind)
	}

	slices.Sort(kinds)

	return strings.Join(kinds, " ")
}

// callerOfAPI returns the registration of an instance of web whose upstream has these limits.
func callerOfAPI(id string, port int, limits string) string {
	return fmt.Sprintf(`{"node_name": "n", "service": {"name": "web", "id": %q, "connect": {"sidecar_service": {"proxy": {
		"upstreams": [{"destination_name": "api", "local_bind_port": %d, "config": {"limits": {%s}}}]}}}}}`, id, port, limits)
}

func TestLimits(t *testing.T) {
	t.Parallel()

	const (
		http     = `{"Kind": "service-defaults", "Name": "api", "Protocol": "http"}`
		grpc     = `{"Kind": "service-defaults", "Name": "api", "Protocol": "grpc"}`
		queue    = `"max_connections": 2, "max_pending_requests": 100`
		requests = `"max_concurrent_requests": 5`
		redirect = `{"Kind": "service-resolver", "Name": "api", "Redirect": {"Service": "other"}}`
		defaults = `{"Kind": "service-defaults", "Name": "web", "UpstreamConfig": {
			"Defaults": {"Limits": {"MaxConnections": 9, "MaxPendingRequests": 9}},
			"Overrides": [{"Name": "api", "Limits": {"MaxConnections": 4}}]}}`
	)

	type limits = catalog.Limits

	for name, row := range map[string]struct {
		config      string
		want        limits
		differences string
	}{
		"TCP":      {callerOfAPI("a", 9000, queue), limits{Connections: 2, Pending: 100}, ""},
		"HTTP":     {http + callerOfAPI("a", 9000, queue), limits{Requests: 102}, "queued-requests"},
		"gRPC":     {grpc + callerOfAPI("a", 9000, queue), limits{}, ""},
		"requests": {http + callerOfAPI("a", 9000, requests), limits{Requests: 5}, ""},
		"override": {defaults + callerOfAPI("a", 9000, ""), limits{Connections: 4}, ""},
		"redirect": {http + redirect + callerOfAPI("a", 9000, requests), limits{Requests: 5}, "routed-limits"},
		"two instances": {
			http + callerOfAPI("a", 9000, requests) + callerOfAPI("b", 9001, requests), limits{Requests: 5}, "shared-limits",
		},
	} {
		result := imported(t, "allow", row.config)
		upstream := &result.Definitions["n"][0].Upstreams[0]

		if got := differenceKinds(verified(t, result)); got != row.differences || upstream.Limits != row.want {
			t.Errorf("%s: got %+v with the differences %q", name, upstream.Limits, got)
		}

		upstream.Limits.Connections++

		if got := differenceKinds(verified(t, result)); !strings.Contains(got, "changed-limits") {
			t.Errorf("%s: after an edit, the differences are %q", name, got)
		}
	}
}

func TestLimitsOfNomadJobs(t *testing.T) {
	t.Parallel()

	const defaults = `{"Kind": "service-defaults", "Name": "web", "UpstreamConfig": {"Defaults": {"Limits": {"MaxConnections": 9}}}}`

	result := imported(t, "allow", defaults+callerOfAPI("_nomad-task-1", 9000, ""))
	if got := differenceKinds(verified(t, result)); !strings.Contains(got, "changed-limits") {
		t.Errorf("a job doesn't get the limits in service-defaults, but the differences are %q", got)
	}
}

func TestSidecarServesItsDestination(t *testing.T) {
	t.Parallel()

	const (
		app   = `"name": "api-v2", "port": 80`
		proxy = `{"name": "p", "kind": "connect-proxy", "port": 21000,
			"proxy": {"destination_service_name": "api", "destination_service_id": "api-v2"}}`
	)

	for _, services := range []string{
		`{` + app + `, "connect": {"sidecar_service": {"proxy": {"destination_service_name": "api"}}}}`,
		`{` + app + `}, ` + proxy,
	} {
		result := imported(t, "allow", `{"node_name": "n", "services": [`+services+`]}`)

		d := result.Definitions["n"][0]
		if d.Name != "api" || d.ID != "api-v2" || d.Meta["consul.application"] != "api-v2" {
			t.Errorf("%s: got %+v", services, d)
		}

		if v := verified(t, result); !v.Match {
			t.Errorf("%s: %+v", services, v)
		}

		result.Definitions["n"][0].Name = "api-v2"

		if !verified(t, result).Failed() {
			t.Errorf("%s: a file with the application's name passes", services)
		}
	}

	twoNames := `{"node_name": "n", "services": [{` + app + `, "connect": {"sidecar_service": {}}}, ` + proxy + `]}`
	if got := differenceKinds(verified(t, imported(t, "allow", twoNames))); got != "second-sidecar" {
		t.Errorf("with sidecars for two names, the differences are %q", got)
	}
}

func TestRecursors(t *testing.T) {
	t.Parallel()

	result := imported(t, "allow", `{"node_name": "n", "recursors": ["10.0.0.2"]}
		{"recursors": ["10.0.0.3:5353", "10.0.0.2", "dns.example"]}`)

	const want = `set recursors = ["10.0.0.2","10.0.0.3:5353"] and forward = "all" in the dns block of agent.hcl on n`
	if got := fmt.Sprint(result.Requirements()); !strings.Contains(got, want) {
		t.Errorf("got %s, want %s", got, want)
	}

	if got := differenceKinds(verified(t, result)); got != "recursor-address" {
		t.Errorf("the differences are %q", got)
	}
}
