//go:build integration

package e2e_test

import (
	"encoding/json"
	"fmt"
	"io"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"

	"github.com/meshd/meshd/proxy/flow"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/tests/testutil/check"
)

// flowsJSON runs meshctl on the server, and decodes what it prints.
func flowsJSON[T any](s *spine, code int, args ...string) (v T) {
	s.t.Helper()
	if err := json.Unmarshal([]byte(s.meshctl(code, append(args, "-o", "json")...).Stdout), &v); err != nil {
		s.t.Fatal(err)
	}
	return v
}

// flowsPasses makes a call of web: "TCP" to echo, or a method and a path of api.
func (s *spine) flowsPasses(call string) bool {
	s.t.Helper()
	if method, path, ok := strings.Cut(call, " "); ok {
		status, _, _ := s.web.curl("-X", method, "http://127.0.0.1:9191"+path)
		if status != "200" && status != "403" {
			s.t.Fatalf("%s: %s", call, status)
		}
		return status == "200"
	}
	conn, err := s.web.Dial("127.0.0.1:9192")
	if err != nil {
		return false
	}
	defer conn.Close() //nolint:errcheck // it has said all
	_ = conn.SetDeadline(time.Now().Add(check.Timeout))
	_, _ = conn.Write([]byte("x"))
	_, err = io.ReadFull(conn, make([]byte, 1))
	return err == nil
}

// TestPolicyFromTraffic records a run under a wildcard, and replays it under what suggest proposes and under less.
func TestPolicyFromTraffic(t *testing.T) {
	t.Parallel()
	s := newSpine(t) // GET /hello was denied
	s.meshctl(0, "intention", "allow", "*", "*", "--wait")
	s.web.answers("200", "http://127.0.0.1:9191/v1/jobs")
	run := map[string]string{ // with the template of each
		"GET /v1/jobs?key=hunter2": "GET /v1/jobs", "POST /v1/jobs": "POST /v1/jobs", "TCP": "",
		"GET /v1/jobs/17": "GET /v1/jobs/{n}", "GET /v1/jobs/4711": "GET /v1/jobs/{n}", "DELETE /v1/jobs/17": "DELETE /v1/jobs/{n}",
		"PUT /users/ann@example.com/avatar": "PUT /users/{id}/avatar", "GET /files/a%2Fb": "GET /files/{rest}",
		"GET /orders/0b9f6a52-7c1e-4d3a-9f10-5a2e8c7d6b41": "GET /orders/{uuid}",
	}
	replay := func() (broken []string) {
		for call, template := range run {
			if !s.flowsPasses(call) {
				broken = append(broken, template)
			}
		}
		slices.Sort(broken)
		return slices.Compact(broken)
	}
	if broken := replay(); broken != nil {
		t.Fatalf("under the wildcard: %q", broken)
	}
	var proposed []string
	for _, i := range flowsJSON[client.Suggestion](s, 0, "intention", "suggest").Intentions {
		proposed = append(proposed, i.Source+" → "+i.Destination+": "+i.Summary())
	}
	if diff := cmp.Diff([]string{
		"web → api: allow GET /files/*; allow GET ~/orders/[0-9a-fA-F-]{36}; allow PUT ~/users/[^/]+/avatar; allow GET,POST /v1/jobs; " +
			"allow DELETE,GET ~/v1/jobs/[0-9]+; else deny on port default",
		"web → echo: allow on port default",
	}, proposed); diff != "" {
		t.Fatal(diff)
	}
	suggested := s.meshctl(0, "intention", "suggest")
	file := s.server.Write(suggested.Stdout, 0o600, "suggested.hcl")
	s.meshctl(0, "intention", "plan", "-f", file, "--only")
	s.meshctl(0, "apply", "-f", s.server.Write(s.meshctl(0, "intention", "suggest", "-o", "yaml").Stdout, 0o600, "suggested.yaml"), "--dry-run")
	s.meshctl(0, "apply", "-f", file, "--wait")
	s.meshctl(0, "intention", "delete", "*", "*", "--wait")
	if broken := replay(); broken != nil {
		t.Errorf("the suggestion breaks %q", broken)
	}
	others := []string{"GET /hello", "DELETE /v1/jobs", "GET /v1/jobs/all", "PUT /users/ann/password"}
	if i := slices.IndexFunc(others, s.flowsPasses); i >= 0 {
		t.Errorf("the suggestion allows %s, which never passed", others[i])
	}
	t.Logf("with the suggestion and default deny, all %d recorded calls pass, and %d others don't:\n%s%s", len(run), len(others), suggested.Stderr, suggested.Stdout)

	file = s.server.Write(`intention "web" "api" {
  rules = [{ action = "allow", methods = ["GET"], path_regex = "/v1/jobs(/\\d+)?|/hello" }, { action = "allow", path_prefix = "/files/" }]
}
intention "web" "echo" { action = "deny" }
`, 0o600, "narrow.hcl")
	impact, shown := flowsJSON[client.Impact](s, 3, "intention", "plan", "-f", file), s.meshctl(3, "intention", "plan", "-f", file)
	var predicted []string
	for _, c := range impact.Breaks {
		predicted = append(predicted, strings.TrimSpace(c.Method+" "+c.Path))
	}
	slices.Sort(predicted)
	s.meshctl(0, "apply", "-f", file, "--wait")
	broken := replay()
	if len(broken) != 5 || !slices.Equal(predicted, broken) || len(impact.Unsure) != 0 {
		t.Errorf("predicted %q, and unsure %v; broken %q", predicted, impact.Unsure, broken)
	}
	if len(impact.Opens) != 1 || impact.Opens[0].Path != "/hello" || !s.flowsPasses("GET /hello") {
		t.Errorf("opens: %v", impact.Opens)
	}
	t.Logf("plan predicted %d of the %d calls that a narrower set broke:\n%s%s", len(predicted), len(broken), shown.Stderr, shown.Stdout)
}

