//go:build integration

package e2e_test

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"os"
	"regexp"
	"strings"
	"sync"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/health"
	healthpb "google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	"github.com/meshd/meshd/tests/testutil/check"
	"github.com/meshd/meshd/tests/testutil/envoytest"
	"github.com/meshd/meshd/tests/testutil/programs"
)

// sideDefinition is the service of one host, which calls that of the other. Two instances share
// the host's mesh port.
const sideDefinition = `service "%[1]s" {
  id   = "v1"
  meta = { version = "v1" }
  tags = ["first"]
  %[3]s
  upstream "%[2]s" {
    port       = "http"
    local_port = 9180
  }
  upstream "%[2]s" {
    port       = "grpc"
    local_port = 9181
  }
  upstream "%[2]s" {
    port       = "tcp"
    local_port = 9182
  }
  upstream "%[2]s" {
    port       = "auto"
    local_port = 9183
  }
}
service "%[1]s" {
  id   = "v2"
  meta = { version = "v2" }
  %[4]s
}
`

// side starts the applications of an instance from a port on, and returns its port blocks. Those
// of HTTP and gRPC answer with the instance, and with who has called.
func (m *member) side(instance string, port int, healthy *health.Server) (blocks string) {
	for n, protocol := range []string{"http", "grpc", "tcp", "auto"} {
		blocks += fmt.Sprintf("port %q {\n port = %d\n protocol = %[1]q\n default = %[3]t\n}\n", protocol, port+n, n == 0)
		l := m.Listen(fmt.Sprintf("127.0.0.1:%d", port+n))
		switch protocol {
		case "tcp":
			serveEcho(l)
		case "grpc":
			srv := grpc.NewServer(grpc.UnaryInterceptor(func(ctx context.Context, r any, _ *grpc.UnaryServerInfo, next grpc.UnaryHandler) (any, error) {
				_ = grpc.SetHeader(ctx, metadata.Pairs("instance", instance+" for "+strings.Join(metadata.ValueFromIncomingContext(ctx, "mesh-source"), ",")))
				return next(ctx, r)
			}))
			healthpb.RegisterHealthServer(srv, healthy)
			go func() { _ = srv.Serve(l) }()
			m.T.Cleanup(srv.Stop)
		default:
			srv := &http.Server{Protocols: &http.Protocols{}, Handler: http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
				if r.URL.Path == "/drop" {
					m.dropped.Add(1)
					panic(http.ErrAbortHandler)
				}
				_, _ = fmt.Fprintln(w, instance, r.Proto, r.RequestURI, r.Header["Mesh-Source"], r.Header["Mesh-Mirror"], r.Header["X-Step"])
			})}
			srv.Protocols.SetHTTP1(true)
			srv.Protocols.SetUnencryptedHTTP2(true)
			go func() { _ = srv.Serve(l) }()
		}
	}
	return blocks
}

// sides are the service left behind Envoy, and right behind mesh-proxy.
type sides struct {
	*cluster
	left, right *member
	envoy       *process // on left
	healthy     *health.Server
}

func newSides(t *testing.T) *sides {
	t.Helper()
	p := &sides{cluster: newCluster(t), healthy: health.NewServer()}
	p.left, p.right = p.prepare("vm-a"), p.join("vm-b", "right")
	m := p.left
	m.Write(p.token("vm-a", "left"), 0o600, "join.token")
	config := readFile(t, m.agentConfig)
	m.Write(strings.Replace(config, "proxy {", "proxy {\n  program = \"envoy\"", 1), 0o600, "agent.hcl")
	m.startAgent()
	var bootstrap result
	check.Within(t, check.Timeout, "the agent gives a bootstrap", func() string {
		bootstrap = m.Run("meshctl", "envoy", "bootstrap", "--agent-socket", m.Path("agent.sock"))
		return bootstrap.Stderr
	})
	p.envoy = m.Start("envoy", envoytest.Program(t), envoytest.Args(m.Write(bootstrap.Stdout, 0o644, "envoy.json"))...)
	m.define("left.hcl", fmt.Sprintf(sideDefinition, "left", "right", m.side("v1", 8010, p.healthy), m.side("v2", 8020, p.healthy)))
	m = p.right
	m.define("right.hcl", fmt.Sprintf(sideDefinition, "right", "left", m.side("v1", 8010, p.healthy), m.side("v2", 8020, p.healthy)))
	for _, m := range []*member{p.left, p.right} {
		m.answers("403", "http://127.0.0.1:9180/")
	}
	return p
}

