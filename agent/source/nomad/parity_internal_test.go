package nomad

import (
	"cmp"
	"encoding/json"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	gocmp "github.com/google/go-cmp/cmp"
	"github.com/google/go-cmp/cmp/cmpopts"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/catalog/manifest"
	"github.com/meshd/meshd/cmd/meshctl/consulimport"
	"github.com/meshd/meshd/intentions"
	"github.com/meshd/meshd/internal/platform/consul"
	"github.com/meshd/meshd/tests/testutil/check"
)

// A parityRow is one setting of the service api, in each form that can express it.
type parityRow struct {
	name string
	// file has the fields of a service file, and defines the meaning. If it is failsClosed, no path may serve the setting.
	file string
	// consul has the fields of Consul's definition, which is both imported and registered.
	consul string
	// job has the fields of a Nomad service. It is empty if Nomad has no such setting.
	job string
}

const failsClosed = "fails closed"

func parityRows() []parityRow {
	// Consul's API and Nomad's use the same names for most settings.
	both := func(name, file, fields string) parityRow { return parityRow{name, file, fields, fields} }
	sidecar := func(fields string) string { return `"Connect": {"SidecarService": {` + fields + `}}` }
	proxy := func(name, file, fields string) parityRow { return both(name, file, sidecar(`"Proxy": {`+fields+`}`)) }

	upstream := func(name, file, fields string) parityRow {
		if file != failsClosed {
			file = `"upstreams": [{"service": "db", "local_port": 5432` + file + `}]`
		}

		return proxy(name, file, `"Upstreams": [{"DestinationName": "db", "LocalBindPort": 5432`+fields+`}]`)
	}
	upstreamTo := func(name, service, fields string) parityRow {
		row := upstream(name, "", fields)
		row.file = strings.Replace(row.file, `"db"`, `"`+service+`"`, 1)

		return row
	}

	checks := func(name, file, inConsul, inJob string) parityRow {
		return parityRow{
			name, `"checks": [{"name": "up", "interval": "2s", ` + file + `}]`,
			`"Checks": [{"Name": "up", "Interval": "2s", ` + inConsul + `}]`,
			`"Checks": [{"Name": "up", "Interval": 2000000000, ` + inJob + `}]`,
		}
	}
	tcpCheck := func(name, file, fields string) parityRow {
		return checks(name, `"tcp": "127.0.0.1:80"`+file, `"TCP": "127.0.0.1:80"`+fields, `"Type": "tcp"`+fields)
	}
	httpCheck := func(name, file, fields string) parityRow {
		return checks(name, `"http": "http://127.0.0.1:80/up", "follow_redirects": true`+file,
			`"HTTP": "http://127.0.0.1:80/up"`+fields, `"Type": "http", "Path": "/up"`+fields)
	}

	const (
		ownAgent = `, "header": {"User-Agent": ["probe"]}`
		setAgent = `, "Header": {"User-Agent": ["probe"]}`
		limited  = `, "limits": {"connections": 3}`
		timeout  = `, "timeouts": {"connect": "500ms"}`
	)

	return []parityRow{
		both("tags", `"tags": ["a", "b"]`, `"Tags": ["a", "b"]`),
		both("repeated and empty tags", `"tags": ["a"]`, `"Tags": ["a", "", "a"]`),
		both("long tag", `"tags": ["a"]`, `"Tags": ["a", "`+strings.Repeat("x", 200)+`"]`),
		both("metadata", `"meta": {"version": "2"}`, `"Meta": {"version": "2"}`),
		both("weight of the service", `"weight": 1`, `"Weights": {"Passing": 5, "Warning": 5}`),
		{"weight of the sidecar", `"weight": 5`, sidecar(`"Weights": {"Passing": 5, "Warning": 5}`), `"Tags": ["mesh.weight=5"]`},

		proxy("protocol", `"protocol": "grpc"`, `"Config": {"protocol": "grpc"}`),
		proxy("uppercase protocol", `"protocol": "http"`, `"Config": {"Protocol": "HTTP"}`),
		proxy("unknown protocol", failsClosed, `"Config": {"protocol": "quic"}`),
		proxy("local port", `"port": 81`, `"LocalServicePort": 81`),
		proxy("local address", `"address": "::1"`, `"LocalServiceAddress": "::1"`),
		proxy("local address localhost", `"address": "127.0.0.1"`, `"LocalServiceAddress": "localhost"`),
		proxy("authorizing listener", failsClosed, `"Config": {"envoy_public_listener_json": "ext_authz"}`),
		proxy("replaced cluster", failsClosed, `"Config": {"envoy_local_cluster_json": "{}"}`),
		{
			name: "authorizing extension", file: failsClosed,
			consul: sidecar(`"Proxy": {"EnvoyExtensions": [{"Name": "builtin/ext-authz"}]}`),
		},

		upstream("upstream", "", ""),
		upstreamTo("upstream's namespace", "data/db", `, "DestinationNamespace": "data"`),
		upstreamTo("upstream's own datacenter", "db", `, "Datacenter": "DC1"`),
		upstreamTo("upstream's other datacenter", "dc2:db", `, "Datacenter": "dc2"`),
		upstreamTo("upstream's peer", "east:db", `, "DestinationPeer": "east"`),
		upstream("upstream's partition", failsClosed, `, "DestinationPartition": "other"`),
		upstream("upstream to a query", failsClosed, `, "DestinationType": "prepared_query"`),
		upstream("upstream of an unknown type", failsClosed, `, "DestinationType": "other"`),
		upstream("upstream's address", `, "local_address": "127.0.0.9"`, `, "LocalBindAddress": "127.0.0.9"`),
		upstream("upstream on all addresses", "", `, "LocalBindAddress": "0.0.0.0"`),
		upstream("upstream on localhost", "", `, "LocalBindAddress": "localhost"`),
		upstream("upstream's limits", limited, `, "Config": {"limits": {"max_connections": 3}}`),
		upstream("upstream's capitalized limits", limited, `, "Config": {"Limits": {"MaxConnections": 3}}`),
		upstream("upstream's timeout", timeout, `, "Config": {"connect_timeout_ms": 500}`),
		upstream("upstream's capitalized timeout", timeout, `, "Config": {"ConnectTimeoutMs": 500}`),
		upstream("upstream's cluster", failsClosed, `, "Config": {"envoy_cluster_json": "{}"}`),
		upstream("upstream's capitalized cluster", failsClosed, `, "Config": {"EnvoyClusterJSON": "{}"}`),

		tcpCheck("TCP check", "", ""),
		tcpCheck("check's timeout", `, "timeout": "1s"`, `, "Timeout": 1000000000`),
		tcpCheck("check's thresholds", `, "success_before_passing": 2, "failures_before_warning": 2, "failures_before_critical": 3`,
			`, "SuccessBeforePassing": 2, "FailuresBeforeWarning": 2, "FailuresBeforeCritical": 3`),
		tcpCheck("check that warns too late", `, "failures_before_critical": 2`,
			`, "FailuresBeforeWarning": 5, "FailuresBeforeCritical": 2`),
		checks("check's initial status", `"tcp": "127.0.0.1:80", "initial_status": "passing"`,
			`"TCP": "127.0.0.1:80", "Status": "passing"`, `"Type": "tcp", "InitialStatus": "passing"`),
		checks("gRPC check", `"grpc": "127.0.0.1:80", "grpc_service": "a"`,
			`"GRPC": "127.0.0.1:80/a"`, `"Type": "grpc", "GRPCService": "a"`),
		httpCheck("check's user agent", `, "header": {"User-Agent": ["Consul Health Check"]}`, ""),
		httpCheck("check's request", ownAgent+`, "method": "POST", "body": "ping"`, setAgent+`, "Method": "post", "Body": "ping"`),
		{
			name: "sidecar's check of the application", file: `"checks": [{"name": "up", "interval": "2s", "tcp": "127.0.0.1:80"}]`,
			consul: sidecar(`"Checks": [{"Name": "up", "Interval": "2s", "TCP": "127.0.0.1:80"}]`),
		},
	}
}

