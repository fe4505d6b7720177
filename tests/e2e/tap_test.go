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

	"github.com/meshd/meshd/tests/testutil/check"
)

// seen is what these tests read of a record.
type seen struct {
	Kind        string `json:"kind"`
	Direction   string `json:"direction"`
	Verdict     string `json:"verdict"`
	Node        string `json:"node"`
	Source      string `json:"source"`
	Destination string `json:"destination"`
	Method      string `json:"method"`
	Path        string `json:"path"`
	Status      int    `json:"status"`
	Reason      string `json:"reason"`
	Intention   string `json:"intention"`
	ErrorID     string `json:"error_id"`
}

const (
	webIdentity  = "spiffe://mesh.example.com/ns/default/svc/web"
	apiIdentity  = "spiffe://mesh.example.com/ns/default/svc/api"
	echoIdentity = "spiffe://mesh.example.com/ns/default/svc/echo"
)

// tapped is a meshctl that shows records as JSON.
type tapped struct {
	*process
	t *testing.T
}

// tap starts one on the server, and waits until the hosts have begun.
func (c *cluster) tap(label string, args ...string) *tapped {
	c.t.Helper()
	p := &tapped{t: c.t, process: c.server.Start(label, "meshctl", append([]string{"--addr", c.admin(), "-o", "json"}, args...)...)}
	p.says("watching")
	return p
}

// says waits until the output has a text.
func (p *tapped) says(text string) {
	p.t.Helper()
	check.Within(p.t, check.Timeout, fmt.Sprintf("%s says %q", p.Name, text), func() string {
		if out := readFile(p.t, p.Log); !strings.Contains(out, text) {
			return "it says: " + out
		}
		return ""
	})
}

// records returns what it has shown.
func (p *tapped) records() []seen {
	p.t.Helper()
	var all []seen
	for line := range strings.Lines(readFile(p.t, p.Log)) {
		var r seen
		if strings.HasPrefix(line, "{") && strings.HasSuffix(line, "\n") {
			if err := json.Unmarshal([]byte(line), &r); err != nil {
				p.t.Fatalf("%q: %v", line, err)
			}
			all = append(all, r)
		}
	}
	return all
}

// shows waits for a record.
func (p *tapped) shows(want seen) seen {
	p.t.Helper()
	var found seen
	took := check.Within(p.t, check.Timeout, fmt.Sprintf("%s shows %+v", p.Name, want), func() string {
		for _, r := range p.records() {
			same := r
			if same.ErrorID = ""; same == want {
				found = r
				return ""
			}
		}
		return "it shows: " + readFile(p.t, p.Log)
	})
	check.Target(p.t, p.Name+" for "+want.Path, took, time.Second)
	return found
}