// TestFlowMemory: each request is counted once, on both hosts, whatever is restarted.
func TestFlowMemory(t *testing.T) {
	t.Parallel()
	s := newSpine(t)
	s.allowed()
	sent := uint64(0)
	send := func() {
		t.Helper()
		s.web.answers("200", "http://127.0.0.1:9191/hello")
		if _, _, body := s.web.curl("http://127.0.0.1:9191/items/[1-20]"); strings.Count(body, "instance=api") != 20 {
			t.Fatal(body)
		}
		sent += 20
	}
	counted := func(when string) {
		t.Helper()
		for _, from := range [][]string{{"--addr", s.admin()}, {"--local", "--agent-socket", s.web.Path("agent.sock")}, {"--local", "--agent-socket", s.api.Path("agent.sock")}} {
			check.Within(t, check.Timeout, fmt.Sprint(when, from), func() string {
				r := s.server.Run("meshctl", append([]string{"flows", "-o", "json"}, from...)...)
				var report flow.Report
				if json.Unmarshal([]byte(r.Stdout), &report) != nil || len(report.Silent) > 0 ||
					!slices.ContainsFunc(report.Flows, func(f flow.Flow) bool { return f.Path == "/items/{n}" && f.Requests == sent }) {
					return fmt.Sprint("sent ", sent, r.Stderr, r.Stdout)
				}
				return ""
			})
		}
		t.Logf("%s: %d sent, and as many counted by each host and by the server", when, sent)
	}
	send()
	counted("at first")
	s.api.agent.Stop() // it has saved what the proxy will send again
	s.web.agent.Kill() // it has saved nothing
	<-s.web.agent.Done()
	if r := s.meshctl(0, "flows", "--dst", "api"); !strings.Contains(r.Stderr, "missing from vm-a") || !strings.Contains(r.Stderr, "missing from vm-b") {
		t.Errorf("without agents: %s", r.Stderr)
	}
	send()
	s.api.proxy.Stop()
	s.api.startProxy()
	s.api.startAgent()
	s.web.startAgent()
	send()
	counted("after both agents and a proxy were restarted")

	s.api.agent.Signal(syscall.SIGSTOP) // or its check might take the instance out before the first call
	s.api.server(8080).Stop(t, check.Timeout)
	s.web.curl("http://127.0.0.1:9191/dead/[1-10]")
	s.api.agent.Signal(syscall.SIGCONT)
	instances := flowsJSON[flow.Report](s, 0, "flows", "--by", "instance", "--dst", "api").Flows
	if len(instances) != 1 || instances[0].Node != "vm-b" || instances[0].Errors == 0 || instances[0].Requests-instances[0].Errors < sent {
		t.Errorf("instances: %+v", instances)
	}
	for _, command := range []string{"flows", "edges", "top --since 5m", "flows --by instance", "flows --by time --since 20s --step 5s", "events"} {
		r := s.meshctl(0, strings.Fields(command)...)
		t.Logf("meshctl %s\n%s%s", command, r.Stderr, r.Stdout)
	}

	s.web.agent.Stop()
	s.api.agent.Stop()
	s.daemon.Stop()
	s.startServer()
	if edges := flowsJSON[flow.Report](s, 0, "edges"); edges.Hosts != 0 || len(edges.Flows) != 1 || time.Since(edges.Flows[0].First) > time.Hour {
		t.Errorf("a restarted server without hosts: %+v", edges)
	}
	events := s.meshctl(0, "events").Stdout
	for _, want := range []string{"intention web → api created: ", "of api on vm-b was registered", "was ejected by web", "vm-a joined", " became the leader"} {
		if !strings.Contains(events, want) {
			t.Errorf("no event %q in:\n%s", want, events)
		}
	}
}
