package consulimport_test

import (
	"fmt"
	"io"
	"net/http"
	"net/http/httptest"
	"slices"
	"strings"
	"testing"

	"github.com/rogpeppe/go-internal/txtar"

	"github.com/meshd/meshd/cmd/meshctl/consulimport"
	"github.com/meshd/meshd/intentions"
	"github.com/meshd/meshd/internal/platform/consul"
	"github.com/meshd/meshd/tests/testutil/check"
)

// importLiveHealth imports a catalog in which vm1 and vm2 both run api with a sidecar, together with the files in an
// archive, if any.
func importLiveHealth(t *testing.T, checks []string, files string) *consulimport.Result {
	t.Helper()

	const services = `{"Services": [
		{"ID": "api", "Service": "api", "Port": 8080},
		{"ID": "api-sidecar-proxy", "Service": "api-sidecar-proxy", "Kind": "connect-proxy", "Port": 21000,
			"Proxy": {"DestinationServiceName": "api", "DestinationServiceID": "api", "LocalServicePort": 8080}}]}`

	responses := map[string]string{
		"/v1/agent/self":                `{"Config": {"Datacenter": "dc1"}, "DebugConfig": {"ACLsEnabled": false}}`,
		"/v1/catalog/nodes":             `[{"Node": "vm1"}, {"Node": "vm2"}]`,
		"/v1/catalog/node-services/vm1": services,
		"/v1/catalog/node-services/vm2": services,
		"/v1/health/state/any":          "[" + strings.Join(checks, ",") + "]",
	}

	server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		response, known := responses[r.URL.Path]
		if !known {
			response = "[]"
		}

		_, _ = io.WriteString(w, response)
	}))
	defer server.Close()

	in := check.Must(consulimport.Fetch(t.Context(), consul.Connection{Address: server.URL}))
	in.DefaultPolicy = intentions.Allow

	if files != "" {
		folder := t.TempDir()
		check.NoError(t, txtar.Write(txtar.Parse([]byte(files)), folder))
		in.AddFiles(check.Must(consulimport.ReadFiles(folder)))
	}

	return check.Must(consulimport.Translate(in))
}

// describeHealth lists the checks and the maintenance of api on vm1, and the kinds of the differences in health.
func describeHealth(result *consulimport.Result) string {
	var all []string

	d := result.Definitions["vm1"][0]
	for _, c := range result.NodeChecks["vm1"] {
		all = append(all, "node:"+c.Name+"="+string(c.Kind()))
	}

	for _, c := range d.Checks {
		all = append(all, strings.TrimSpace(fmt.Sprint(c.Name, "=", c.Kind(), " ", c.InitialStatus)))
	}

	switch {
	case d.Meta[consul.MetaNodeMaintenance] != "":
		all = append(all, "node maintenance")
	case d.Meta[consul.MetaMaintenance] != "":
		all = append(all, "maintenance")
	}

	for _, n := range result.Notes {
		kind, _, _ := strings.Cut(n.Difference, ":")
		if strings.Contains(n.Difference, ":vm1") && slices.Contains([]string{"missing-check", "sidecar-maintenance"}, kind) {
			all = append(all, kind)
		}
	}

	return strings.Join(all, ", ")
}