func (c *cluster) applyText(text string, flags ...string) result {
	c.t.Helper()
	return c.meshctl(0, append([]string{"apply", "-f", c.server.Write(text, 0o644, "envoy-test.hcl")}, flags...)...)
}

func TestEnvoy(t *testing.T) { //nolint:tparallel // the steps share two hosts
	t.Parallel()
	p := newSides(t)
	t.Run("Envoy calls mesh-proxy", func(t *testing.T) { p.carries(t, p.left, "left", "right") })
	t.Run("mesh-proxy calls Envoy", func(t *testing.T) { p.carries(t, p.right, "right", "left") })
	t.Run("changes", p.converges)
	t.Run("status", p.reports)
	t.Run("outages", p.survivesOutages)
	t.Run("silence", p.keepsSilentConnections)
}

// carries sends each protocol, and then denies it.
func (p *sides) carries(t *testing.T, from *member, source, destination string) {
	t.Helper()
	p.meshctl(0, "intention", "allow", source, destination, "--wait")
	seen := map[string]bool{}
	check.Within(t, check.Timeout, "both instances answer", func() string {
		_, _, body := from.curl("-H", "mesh-source: forged", "-H", "mesh-mirror: 1", "http://127.0.0.1:9180/a%2Fb//c?q=%2e")
		seen[body] = true
		if rest := " HTTP/1.1 /a%2Fb//c?q=%2e [default/" + source + "] [] []\n"; !seen["v1"+rest] || !seen["v2"+rest] {
			return fmt.Sprint(seen)
		}
		return ""
	})
	for flag, want := range map[string]string{"--http1.1": "HTTP/1.1", "--http2-prior-knowledge": "HTTP/2.0"} {
		if code, _, body := from.curl(flag, "http://127.0.0.1:9183/"); !strings.Contains(body, want+" / [default/"+source+"]") {
			t.Errorf("an auto port with %s: %s %s", flag, code, body)
		}
	}
	for _, method := range []string{http.MethodPut, http.MethodDelete} {
		from.answers("200", "http://127.0.0.1:9180/") // leaves connections to reuse
		code, _, _ := from.curl("-X", method, "http://127.0.0.1:9180/drop")
		if runs := p.left.dropped.Swap(0) + p.right.dropped.Swap(0); code != "502" || runs != 1 {
			t.Errorf("a dropped %s got %s after %d runs, want 502 after one", method, code, runs)
		}
	}
	p.applyText(fmt.Sprintf(`route %q { rules = [{ match = { path = "/a" } }] }`, destination), "--wait")
	from.answers("400", "http://127.0.0.1:9180/CORP%5Cjdoe")
	p.meshctl(0, "delete", "route", destination)
	from.answers("200", "http://127.0.0.1:9180/CORP%5Cjdoe")
	cc := from.grpc(t, "127.0.0.1:9181")
	ctx, cancel := context.WithTimeout(t.Context(), check.Timeout)
	defer cancel()
	watchHealth(t, cc, p.healthy, source)
	watch, err := healthpb.NewHealthClient(cc).Watch(ctx, &healthpb.HealthCheckRequest{})
	if err == nil {
		_, err = watch.Recv()
	}
	if err != nil {
		t.Fatal(err)
	}
	half, session, text := from.connect("127.0.0.1:9182"), from.connect("127.0.0.1:9182"), strings.Repeat("half-close ", 100_000)
	go func() {
		_, _ = io.WriteString(half, text)
		if tc, ok := half.(*net.TCPConn); ok {
			_ = tc.CloseWrite()
		}
	}()
	_ = half.SetReadDeadline(time.Now().Add(check.Timeout))
	if got, err := io.ReadAll(half); err != nil || string(got) != text {
		t.Errorf("after a half-close came %d of %d bytes, %v", len(got), len(text), err)
	}
	exchange(t, session, "before")

	// Only the destination's proxy can tell that this denies the session and the stream.
	p.meshctl(0, "intention", "allow", source, destination, "--port", "http", "--http", "GET /pub/*", "--replace", "--wait")
	start := time.Now()
	_ = session.SetReadDeadline(start.Add(envoytest.Drain + check.Timeout))
	if n, err := session.Read(make([]byte, 1)); err == nil || errors.Is(err, os.ErrDeadlineExceeded) {
		t.Errorf("the session after the deny: %d bytes, %v", n, err)
	}
	if _, err := watch.Recv(); err == nil || status.Code(err) == codes.DeadlineExceeded {
		t.Errorf("the stream after the deny: %v", err)
	}
	t.Logf("session and stream were cut %s after --wait", time.Since(start).Round(time.Millisecond))
	from.answers("200", "http://127.0.0.1:9180/pub/x")
	if code, headers, _ := from.curl("http://127.0.0.1:9180/pub/../admin"); code != "403" || headers["mesh-error"] != "denied" {
		t.Errorf("a path beside the rule: %s %v", code, headers)
	}
	if _, err := healthpb.NewHealthClient(cc).Check(ctx, &healthpb.HealthCheckRequest{}); status.Code(err) != codes.PermissionDenied {
		t.Errorf("a denied call of gRPC: %v", err)
	}
}

