//go:build integration

package e2e_test

import (
	"context"
	"encoding/json"
	"fmt"
	"io"
	"net"
	"net/http"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	healthpb "google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/status"

	"github.com/meshd/meshd/catalog"
	specs "github.com/meshd/meshd/catalog/traffic"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/tests/testutil/check"
	"github.com/meshd/meshd/tests/testutil/meshtest"
)

// rolloutMesh has web and cron on vm-a, and two versions of each service on vm-b. The name of
// a service says what its v2 does once broken is set.
type rolloutMesh struct {
	*cluster
	servers        []*cluster
	caller, callee *member
	services       []string
	broken         atomic.Bool
	hooked         atomic.Bool // the webhook was told that errors has returned
}

func newRolloutMesh(t *testing.T, servers int, services ...string) *rolloutMesh {
	t.Helper()
	m := &rolloutMesh{cluster: newCluster(t), services: services}
	m.servers = []*cluster{m.cluster}
	hook, l := &http.Server{Handler: http.HandlerFunc(func(_ http.ResponseWriter, r *http.Request) {
		if body, _ := io.ReadAll(r.Body); strings.Contains(string(body), "rollout of errors to version=v2: returned") {
			m.hooked.Store(true)
		}
	})}, m.server.Listen("127.0.0.1:9900")
	go func() { _ = hook.Serve(l) }()
	t.Cleanup(func() { _ = hook.Close() })
	m.configure(fmt.Sprintf("retry_join = [%q]\nalerts { webhooks = [{ url = \"http://127.0.0.1:9900/\" }] }", m.server.Address))
	for i := 1; i < servers; i++ {
		m.servers = append(m.servers, m.addServer(fmt.Sprintf("srv-%d", i)))
	}
	m.caller, m.callee = m.join("vm-a", "web,cron"), m.join("vm-b", strings.Join(services, ","))
	var upstreams []string
	for i, service := range services {
		upstreams = append(upstreams, fmt.Sprintf("{ service = %q, local_port = %d }", service, 9100+i))
		m.deploy(service, 1)
		if service != "absent" {
			m.deploy(service, 2)
		}
	}
	m.caller.define("web.hcl", fmt.Sprintf("service \"web\" { upstreams = [%s] }\nservice \"cron\" { upstreams = [{ service = %q, local_port = 9099 }] }", strings.Join(upstreams, ","), services[0]))
	m.meshctl(0, "intention", "allow", "*", "*")
	for _, service := range services {
		send := m.sender(service)
		for _, version := range []string{"v1", "v2"} {
			check.Within(t, check.Timeout, service+" answers", func() string {
				for range 20 {
					if send() == version || service == "absent" && version == "v2" {
						return ""
					}
				}
				return "not " + version + ", but " + send()
			})
		}
	}
	return m
}

func (m *rolloutMesh) port(service string, version int) int {
	return 8000 + 10*slices.Index(m.services, service) + version
}

// deploy starts and registers a version. Those that will crash are processes of nginx.
func (m *rolloutMesh) deploy(service string, version int) {
	port, protocol := m.port(service, version), "http"
	bad := func() bool { return version == 2 && m.broken.Load() }
	switch address := fmt.Sprintf("127.0.0.1:%d", port); service {
	case "crashes", "tcp":
		m.callee.nginx(port, fmt.Sprintf("v%d", version))
	case "grpc":
		s, l := grpc.NewServer(grpc.UnknownServiceHandler(func(_ any, stream grpc.ServerStream) error {
			if err := stream.SendMsg(&healthpb.HealthCheckResponse{Status: healthpb.HealthCheckResponse_ServingStatus(version)}); err != nil || bad() {
				return status.Error(codes.Internal, "only the trailers tell")
			}
			return nil
		})), m.callee.Listen(address)
		go func() { _ = s.Serve(l) }()
		m.t.Cleanup(s.Stop)
	default:
		var n atomic.Int64
		s, l := &http.Server{Handler: http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			switch {
			case bad() && service == "hangs":
				<-r.Context().Done()
			case bad() && service == "slow":
				<-time.After(2500 * time.Millisecond)
			case bad() && n.Add(1)%2 == 0:
				w.WriteHeader(http.StatusInternalServerError)
			}
			_, _ = fmt.Fprintf(w, "instance=v%d", version)
		})}, m.callee.Listen(address)
		go func() { _ = s.Serve(l) }()
		m.t.Cleanup(func() { _ = s.Close() })
	}
	if service == "tcp" || service == "grpc" {
		protocol = service
	}
	id := fmt.Sprintf("%s-%d", service, version)
	m.callee.define(id+".hcl", fmt.Sprintf("service %q {\n id = %q\n port = %d\n protocol = %q\n meta = { version = \"v%d\" }\n}", service, id, port, protocol, version))
}