func TestLiveHealth(t *testing.T) {
	t.Parallel()

	row := func(serviceID, checkID, status, more string) string {
		return fmt.Sprintf(`{"Node": "vm1", "ServiceID": %q, "CheckID": %q, "Status": %q, %s}`, serviceID, checkID, status, more)
	}
	own := func(status string) string { return row("api", "service:api", status, `"Type": "http"`) }
	sidecar := func(more string) string {
		return row("api-sidecar-proxy", "service:api-sidecar-proxy", "critical", more)
	}
	file := func(name, settings, check string) string {
		return fmt.Sprintf("-- %s --\n"+`{%s "service": {"name": "api", "check": {"interval": "1s", %s}}}`+"\n", name, settings, check)
	}

	const (
		get      = `"http": "http://localhost:8080/"`
		passing  = get + `, "status": "passing"`
		defined  = `"Definition": {"HTTP": "http://localhost:8080/", "Interval": "1s", "Timeout": "0s"}`
		reason   = `"Notes": "backup"`
		imported = "service:api=http"
	)

	onVM2 := strings.Replace(own("passing"), "vm1", "vm2", 1)

	for _, tt := range []struct {
		name        string
		checks      []string
		files, want string
	}{
		{"no checks", []string{row("", "serfHealth", "critical", reason)}, "", ""},
		{"missing", []string{own("warning")}, "", "missing-check"},
		{"missing and failing", []string{own("critical")}, "", "maintenance, missing-check"},
		{"missing node check", []string{row("", "disk", "critical", reason)}, "", "maintenance, missing-check"},
		{"in the catalog", []string{row("api", "x", "passing", defined)}, "", "x=http"},
		{"failing in the catalog", []string{row("api", "x", "critical", defined)}, "", "x=http"},
		{"node check in the catalog", []string{row("", "x", "critical", defined)}, "", "node:x=http"},
		{
			"script in the catalog",
			[]string{row("api", "x", "passing", `"Definition": {"Args": ["/bin/true"], "ScriptArgs": ["/bin/true"]}`)},
			"", "missing-check",
		},
		{"maintenance", []string{row("api", "_service_maintenance:api", "critical", reason)}, "", "maintenance"},
		{"node maintenance", []string{row("", "_node_maintenance", "critical", reason)}, "", "node maintenance"},
		{
			"sidecar maintenance",
			[]string{row("api-sidecar-proxy", "_service_maintenance:api-sidecar-proxy", "critical", reason)},
			"", "maintenance, sidecar-maintenance",
		},
		{"stopped sidecar", []string{sidecar(`"Name": "Connect Sidecar Listening"`)}, "", ""},
		{"missing sidecar check", []string{sidecar(`"Name": "ready"`)}, "", "maintenance, missing-check"},
		{
			"sidecar check in a file",
			[]string{sidecar(`"Type": "http"`)},
			"-- vm1/a.json --\n" + `{"service": {"name": "api", "connect": {"sidecar_service": {"check": {"interval": "1s", ` + get + `}}}}}`,
			"service:api-sidecar-proxy=http",
		},

		{"named directory", []string{own("critical"), onVM2}, file("vm1/a.json", "", get), imported},
		{"node_name", []string{own("passing"), onVM2}, file("vm2/a.json", `"node_name": "vm1",`, get), imported},
		{"only node with the check", []string{own("passing")}, file("a.json", "", get), imported},
		{"several nodes with the check", []string{own("passing"), onVM2}, file("a.json", "", get), "missing-check"},
		{"another node's file", []string{own("passing")}, file("a.json", `"node_name": "vm3",`, get), "missing-check"},
		{"check that Consul doesn't run", nil, file("vm1/a.json", "", get), ""},
		{"changed file", []string{own("passing")}, file("vm1/a.json", "", `"tcp": "localhost:1"`), "missing-check"},
		{
			"conflicting files",
			[]string{own("passing")},
			file("a/vm1/a.json", "", get) + file("b/vm1/a.json", "", passing), "missing-check",
		},
		{"initial status", []string{own("passing")}, file("vm1/a.json", "", passing), imported + " passing"},
		{"outdated initial status", []string{own("critical")}, file("vm1/a.json", "", passing), imported},
		{
			"failing check that is dropped",
			[]string{row("api", "service:api", "critical", `"Type": "script"`)},
			file("vm1/a.json", "", `"args": ["relative"]`), "maintenance",
		},
		{
			"script in a saved registration",
			[]string{row("api", "service:api", "passing", `"Type": "script"`)},
			"-- vm1/a.json --\n" + `{"Name": "api", "Check": {"Args": ["/bin/true"], "Interval": "1s"}}`, "missing-check",
		},
	} {
		t.Run(tt.name, func(t *testing.T) {
			t.Parallel()

			result := importLiveHealth(t, tt.checks, tt.files)
			if got := describeHealth(result); got != tt.want {
				t.Errorf("got %q, want %q, with the notes %+v", got, tt.want, result.Notes)
			}

			if v := verified(t, result); strings.Contains(tt.want, "missing-check") && (v.Match || !v.Failed()) {
				t.Errorf("a missing check matches: %+v", v)
			}
		})
	}
}

func TestVerifyFindsOutdatedHealth(t *testing.T) {
	t.Parallel()

	const (
		checked = `{"Node": "vm1", "ServiceID": "api", "CheckID": "x", "Status": "passing",
			"Definition": {"TCP": "localhost:8080", "Interval": "1s"}}`
		resting = `{"Node": "vm1", "ServiceID": "api", "CheckID": "_service_maintenance:api", "Status": "critical"}`
		alias   = `{"Node": "vm1", "ServiceID": "api-sidecar-proxy", "CheckID": "alias", "Status": "passing",
			"Name": "Connect Sidecar Aliasing api"}`
	)

	states := [][]string{nil, {checked}, {resting}, {strings.Replace(checked, "8080", "8081", 1)}}

	for i, then := range states {
		for j, now := range states {
			result := importLiveHealth(t, append(now, alias), "")
			result.Definitions = importLiveHealth(t, append(then, alias), "").Definitions

			if v := verified(t, result); v.Failed() != (i != j) {
				t.Errorf("imported %s, verified %s: got %+v", then, now, v)
			}
		}
	}
}

func TestRunningConsulTakesPrecedenceOverFiles(t *testing.T) {
	t.Parallel()

	result := importLiveHealth(t, nil, `-- vm1/a.json --
{"services": [{"name": "api", "port": 9090, "tags": ["old"]}, {"name": "removed", "port": 9091}]}
-- entries/api.json --
{"Kind": "service-intentions", "Name": "api", "Sources": [{"Name": "web", "Action": "deny"}]}`)

	if all := result.Definitions["vm1"]; len(all) != 1 || all[0].Port != 8080 || len(all[0].Tags) > 0 {
		t.Errorf("got %+v", all)
	}

	if !hasNoteWith(result, "service removed, which was skipped") || !hasNoteWith(result, "takes precedence") {
		t.Errorf("got the notes %+v", result.Notes)
	}
}