// TestEveryPathGivesTheSameMeaning compares service files, imports, Consul registrations and Nomad jobs. It is in this
// package because only a job's translation has no exported entry point.
func TestEveryPathGivesTheSameMeaning(t *testing.T) {
	t.Parallel()

	for _, row := range parityRows() {
		t.Run(row.name, func(t *testing.T) {
			t.Parallel()

			got := map[string]*catalog.Definition{"import": imported(t, row), "registration": registered(row)}
			if row.job != "" {
				got["job"] = scheduled(t, row)
			}

			for path, d := range got {
				if row.file == failsClosed {
					isAboutUpstream := strings.Contains(row.consul, "Upstreams")
					if d != nil && (!isAboutUpstream || len(d.Upstreams) > 0) {
						t.Errorf("the %s ignores the setting", path)
					}

					continue
				}

				if diff := gocmp.Diff(meaning(written(row)), meaning(d), cmpopts.EquateEmpty()); diff != "" {
					t.Errorf("(-file +%s):\n%s", path, diff)
				}
			}
		})
	}
}

// meaning returns the parts of a definition, which may be nil, that affect calls.
func meaning(definition *catalog.Definition) *catalog.Definition {
	if definition == nil {
		return nil
	}

	d := definition.WithDefaults()
	d.ID, d.ConsulHealth, d.Weight = "", false, max(1, d.Weight)
	d.Meta = map[string]string{"version": d.Meta["version"]}

	for i := range d.Checks {
		d.Checks[i].Name = ""
	}

	return &d
}