// sender returns a function that calls a service as web, or with "cron" the first one as cron.
// That returns the version that has answered, or what went wrong.
func (m *rolloutMesh) sender(service string) func() string {
	address := fmt.Sprintf("127.0.0.1:%d", 9100+slices.Index(m.services, service))
	if service == "grpc" {
		c := healthpb.NewHealthClient(m.caller.grpc(m.t, address))
		return func() string {
			resp, err := c.Check(m.t.Context(), &healthpb.HealthCheckRequest{})
			if err != nil {
				return "error " + status.Code(err).String()
			}
			return fmt.Sprintf("v%d", resp.GetStatus())
		}
	}
	c := &http.Client{Timeout: check.Timeout, Transport: &http.Transport{
		MaxIdleConnsPerHost: 32, DisableKeepAlives: service == "tcp", DialContext: func(_ context.Context, _, addr string) (net.Conn, error) { return m.caller.Dial(addr) },
	}}
	if service == "hangs" {
		c.Timeout = 4 * time.Second
	}
	m.t.Cleanup(c.CloseIdleConnections)
	return func() string {
		resp, err := c.Get("http://" + address)
		if err != nil {
			return "error " + err.Error()
		}
		defer resp.Body.Close() //nolint:errcheck // read to its end
		body, err := io.ReadAll(resp.Body)
		if err != nil || resp.StatusCode != http.StatusOK {
			return fmt.Sprintf("error %d %s", resp.StatusCode, resp.Header.Get("Mesh-Error"))
		}
		version, _, _ := strings.Cut(strings.TrimPrefix(string(body), "instance="), " ")
		return version
	}
}

// load sends some requests a second until stop, which returns how often each answer came.
func (m *rolloutMesh) load(service string, rate int) (stop func() map[string]int) {
	var stopped atomic.Bool
	var group sync.WaitGroup
	var mu sync.Mutex
	answers, send, tick := map[string]int{}, m.sender(service), time.NewTicker(time.Second/time.Duration(rate))
	for range 32 {
		group.Go(func() {
			for !stopped.Load() {
				<-tick.C
				answer := send()
				mu.Lock()
				answers[answer]++
				mu.Unlock()
			}
		})
	}
	stop = func() map[string]int { stopped.Store(true); group.Wait(); return answers }
	m.t.Cleanup(func() { stop() })
	return stop
}

// shares waits until from least to most of 200 requests get an answer.
func (m *rolloutMesh) shares(service, answer string, least, most int) {
	m.t.Helper()
	send := m.sender(service)
	check.Within(m.t, check.Timeout, fmt.Sprintf("%s answers %s %d to %d times", service, answer, least, most), func() string {
		got := map[string]int{}
		for range 200 {
			got[send()]++
		}
		if got[answer] < least || got[answer] > most {
			return fmt.Sprint(got)
		}
		return ""
	})
}

func (m *rolloutMesh) api() *client.Client {
	api, err := client.New(client.Config{Address: m.admin()})
	if err != nil {
		m.t.Fatal(err)
	}
	return api
}