// TestWatching: what passes is shown, what is denied is listed and explained, through the servers and, once they
// are dead, on the host itself.
func TestWatching(t *testing.T) {
	t.Parallel()
	s := newSpine(t)
	denials := s.tap("denials", "denials", "-f", "--dst", "api")
	tap := s.tap("tap", "tap", "--src", "web")

	// A caller without an intention: his own proxy denies.
	_, headers, _ := s.web.curl("http://127.0.0.1:9191/v1/first?secret=1")
	nearID := headers["mesh-error-id"]
	near := seen{
		Kind: "http", Direction: "outbound", Verdict: "denied", Node: "vm-a", Source: webIdentity, Destination: apiIdentity,
		Method: "GET", Path: "/v1/first", Status: 403, Reason: "denied",
	}
	if got := denials.shows(near); got.ErrorID != nearID {
		t.Errorf("the denial has id %q, the client was told %q", got.ErrorID, nearID)
	}
	s.explained(nearID, "DENIED by policy", "web → api GET /v1/first at ", "recorded by the caller's proxy on node vm-a",
		"✗ no intention allows web to call api", `next: meshctl intention allow web api --http "GET /v1/first"`)

	// One with an intention that does not cover the request: the far proxy denies.
	s.meshctl(0, "intention", "allow", "web", "api", "--http", "GET,HEAD /v1/*", "--wait")
	s.web.answers("200", "http://127.0.0.1:9191/v1/second?secret=2")
	passed := near
	passed.Direction, passed.Verdict, passed.Node, passed.Path, passed.Status = "inbound", "passed", "vm-b", "/v1/second", 200
	passed.Reason, passed.Intention = "", "web → api"
	tap.shows(passed)
	_, headers, _ = s.web.curl("-X", "POST", "http://127.0.0.1:9191/v1/third?secret=3")
	farID := headers["mesh-error-id"]
	far := passed
	far.Verdict, far.Method, far.Path, far.Status, far.Reason = "denied", "POST", "/v1/third", 403, "denied"
	for _, p := range []*tapped{denials, tap} {
		if got := p.shows(far); got.ErrorID != farID {
			t.Errorf("the denial has id %q, the client was told %q", got.ErrorID, farID)
		}
	}
	s.explained(farID, "DENIED by policy", "recorded by the destination's proxy on node vm-b", "✗ intention web → api: none of its rules matches POST /v1/third",
		`✗ now: intention web → api, rule 1 of 1 "allow GET,HEAD /v1/*": POST is not a listed method → deny`, `--http "POST /v1/third" --add`)
	r := s.meshctl(4, "explain", "id:000000")
	if !strings.Contains(r.Stderr, "each proxy retains only its last 1024 denials") {
		t.Errorf("an unknown id: %s", r.Stderr)
	}

	s.strangersAreListed()
	s.topCounts()
	if out := readFile(t, tap.Log) + readFile(t, denials.Log) + s.meshctl(0, "denials", "--failed", "-o", "json").Stdout; strings.Contains(out, "secret") {
		t.Errorf("a query was shown:\n%s", out)
	}

	// Who may not, sees nothing.
	s.server.Write(s.meshctl(0, "ca", "roots").Stdout, 0o644, "roots.pem")
	remote := []string{"--addr", s.server.Address + ":7400", "--ca-cert", s.server.Path("roots.pem")}
	for _, args := range [][]string{{"tap"}, {"denials"}, {"top", "--once"}, {"explain", "id:" + farID}} {
		if r := s.server.Run("meshctl", append(slices.Clone(remote), args...)...); r.Code != 5 || r.Stdout != "" {
			t.Errorf("%v without a token: exit %d\n%s%s", args, r.Code, r.Stdout, r.Stderr)
		}
	}
	s.onTheHost(nearID, farID, remote)
}

// explained demands an explanation of an id, with these texts.
func (s *spine) explained(id string, want ...string) {
	s.t.Helper()
	r := s.meshctl(3, "explain", "id:"+id)
	for _, text := range want {
		if !strings.Contains(r.Stdout, text) {
			s.t.Errorf("explain id:%s lacks %q:\n%s", id, text, r.Stdout)
		}
	}
}

// strangersAreListed: TCP connections that are denied, and callers who do not prove who they are.
func (s *spine) strangersAreListed() {
	s.t.Helper()
	if c, err := s.web.Dial("127.0.0.1:9192"); err == nil { // nobody allows web to call echo
		if _, err := io.ReadAll(c); err == nil {
			s.t.Error("a denied TCP connection ended as if all was well")
		}
		_ = c.Close()
	}
	plain := s.web.connect(s.api.Address + ":7443")
	if _, err := io.WriteString(plain, "GET / HTTP/1.1\r\n\r\n"); err != nil {
		s.t.Fatal(err)
	}
	_, _ = io.ReadAll(plain)
	for _, want := range []seen{
		{Kind: "tcp", Direction: "outbound", Verdict: "denied", Node: "vm-a", Source: webIdentity, Destination: echoIdentity, Reason: "denied"},
		{Kind: "tcp", Direction: "inbound", Verdict: "refused", Node: "vm-b", Reason: "plaintext"},
	} {
		check.Within(s.t, check.Timeout, fmt.Sprintf("denials list %+v", want), func() string {
			r := s.meshctl(0, "denials", "-o", "json")
			var all []seen
			if err := json.Unmarshal([]byte(r.Stdout), &all); err != nil {
				return err.Error() + r.Stdout
			}
			for _, one := range all {
				if one.ErrorID = ""; one == want {
					return ""
				}
			}
			return "they list: " + r.Stdout
		})
	}
}