// stepRoute reaches the instance v1 by its tag, through the failover of an empty subset.
const stepRoute = `service_policy "right" {
  subsets = { v2 = { version = "v2" } }
  subset_rule "v1" { tags = ["unused"] }
  subset_rule "first" { tags = ["first"] }
  failover_rules = [{ from = { subset = "v1" }, to = [{ subset = "first" }] }]
}
route "right" {
  rules = [{ to = [{ subset = "v%d" }] }]
}
`

// converges changes the route of Envoy's upstream a hundred times a second, each time to clusters
// that it doesn't have, while requests and a session go on.
func (p *sides) converges(t *testing.T) {
	changes := check.Size(60, 300)
	p.meshctl(0, "intention", "allow", "left", "right", "--replace", "--wait")
	p.applyText(fmt.Sprintf(stepRoute, 1), "--wait")
	session := p.left.connect("127.0.0.1:9182")
	exchange(t, session, "before")
	dial := p.left.dialer()
	app := &http.Client{Transport: &http.Transport{DialContext: func(_ context.Context, _, address string) (net.Conn, error) { return dial(address) }}}
	api := &http.Client{Transport: &http.Transport{DialContext: func(context.Context, string, string) (net.Conn, error) {
		return net.Dial("unix", p.server.Path("server.sock"))
	}}}
	send := func(c *http.Client, method, url, body string) string {
		r, _ := http.NewRequestWithContext(t.Context(), method, url, strings.NewReader(body))
		r.Header.Set("Content-Type", "application/json")
		response, err := c.Do(r)
		if err != nil {
			t.Error(err)
			return ""
		}
		defer response.Body.Close() //nolint:errcheck // read to its end
		answer, _ := io.ReadAll(response.Body)
		if response.StatusCode != http.StatusOK {
			t.Errorf("%s %s: %s %s", method, url, response.Status, answer)
		}
		return string(answer)
	}
	var load sync.WaitGroup
	loaded, stop := context.WithCancel(t.Context())
	requests, start := 0, time.Now()
	load.Go(func() {
		for tick := time.Tick(check.Size(10*time.Millisecond, 2*time.Millisecond)); loaded.Err() == nil && !t.Failed(); <-tick {
			send(app, http.MethodGet, "http://127.0.0.1:9180/", "")
			requests++
		}
	})
	for n, tick := 1, time.Tick(10*time.Millisecond); n <= changes && !t.Failed(); n++ {
		<-tick
		send(api, http.MethodPut, "http://server/v1/routes/default/right",
			fmt.Sprintf(`{"name": "right", "rules": [{"ports": ["http"], "to": [{"subset": "v%d"}], "request_headers": {"set": {"x-step": "%d"}}}]}`, 1+n%2, n))
	}
	took := time.Since(start)
	lag := check.Within(t, check.Timeout, "the last change is in force", func() string {
		if got := send(app, http.MethodGet, "http://127.0.0.1:9180/", ""); !strings.HasSuffix(got, fmt.Sprintf("[%d]\n", changes)) || !strings.HasPrefix(got, "v1 ") {
			return got
		}
		return ""
	})
	stop()
	load.Wait()
	t.Logf("%d changes in %s, the last in force after %s; %d requests meanwhile", changes, took.Round(time.Millisecond), lag.Round(time.Millisecond), requests)
	exchange(t, session, "after")
	rejections := regexp.MustCompile(`rejected (part of its configuration|its configuration|an instance registration|a Workload API caller)`)
	if log := tail(p.left.agent.Log, 1000); rejections.MatchString(log) {
		t.Errorf("Envoy has refused something:\n%s", log)
	}
}