func (m *rolloutMesh) await(service string, is func(specs.RolloutStatus) bool) (st specs.RolloutStatus) {
	m.t.Helper()
	api := m.api()
	check.Within(m.t, check.Timeout, "the rollout of "+service+" gets on", func() string {
		item, err := api.Get(m.t.Context(), client.RolloutRef(catalog.Name{Namespace: "default", Name: service}))
		if st = (specs.RolloutStatus{}); err != nil || json.Unmarshal(item.Status, &st) != nil || !is(st) {
			return fmt.Sprintf("%s %v", item.Status, err)
		}
		return ""
	})
	return st
}

func (m *rolloutMesh) prints(want string, args ...string) {
	m.t.Helper()
	out := m.meshctl(0, args...).Stdout
	if m.t.Logf("meshctl %s\n%s", strings.Join(args, " "), out); !strings.Contains(out, want) {
		m.t.Errorf("want %q in that", want)
	}
}

// TestRolloutReturns: each kind of bad version is rolled back automatically.
func TestRolloutReturns(t *testing.T) {
	t.Parallel()
	m := newRolloutMesh(t, 1, "errors", "retried", "slow", "hangs", "crashes", "grpc", "tcp", "absent")
	m.meshctl(0, "apply", "-f", m.server.Write(`service_policy "retried" { retry = { on = ["5xx"], attempts = 5 } }`, 0o644, "retry.hcl"))
	stops := map[string]func() map[string]int{}
	for _, service := range m.services {
		guard := map[bool]string{false: "errors<1%,p99<2s", true: "errors<1%"}[service == "tcp" || service == "hangs"]
		m.meshctl(0, "rollout", service, "--to", "version=v2", "--steps", "25,100", "--every", "10m", "--guard", guard,
			"--ready-within", "10s", fmt.Sprint("--allow-tcp=", service == "tcp"))
		stops[service] = m.load(service, check.Size(25, 40))
	}
	m.await("errors", func(st specs.RolloutStatus) bool { return st.Requests > 0 })
	broken := time.Now()
	m.broken.Store(true)
	for _, service := range []string{"crashes", "tcp"} {
		m.callee.server(m.port(service, 2)).Kill(syscall.SIGKILL)
	}
	for _, service := range m.services {
		st := m.await(service, func(st specs.RolloutStatus) bool { return st.State.Over() })
		took := st.Since.Sub(broken)
		if service == "absent" {
			took = st.Since.Sub(st.Log[0].At)
		}
		t.Logf("%s: %s after %.1f s, %s; callers got %v", service, st.State, took.Seconds(), st.Reason, stops[service]())
		if st.State != specs.Returned || took < 0 {
			t.Errorf("%s: want a rollback, and only after the version broke", service)
		}
		check.Target(t, service+": the rollback", took, 15*time.Second)
	}
	for _, service := range m.services {
		m.shares(service, "v1", 200, 200)
	}
	t.Log(m.meshctl(3, "rollout", "status", "slow", "--wait").Stdout)
	m.prints("rollout of errors to version=v2: returned", "events", "--kind", "rollout")
	check.Within(t, check.Timeout, "the webhook and the alerts tell of it", func() string {
		if out := m.server.Run("meshctl", "--addr", m.admin(), "alerts").Stdout; !m.hooked.Load() || !strings.Contains(out, "meshctl rollout status errors") {
			return fmt.Sprint(m.hooked.Load(), out)
		}
		return ""
	})

	// What a version did before it was mended is not held against it.
	m.broken.Store(false)
	m.load("errors", 100)
	m.prints("done, 100%", "rollout", "errors", "--to", "v2", "--steps", "100", "--every", "1s", "--wait", "--timeout", "1m")
}

