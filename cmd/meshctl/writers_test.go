package main_test

import (
	"context"
	"fmt"
	"net"
	"net/http"
	"net/http/httputil"
	"net/url"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"
	"github.com/rogpeppe/go-internal/testscript"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/tests/testutil/check"
)

// TestWriters runs testdata/writers/*.txtar: dry runs of the commands that change resources, traffic and hosts.
func TestWriters(t *testing.T) {
	t.Parallel()
	meshctl(t)

	// The other scripts start meshctl hundreds of times, so make test runs them only with LONG=1.
	sample := []string{
		"testdata/writers/hosts.txtar", "testdata/writers/resources.txtar", "testdata/writers/no-dry-run.txtar",
	}
	all := check.Must(filepath.Glob("testdata/writers/*.txtar"))

	testscript.Run(t, testscript.Params{
		Files: check.Quick(sample, all), RequireExplicitExec: true, RequireUniqueNames: true, Setup: setUpWriters,
		Cmds: map[string]func(*testscript.TestScript, bool, []string){
			"exits": exits, "dry": dryCommand, "both": both, "capture": captureMatch, "latest": latestRevision, "overlay": overlay,
		},
	})
}

// dryCommand runs meshctl with --dry-run, and checks its exit code and that no resource changed: dry CODE ARGS...
func dryCommand(ts *testscript.TestScript, neg bool, args []string) {
	if neg || len(args) < 2 {
		ts.Fatalf("usage: dry CODE ARGS...")
	}
	before := dumpResources(ts)
	exits(ts, false, append(append([]string{args[0], "meshctl"}, args[1:]...), "--dry-run"))
	if diff := cmp.Diff(before, dumpResources(ts)); diff != "" {
		ts.Fatalf("the dry run changed the mesh (-before +after):\n%s", diff)
	}
}

// latestRevision sets $revision to the newest entry of a history: latest intention|route.
func latestRevision(ts *testscript.TestScript, neg bool, args []string) {
	if neg || len(args) != 1 {
		ts.Fatalf("usage: latest intention|route")
	}
	ts.Check(ts.Exec("meshctl", args[0], "history", "--limit", "1", "-o", "name"))
	ts.Setenv("revision", strings.TrimSpace(ts.ReadFile("stdout")))
}

// dumpResources returns a line for each resource and each fault drill on the server.
func dumpResources(ts *testscript.TestScript) (lines []string) {
	ctx := context.Background()
	api, err := client.New(client.Config{Address: ts.Getenv("MESH_ADDR")})
	ts.Check(err)
	for _, kind := range client.Kinds() {
		list, err := api.List(ctx, kind, client.Selection{})
		ts.Check(err)
		for _, i := range list.Items {
			lines = append(lines, fmt.Sprintf("%s %s %d %s %s", kind, i.Name, i.Revision, i.Spec, i.Status))
			if kind != client.KindService {
				continue
			}
			all, err := api.Drills(ctx, catalog.Name{Namespace: i.Ref.Parts[0], Name: i.Ref.Parts[1]})
			ts.Check(err)
			for _, d := range all.Drills {
				lines = append(lines, fmt.Sprintf("drill %s %d %s", i.Name, d.Number, d.End))
			}
		}
	}
	return lines
}

// overlay stands in for state that only a running agent creates: overlay SOCKET DIRECTORY. It responds to GET /v1/PATH
// with DIRECTORY/PATH.json if that exists, and records a write to the agent as a file. If DIRECTORY/no-dry-run exists, it has no
// dry-run routes. It forwards all other requests to the real server.
func overlay(ts *testscript.TestScript, neg bool, args []string) {
	if neg || len(args) != 2 {
		ts.Fatalf("usage: overlay SOCKET DIRECTORY")
	}
	dir, server := ts.MkAbs(args[1]), strings.TrimPrefix(ts.Getenv("MESH_ADDR"), "unix://")
	forward := httputil.NewSingleHostReverseProxy(&url.URL{Scheme: "http", Host: "server"})
	forward.Transport = &http.Transport{DisableKeepAlives: true, DialContext: func(ctx context.Context, _, _ string) (net.Conn, error) {
		return (&net.Dialer{}).DialContext(ctx, "unix", server)
	}}
	srv := &http.Server{ReadHeaderTimeout: time.Minute, Handler: http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if _, err := os.Stat(filepath.Join(dir, "no-dry-run")); err == nil && strings.HasPrefix(r.URL.Path, "/v1/dry-run/") {
			http.NotFound(w, r)
			return
		}
		if r.Method == http.MethodPost && strings.HasPrefix(r.URL.Path, "/v1/agent/") {
			_ = os.WriteFile(filepath.Join(dir, filepath.Base(r.URL.Path)+".posted"), nil, 0o600) // a missing file fails the script
			_, _ = fmt.Fprint(w, "{}")
			return
		}
		data, err := os.ReadFile(filepath.Join(dir, strings.TrimPrefix(r.URL.Path, "/v1")+".json"))
		if err != nil || r.Method != http.MethodGet {
			forward.ServeHTTP(w, r)
			return
		}
		w.Header().Set("Content-Type", "application/json")
		_, _ = w.Write(data)
	})}
	l, err := (&net.ListenConfig{}).Listen(context.Background(), "unix", ts.MkAbs(args[0]))
	ts.Check(err)
	done := make(chan struct{})
	go func() {
		defer close(done)
		_ = srv.Serve(l) // it ends with Close
	}()
	ts.Defer(func() {
		_ = srv.Close()
		<-done
	})
}
