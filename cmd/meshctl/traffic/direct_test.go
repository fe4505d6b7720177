package traffic_test

import (
	"io"
	"net"
	"net/http"
	"path/filepath"
	"strings"
	"testing"

	"github.com/meshd/meshd/cmd/meshctl/cli"
	"github.com/meshd/meshd/cmd/meshctl/traffic"
	"github.com/meshd/meshd/tests/testutil/check"
)

// runFlows runs meshctl flows against a server with the given discovery response.
func runFlows(t *testing.T, discovery, format string) (stdout, stderr string) {
	t.Helper()

	dir := t.TempDir()
	listener, err := net.Listen("unix", filepath.Join(dir, "s"))
	check.NoError(t, err)

	server := &http.Server{Handler: http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		switch {
		case r.URL.Path == "/v1/flows":
			_, _ = io.WriteString(w, `{"flows":[]}`)
		case r.URL.String() == "/v1/discovery?opted_in=true":
			_, _ = io.WriteString(w, discovery)
		default:
			http.Error(w, `{"error":{"code":"not_found","message":"no such route"}}`, http.StatusNotFound)
		}
	})}
	go func() { _ = server.Serve(listener) }()
	defer func() { _ = server.Close() }()

	var out, notes strings.Builder
	env := map[string]string{"HOME": dir}
	command := traffic.FlowsCommand(&cli.App{
		Out: &out, Err: &notes, Format: format, Address: "unix://" + listener.Addr().String(),
		Env: func(name string) string { return env[name] },
	})
	command.SetArgs([]string{"--since", "1h"})
	check.NoError(t, command.ExecuteContext(t.Context()))

	return out.String(), notes.String()
}

func TestDirectFlows(t *testing.T) {
	const discovery = `{"hosts":[{"node":"a"},{"node":"b","unknown":"silent"}],"coverage":{"protected":2,"direct":1},"calls":[
		{"source":{"service":"web","unit":"pool.service"},"to":"10.0.0.2:3306","open":1,"idle":"3h"},
		{"source":{"unit":"yesterday.service"},"to":"10.0.0.2:3306","idle":"24h"}]}`

	for format, wanted := range map[string][]string{
		"table": {"Calls outside the mesh", "pool.service", "66% protected", "but no call through the mesh completed", "b (silent)"},
		"json":  {`"flows": []`, `"state": "direct"`, "pool.service"},
		"yaml":  {"flows: []", "state: direct"},
		"csv":   {"omits the calls outside the mesh (1)"},
	} {
		stdout, stderr := runFlows(t, discovery, format)
		for _, want := range wanted {
			if !strings.Contains(stdout+stderr, want) || strings.Contains(stdout, "yesterday") {
				t.Errorf("%s: want %q and only recent calls, got:\n%s%s", format, want, stdout, stderr)
			}
		}

		plainOut, plainErr := runFlows(t, `{"hosts":[],"calls":[]}`, format)
		if strings.Contains(plainOut+plainErr, "outside") {
			t.Errorf("%s: a mesh without discovery gives %q", format, plainOut+plainErr)
		}
		if format == "csv" && stdout != plainOut {
			t.Errorf("direct calls changed the CSV output to %q", stdout)
		}
	}
}