// TestRolloutSurvives: a good version reaches 100 % step by step and without a failed request,
// although the old route is applied, the leader killed and a snapshot restored on the way.
func TestRolloutSurvives(t *testing.T) {
	t.Parallel()
	m := newRolloutMesh(t, 3, "api")
	route := m.server.Write(`service_policy "api" { subsets = { v1 = { version = "v1" }, v2 = { version = "v2" } } }
route "api" { rules = [{ to = [{ subset = "v1", weight = 100 }, { subset = "v2", weight = 0 }] }] }`, 0o644, "route.hcl")
	file := m.server.Write("rollout \"api\" {\n to = { version = \"v2\" }\n steps = [10, 25, 50, 75, 100]\n every = \"2s\"\n min_requests = 10\n}", 0o644, "rollout.hcl")
	m.meshctl(0, "apply", "--wait", "--set", "routes", "-f", route)

	// Without requests it stands still, and without agents.
	m.meshctl(0, "apply", "-f", file)
	m.await("api", func(st specs.RolloutStatus) bool { return st.State == specs.Held && st.Percent == 10 })
	m.caller.agent.Kill()
	m.callee.agent.Kill()
	t.Log(m.await("api", func(st specs.RolloutStatus) bool { return strings.Contains(st.Reason, "unreachable: vm-a") }).Reason)
	m.caller.startAgent()
	m.callee.startAgent()
	m.meshctl(0, "rollout", "pause", "api")
	m.meshctl(0, "rollout", "promote", "api", "--wait")
	stop := m.load("api", 100)
	m.meshctl(0, "delete", "route", "api")
	m.meshctl(0, "apply", "--wait", "--set", "routes", "--prune", "-f", route)
	m.prints("unchanged", "apply", "-f", file)
	m.shares("api", "v2", 35, 65)
	m.prints("25% to api, new version", "explain", "web", "api", "GET", "/")

	leader, snapshot := m.leader(), m.server.Path("middle.snap")
	m.cluster = m.servers[(leader+1)%3]
	m.callee.cluster = m.cluster
	m.prints("running, 25%", "rollout", "resume", "api")
	m.meshctl(0, "snapshot", "save", snapshot)
	m.servers[leader].daemon.Kill()
	m.stepByStep("after the leader was killed", m.await("api", func(st specs.RolloutStatus) bool { return st.Percent > 25 }))
	m.meshctl(0, "snapshot", "restore", snapshot, "--yes")
	m.prints("done, 100%", "rollout", "status", "api", "--wait", "--timeout", "1m")
	m.stepByStep("after the restore", m.await("api", func(st specs.RolloutStatus) bool { return st.State == specs.Done }))

	// The route still says v1, and v3 gets nothing before its own rollout.
	m.deploy("api", 3)
	check.Within(t, check.Timeout, "v3 is healthy", func() string {
		if out := m.meshctl(0, "instances", "api").Stdout; strings.Count(out, "passing") < 3 {
			return out
		}
		return ""
	})
	m.shares("api", "v2", 200, 200)
	m.meshctl(0, "rollout", "api", "--to", "v3", "--steps", "50,100")
	m.shares("api", "v3", 80, 120)
	m.meshctl(0, "rollout", "undo", "api", "--wait")
	m.shares("api", "v2", 200, 200)
	answers := stop()
	t.Logf("callers got %v", answers)
	for answer, n := range answers {
		if strings.HasPrefix(answer, "error") {
			t.Errorf("%d requests: %s", n, answer)
		}
	}
}

// leader returns its index, once all servers vote.
func (m *rolloutMesh) leader() (index int) {
	api := m.api()
	check.Within(m.t, check.Timeout, "all servers vote", func() string {
		all, err := api.Members(m.t.Context())
		i := slices.IndexFunc(all.Members, func(s client.Member) bool { return s.Leader })
		if i < 0 || len(all.Members) < len(m.servers) || slices.ContainsFunc(all.Members, func(s client.Member) bool { return !s.Voter }) {
			return fmt.Sprint(all, err)
		}
		index = slices.IndexFunc(m.servers, func(c *cluster) bool { return strings.HasPrefix(all.Members[i].Address, c.server.Address+":") })
		return ""
	})
	return index
}