// reports looks at what operators are told of Envoy.
func (p *sides) reports(t *testing.T) {
	if r := p.left.Run("meshctl", "check", "--local", "--verbose", "--agent-socket", p.left.Path("agent.sock")); r.Code != 0 || !strings.Contains(r.Stdout, "(envoy-1.") {
		t.Errorf("check: exit %d\n%s", r.Code, r.Stdout)
	}
	const limited = `service_policy %q { rate_limit = { total = "10/s" } }`
	if r := p.applyText(fmt.Sprintf(limited, "left"), "--dry-run"); !strings.Contains(r.Stderr, "keeps the port closed (on vm-a)") {
		t.Errorf("apply doesn't say what Envoy denies:\n%s", r.Stderr)
	}
	const byHeader = `intention "*" %q {
  ports = ["http"]
  rules = [{ action = "allow", headers = [{ name = "x-request-id", present = true }] }]
}`
	for destination, warns := range map[string]bool{"left": true, "right": false} {
		if r := p.applyText(fmt.Sprintf(byHeader, destination), "--dry-run"); strings.Contains(r.Stderr, "Envoy can't match on") != warns {
			t.Errorf("apply, of an intention for %s:\n%s", destination, r.Stderr)
		}
	}
	taken := p.left.Listen("127.0.0.1:9190")
	p.left.define("more.hcl", "service \"left\" {\n id = \"v3\"\n"+p.left.side("v3", 8030, p.healthy)+"upstream \"right\" {\n port = \"http\"\n local_port = 9190\n}\n}\n")
	proxies := func(code int, text string) {
		check.Within(t, check.Timeout, "proxy status says "+text, func() string {
			if r := p.server.Run("meshctl", "--addr", p.admin(), "proxy", "status"); r.Code != code || !strings.Contains(r.Stdout, text) {
				return r.Stdout
			}
			return ""
		})
	}
	proxies(3, "cannot bind '127.0.0.1:9190'")
	if r := p.left.checkLocal(); r.Code == 0 || !strings.Contains(r.Stdout, "rejected its configuration") {
		t.Errorf("check, with a port that is taken: exit %d\n%s", r.Code, r.Stdout)
	}
	_ = taken.Close()
	proxies(0, "vm-a")
	p.left.agent.Kill()
	p.left.answers("200", "http://127.0.0.1:9190/")
}

const proxylessDefinition = `service "web" {
  workload { path = "%[1]s/caller" }
  upstream "right" {
    port       = "grpc"
    local_port = 9181
  }
  certificate {
    cert = "%[2]s/web.pem"
    key  = "%[2]s/web.pem"
    ca   = "%[2]s/ca.pem"
  }
}
service "other" {
  workload { path = "%[1]s/other" }
}
`