// overlay returns the fields of two JSON objects. The second object's take precedence.
func overlay(base, fields string) consul.Object {
	all := map[string]any{}
	for _, text := range []string{base, fields} {
		_ = check.Must(consul.Parse([]byte("{" + text + "}")))[0].Decode(&all) // it was parsed from JSON
	}

	return consul.NewObject(all)
}

func encode(o consul.Object) []byte { return check.Must(json.Marshal(o.Setting("").Value())) }

func consulDefinition(row parityRow) consul.Object {
	return overlay(`"Name": "api", "Port": 80, "Connect": {"SidecarService": {}}`, row.consul)
}

func written(row parityRow) *catalog.Definition {
	file := encode(overlay(`"name": "api", "port": 80, "protocol": "tcp"`, row.file))
	return &check.Must(manifest.Definitions("api.json", file))[0]
}

// imported returns nil if the import fails, is refused, or denies the service's calls.
func imported(t *testing.T, row parityRow) *catalog.Definition {
	t.Helper()

	path := filepath.Join(t.TempDir(), "consul.json")
	if err := os.WriteFile(path, fmt.Appendf(nil, `{"node_name": "n", "service": %s}`, encode(consulDefinition(row))), 0o600); err != nil {
		t.Fatal(err)
	}

	in := check.Must(consulimport.ReadFiles(path))
	in.DefaultPolicy, in.Datacenter = intentions.Allow, "dc1"

	result, err := consulimport.Translate(in)
	if err != nil || len(result.Definitions["n"]) == 0 {
		return nil
	}

	specs := consulimport.Specs(result.Resources)
	denies := slices.ContainsFunc(specs, func(spec any) bool {
		i, _ := spec.(intentions.Intention)
		return i.Action == intentions.Deny
	})

	if denies || len(check.Must(result.Verify(specs)).Unsafe()) > 0 {
		return nil
	}

	return &result.Definitions["n"][0]
}

// registered returns nil if the agent rejects the registration.
func registered(row parityRow) *catalog.Definition {
	o := consulDefinition(row)
	s := consul.ReadRegisteredService(o, consul.Name)

	d := s.Definition
	d.Tags, d.Protocol = consul.FitTags(d.Tags), cmp.Or(d.Protocol, catalog.ProtocolTCP)
	d.Upstreams = s.Datacenters.Resolve(d.Upstreams, "dc1")

	if o.Err() != nil || d.Validate() != nil {
		return nil
	}

	for _, c := range s.Checks {
		runs := c.Runs()
		runs.InitialStatus, runs.FollowRedirects = c.Status, runs.HTTP != "" && !c.DisableRedirects
		d.Checks = append(d.Checks, runs)
	}

	return &d
}

// scheduled returns nil if the agent refuses the job's service.
func scheduled(t *testing.T, row parityRow) *catalog.Definition {
	t.Helper()

	fields := overlay(`"Name": "api", "PortLabel": "80", "Connect": {"SidecarService": {}}`, row.job)

	state, _, err := connectCase{services: string(encode(fields))}.run()
	if err != nil {
		t.Fatal(err)
	}

	if len(state.Services) == 0 {
		return nil
	}

	s := state.Services[0]
	for i, c := range s.Definition.Checks {
		_, s.Definition.Checks[i].FollowRedirects = s.Redirects[c.Name]
	}

	return &s.Definition
}