// stepByStep demands that no step was left out, and that the servers have cut none short.
func (m *rolloutMesh) stepByStep(when string, st specs.RolloutStatus) {
	m.t.Helper()
	steps := slices.CompactFunc(st.Log, func(a, b specs.Transition) bool { return a.Percent == b.Percent })
	for i, step := range steps {
		m.t.Logf("%s: %4.1f s %s", when, step.At.Sub(steps[0].At).Seconds(), step)
		if step.Percent != []float64{10, 25, 50, 75, 100}[i] || step.By == "" && step.At.Sub(steps[i-1].At) < 2*time.Second {
			m.t.Fatal("that is a jump")
		}
	}
}

// TestDrill: the report shows what retries hide, and a drill ends at its time although the
// server and the agents are dead, and the proxy was restarted.
func TestDrill(t *testing.T) {
	t.Parallel()
	m := newRolloutMesh(t, 1, "api")
	drills := func() []specs.DrillReport {
		all, err := m.api().Drills(t.Context(), catalog.Name{Namespace: "default", Name: "api"})
		if err != nil {
			t.Fatal(err)
		}
		return all.Drills
	}
	stop, stopCron := m.load("api", 60), m.load("cron", 20)
	drill := []string{"drill", "api", "--fault", "abort 50%", "--for", "3s", "--from", "web"}
	m.meshctl(0, drill...)
	m.meshctl(0, "apply", "--wait", "-f", m.server.Write(`service_policy "api" {
  retry        = { on = ["5xx"], attempts = 5, backoff = "1ms..2ms" }
  retry_budget = { min_per_second = 1000 }
}`, 0o644, "retry.hcl"))
	m.prints("drill 1", drill...)
	stop()
	for i, d := range drills() {
		if len(d.Callers) != 1 || d.Callers[0].Injected == 0 {
			t.Fatalf("want faults for web alone: %+v", d)
		}
		if c := d.Callers[0]; i == 1 && c.Errors != c.Injected || i == 0 && (c.Errors > c.Injected/2 || c.Retries < c.Injected) {
			t.Errorf("drill %d: %+v", d.Number, c)
		}
	}
	if got := stopCron(); got["error 503 injected"] > 0 {
		t.Errorf("cron got %v", got)
	}

	m.meshctl(0, "drill", "api", "--fault", "abort 418", "--for", "20s", "--detach")
	end, send := drills()[0].End, m.sender("api")
	m.caller.answers("418", "http://127.0.0.1:9100/")
	for _, p := range []*meshtest.Process{m.daemon.Process, m.caller.agent, m.callee.agent} {
		p.Kill()
	}
	m.caller.proxy.Stop()
	m.caller.startProxy()
	var lastFault, firstGood time.Time
	check.Within(t, check.Timeout, "the drill ends", func() string {
		sent, answer := time.Now(), send()
		if firstGood = time.Now(); strings.HasSuffix(answer, "injected") {
			lastFault = sent
		}
		if strings.HasPrefix(answer, "error") {
			return answer
		}
		return ""
	})
	t.Logf("without server and agents: the last fault %v before the end, the first good answer %v after it", end.Sub(lastFault), firstGood.Sub(end))
	if lastFault.IsZero() || lastFault.After(end) || firstGood.Before(end) {
		t.Error("want faults until the end, and none after it")
	}
	m.startServer()
	m.caller.startAgent()
	m.callee.startAgent()
	check.Within(t, check.Timeout, "the report is made up for", func() string {
		if d := drills()[0]; !d.Final || !slices.ContainsFunc(d.Callers, func(c specs.Felt) bool { return c.Errors > 0 }) {
			return fmt.Sprintf("%+v", d)
		}
		return ""
	})
	m.shares("api", "error 418 injected", 0, 0)
}