const proxylessBootstrap = `{
  "xds_servers": [{"server_uri": "unix://%[1]s/api.sock", "channel_creds": [{"type": "insecure"}], "server_features": ["xds_v3"]}],
  "certificate_providers": {"meshd": {"plugin_name": "file_watcher", "config": {
    "certificate_file": "%[1]s/web.pem", "private_key_file": "%[1]s/web.pem", "ca_certificate_file": "%[1]s/ca.pem", "refresh_interval": "60s"
  }}}
}`

// TestProxylessGRPC: grpc-go calls with mutual TLS from a host on which no proxy runs.
func TestProxylessGRPC(t *testing.T) {
	t.Parallel()
	c, healthy := newCluster(t), health.NewServer()
	web, right := c.prepare("vm-a"), c.join("vm-b", "right")
	right.define("right.hcl", fmt.Sprintf(sideDefinition, "right", "right", right.side("v1", 8010, healthy), right.side("v2", 8020, healthy)))
	check.NoError(t, programs.Install(web.Dir, "tests/testutil/envoytest/caller"))
	for _, name := range []string{"other", "stranger"} {
		web.Run("cp", "caller", name)
	}
	protected, err := os.MkdirTemp("/run", "meshd-e2e-") //nolint:usetesting // the agent puts no key below a folder that everybody may write to
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = os.RemoveAll(protected) })
	web.Write(c.token("vm-a", "web,other"), 0o600, "join.token")
	config := strings.Replace(readFile(t, web.agentConfig), web.Path("services.d"), protected, 1)
	web.Write(config+fmt.Sprintf("workload_api { socket = \"%s/api.sock\" }\n", protected), 0o600, "agent.hcl")
	if err := os.WriteFile(protected+"/web.hcl", fmt.Appendf(nil, proxylessDefinition, web.Dir, protected), 0o600); err != nil {
		t.Fatal(err)
	}
	web.startAgent()
	c.meshctl(0, "intention", "allow", "*", "right")
	web.Env = []string{"GRPC_EXPERIMENTAL_XDS_SNI=true", "GRPC_XDS_BOOTSTRAP_CONFIG=" + fmt.Sprintf(proxylessBootstrap, protected)}
	says := func(p *process, text string) {
		t.Helper()
		check.Within(t, check.Timeout, p.Name+" says "+text, func() string {
			if last := tail(p.Log, 20); strings.Count(last, text) < 20 {
				return "its log: " + last // never empty, which would end the wait
			}
			return ""
		})
	}
	check.Within(t, check.Timeout, "web has its files", func() string {
		if !fileExists(protected+"/web.pem") || !fileExists(protected+"/ca.pem") {
			return "the log of the agent: " + tail(web.agent.Log, 5)
		}
		return ""
	})
	const target = "xds:///right.default"
	c.applyText(fmt.Sprintf(stepRoute, 1))
	caller, other := web.Start("caller", web.Path("caller"), target), web.Start("other", web.Path("other"), target)
	says(caller, "v1 for default/web")
	begun := len(tail(caller.Log, 1<<30))
	for _, version := range []int{2, 1, 2} {
		c.applyText(fmt.Sprintf(stepRoute, version))
		says(caller, fmt.Sprintf("v%d for default/web", version))
	}
	if since := tail(caller.Log, 1<<30)[begun:]; strings.Contains(since, "error") {
		t.Errorf("a call was lost: %.500s", since[strings.Index(since, "error"):])
	}
	says(web.Start("stranger", web.Path("stranger"), target), "does not match the workload block of any service")
	if log := tail(other.Log, 1<<30); strings.Contains(log, " for default/") {
		t.Errorf("a service without that upstream has called: %.500s", log)
	}
	c.meshctl(0, "intention", "deny", "web", "right")
	says(caller, "error")
}