// topCounts checks that top shows the traffic that is flowing.
func (s *spine) topCounts() {
	s.t.Helper()
	l := s.web.startLoad("http://127.0.0.1:9191/v1/load", 200)
	l.await(s.t, 50)
	var rows []struct {
		Destination string   `json:"destination"`
		Requests    float64  `json:"requests_per_second"`
		Success     *float64 `json:"success"`
		P99         *float64 `json:"p99_ms"`
	}
	var output string
	var sent float64
	check.Within(s.t, check.Timeout, "top shows requests", func() string {
		before, began := l.sentSoFar(), time.Now()
		r := s.meshctl(0, "top", "--once", "--dst", "api", "--interval", "1s", "-o", "json")
		sent = float64(l.sentSoFar()-before) / time.Since(began).Seconds()
		output = r.Stdout

		check.NoError(s.t, json.Unmarshal([]byte(output), &rows))
		if len(rows) == 0 || rows[0].Requests == 0 {
			return output + r.Stderr
		}

		return ""
	})

	row := rows[0]
	if len(rows) != 1 || row.Destination != apiIdentity || row.Success == nil || *row.Success < 0.99 || row.P99 == nil {
		s.t.Errorf("top shows %s, want only successful requests to api", output)
	}

	// The two rates cover different windows, so they agree only on an idle machine.
	// TestRateTableShowsEachRequestOnce in proxy/flow checks the exact count.
	if check.Full() && (row.Requests < sent/3 || row.Requests > 1.7*sent) {
		s.t.Errorf("top shows %s, but %.0f requests per second were sent", output, sent)
	}

	l.none(s.t, "top ran beside it")
}

// onTheHost: with every server dead, each host answers for itself.
func (s *spine) onTheHost(nearID, farID string, remote []string) {
	s.t.Helper()
	s.daemon.Kill()
	for _, row := range []struct {
		at   *member
		id   string
		want string
		args []string
	}{
		{s.web, nearID, "DENIED by policy\n", []string{"--local"}},
		{s.api, farID, "DENIED by policy\n", []string{"--local"}},
		{s.web, farID, "ANSWERED by the destination's proxy: denied\n", []string{"--local"}}, // which knows why
		{s.web, nearID, "DENIED by policy\n", remote},                                        // no server answers: it asks here
	} {
		args := append([]string{"explain", "id:" + row.id, "--agent-socket", row.at.Path("agent.sock")}, row.args...)
		r := row.at.Run("meshctl", args...)
		if r.Code != 3 || !strings.HasPrefix(r.Stdout, row.want) || !strings.Contains(r.Stdout, "next: meshctl ") {
			s.t.Errorf("%v on %s: exit %d, want 3 and %q\n%s%s", args, row.at.Name, r.Code, row.want, r.Stdout, r.Stderr)
		}
	}
	if r := s.web.Run("meshctl", "explain", "id:000000", "--local", "--agent-socket", s.web.Path("agent.sock")); r.Code != 4 {
		s.t.Errorf("an unknown id on the host: exit %d\n%s%s", r.Code, r.Stdout, r.Stderr)
	}
	local := &tapped{t: s.t, process: s.web.Start("tap", "meshctl", "tap", "--local", "--agent-socket", s.web.Path("agent.sock"), "-o", "json")}
	local.says("watching this host's proxies")
	s.web.answers("200", "http://127.0.0.1:9191/v1/fourth")
	local.shows(seen{
		Kind: "http", Direction: "outbound", Verdict: "passed", Node: "vm-a", Source: webIdentity, Destination: apiIdentity,
		Method: "GET", Path: "/v1/fourth", Status: 200,
	})
}

// TestTapThatDoesNotRead: who watches and does not read costs nobody anything, and is told what he missed.
func TestTapThatDoesNotRead(t *testing.T) {
	t.Parallel()
	s := newSpine(t)
	s.allowed()
	tap := s.tap("tap", "tap", "--both")
	tap.Kill(syscall.SIGSTOP)
	l := s.web.startLoad(hello, 2_000)
	l.await(t, 5_000)
	// Nothing else waits either: not the plan, not the heartbeats.
	start := time.Now()
	s.meshctl(0, "intention", "allow", "web", "api", "--reason", "beside a tap", "--replace", "--wait")
	check.Target(t, "an intention next to a stalled tap", time.Since(start), 2*time.Second)
	tap.Kill(syscall.SIGCONT)
	l.none(t, "a tap did not read")
	// Its queue has overflowed. If the requests took more than 30 s, the server has closed the stream instead.
	check.Eventually(t, "the tap reports the gap", func() bool {
		out := readFile(t, tap.Log)
		return strings.Contains(out, "faster than it can be displayed") || strings.Contains(out, "the connection was lost")
	})
	if r := s.meshctl(0, "nodes", "-o", "csv"); strings.Count(r.Stdout, "connected") != 2 {
		t.Errorf("a node was lost:\n%s", r.Stdout)
	}
}
