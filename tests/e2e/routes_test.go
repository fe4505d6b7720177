//go:build integration

package e2e_test

import (
	"cmp"
	"context"
	"encoding/json"
	"fmt"
	"io"
	"net"
	"net/http"
	"os"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	routing "github.com/meshd/meshd/catalog/traffic"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/tests/model/routes/reference"
	"github.com/meshd/meshd/tests/testutil/check"
)

// routedMesh is the mesh of package reference: web on vm-a, api and pay on vm-b. Each
// application answers with its ID and port.
type routedMesh struct {
	*cluster
	callee    *member
	client    *http.Client
	instances []reference.Instance
}

func newRoutedMesh(t *testing.T) *routedMesh {
	t.Helper()
	m := &routedMesh{cluster: newCluster(t)}
	caller := m.join("vm-a", "web")
	caller.define("web.hcl", `service "web" {
  upstreams = [{ service = "api", local_port = 9191 }, { service = "api", port = "admin", local_port = 9192 }]
}`)
	m.callee = m.join("vm-b", "api,pay")
	for i, id := range []string{"api1", "api2", "pay1", "pay3"} {
		m.instances = append(m.instances, reference.Instance{Service: id[:3], ID: id, Meta: map[string]string{"version": id[3:], "tier": "a"}, Healthy: true})
		m.callee.define(id+".hcl", m.application(id, 8000+2*i))
	}
	m.client = &http.Client{
		Timeout: check.Timeout, CheckRedirect: func(*http.Request, []*http.Request) error { return http.ErrUseLastResponse },
		Transport: &http.Transport{MaxIdleConnsPerHost: 100, DialContext: func(_ context.Context, _, addr string) (net.Conn, error) { return caller.Dial(addr) }},
	}
	t.Cleanup(m.client.CloseIdleConnections)
	m.meshctl(0, "intention", "allow", "web", "api")
	check.Within(t, check.Timeout, "all instances are healthy", func() string {
		if out := m.meshctl(0, "instances").Stdout; strings.Count(out, "passing") < len(m.instances)+1 {
			return "not yet: " + out
		}
		return ""
	})
	caller.answers("200", "http://127.0.0.1:9191/")
	return m
}

// application starts one, and returns its definition.
func (m *routedMesh) application(id string, port int) string {
	for i, name := range []string{"main", "admin"} {
		s := &http.Server{ReadHeaderTimeout: time.Minute, Handler: http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) { _, _ = io.WriteString(w, id+" "+name) })}
		l := m.callee.Listen(fmt.Sprintf("127.0.0.1:%d", port+i))
		go func() { _ = s.Serve(l) }()
		m.t.Cleanup(func() { _ = s.Close() })
	}
	return fmt.Sprintf(`service %q {
  id    = %q
  meta  = { version = %q, tier = "a" }
  ports = [{ name = "main", port = %d, protocol = "http", default = true }, { name = "admin", port = %d, protocol = "http" }]
}`, id[:3], id, id[3:], port, port+1)
}

func (m *routedMesh) apply(file, manifest string) {
	m.t.Helper()
	m.meshctl(0, "apply", "--wait", "--set", "routes", "--prune", "-f", m.server.Write(manifest, 0o644, file))
}

// send returns the header x-rule, and the body of a 200 or else what went wrong.
func (m *routedMesh) send(r reference.Request) (rule, answer string) {
	url := "http://127.0.0.1:" + map[string]string{"main": "9191", "admin": "9192"}[r.Port] + r.Path + "?" + r.Query
	req, err := http.NewRequestWithContext(m.t.Context(), r.Method, url, strings.NewReader(map[string]string{"POST": "body"}[r.Method]))
	if err != nil {
		return "", "error " + err.Error()
	}
	req.Host, req.Header = r.Host, r.Header
	resp, err := m.client.Do(req)
	if err != nil {
		return "", "error " + err.Error()
	}
	defer resp.Body.Close() //nolint:errcheck // read to its end
	body, err := io.ReadAll(resp.Body)
	if err != nil || resp.StatusCode != http.StatusOK {
		body = fmt.Appendf(nil, "error %d %s %v", resp.StatusCode, resp.Header.Get("Mesh-Error"), err)
	}
	return resp.Header.Get("X-Rule"), string(body)
}

// load sends requests until stop, which returns how often each answer came.
func (m *routedMesh) load() (stop func() map[string]int) {
	const workers = 50
	pace := check.Size(10*time.Millisecond, time.Millisecond)
	var stopped atomic.Bool
	var group sync.WaitGroup
	var mu sync.Mutex
	answers, begun := map[string]int{}, time.Now()
	for worker := range workers {
		group.Go(func() {
			for n := worker; !stopped.Load(); n += workers {
				<-time.After(time.Until(begun.Add(time.Duration(n) * pace)))
				_, answer := m.send(reference.Request{Port: "main", Method: []string{"GET", "POST"}[n%2], Path: "/"})
				mu.Lock()
				answers[answer]++
				mu.Unlock()
			}
		})
	}
	return func() map[string]int { stopped.Store(true); group.Wait(); return answers }
}

// TestRouteChanges replaces a route and all its subsets repeatedly, once a second,
// under load. Meanwhile an instance comes and goes, and another service becomes the
// destination in the same step that allows it. No request may fail.
func TestRouteChanges(t *testing.T) {
	t.Parallel()
	m, changes := newRoutedMesh(t), check.Size(12, 300)
	third := m.application("api3", 8100)
	const allowPay = `intention "web" "pay" { action = "allow" }`
	steps := []struct{ to, more, served string }{
		{`{ subset = "a#" }`, "", "api1"},
		{`{ subset = "b#", weight = 50 }, { subset = "c#", weight = 50 }`, "", "api2 api3"},
		{`{ service = "pay" }`, allowPay, "pay1 pay3"},
		{`{ subset = "b#" }`, allowPay, "api2"},
		{`{ subset = "a#", weight = 5 }, { subset = "c#", weight = 95 }`, "", "api1 api3"},
		{`{ subset = "c#" }`, "", "api2 api3"},
	}
	stop, begun := m.load(), time.Now()
	defer stop()
	for n := range changes {
		step := steps[n%len(steps)]
		m.apply("routes.hcl", strings.ReplaceAll(`service_policy "api" {
  subsets  = { a# = { version = "1" }, b# = { version = "2" }, c# = { version = "3" } }
  failover = [{ subset = "b#" }]
}
route "api" { rules = [{ to = [`+step.to+`], response_headers = { set = { x-rule = "#" } } }] }
`+step.more, "#", strconv.Itoa(n)))
		if rule, answer := m.send(reference.Request{Port: "main", Method: "GET", Path: "/"}); rule != strconv.Itoa(n) || !strings.Contains(step.served, answer[:4]) {
			t.Errorf("after change %d: %q by the route of change %q, want one of %s", n, answer, rule, step.served)
		}
		if n%7 == 0 {
			m.callee.define("api3.hcl", third)
		} else if n%7 == 4 && os.Remove(m.callee.Path("services.d", "api3.hcl")) != nil {
			t.Fatal("the third instance can't be removed")
		}
		<-time.After(time.Until(begun.Add(time.Duration(n+1) * time.Second)))
	}
	answers, total := stop(), 0
	for answer, n := range answers {
		if total += n; strings.HasPrefix(answer, "error") {
			t.Errorf("%d requests: %s", n, answer)
		}
	}
	t.Logf("%d changes and %d requests in %.1f s: %v", changes, total, time.Since(begun).Seconds(), answers)
}

// TestRoutesAgree applies random routes and policies, and holds what real proxies do
// with 100 random requests each, and what the server explains, to the reference.
func TestRoutesAgree(t *testing.T) {
	t.Parallel()
	m, meshes, total := newRoutedMesh(t), check.Size(15, 1000), 0
	api, err := client.New(client.Config{Address: m.admin()})
	if err != nil {
		t.Fatal(err)
	}
	for seed := range uint64(meshes) {
		dice := reference.NewDice(seed)
		mesh := dice.Mesh()
		mesh.Instances = m.instances
		mesh.Route["rules"] = reachableRules(t, mesh.Route["rules"])
		mesh.Route["kind"], mesh.Policies["api"]["kind"], mesh.Policies["pay"]["kind"] = "route", "service_policy", "service_policy"
		intention := reference.Object{"kind": "intention", "source": "web", "destination": "pay", "action": map[bool]string{false: "allow", true: "deny"}[mesh.PayDenied]}
		manifest, err := json.Marshal([]reference.Object{mesh.Route, mesh.Policies["api"], mesh.Policies["pay"], intention})
		if err != nil {
			t.Fatal(err)
		}
		m.apply("routes.json", string(manifest))
		for end := total + 100; total < end; {
			r := dice.Request()
			if r.Method == "" {
				continue
			}
			total++
			want := mesh.Decide(r)
			if rule, answer := m.send(r); !answerFits(want, rule, answer) {
				t.Fatalf("seed %d, %+v\ngot %q by rule %q, want %+v\n%s", seed, r, answer, rule, want, manifest)
			}
			r.Header.Set("Host", r.Host)
			e, err := api.Explain(t.Context(), client.AccessRequest{Source: "web", Destination: "api", Port: r.Port, Method: r.Method, Path: r.Path + "?" + r.Query, Headers: r.Header})
			if err != nil || e.Routing.Rule != want.Rule || !slices.EqualFunc(e.Routing.Ways, want.AnyHost, func(a client.Way, b reference.Way) bool {
				return a.Port == b.Port && strings.ReplaceAll(strings.Join(a.Instances, " "), "vm-b/", "") == b.Instances
			}) {
				t.Fatalf("seed %d, %+v\nexplained %+v, %v, want %+v", seed, r, e.Routing, err, want)
			}
		}
	}
	t.Logf("%d requests under %d routes agree", total, meshes)
}

// reachableRules drops the rules that the servers would reject as unreachable, and renumbers the others.
func reachableRules(t *testing.T, generated any) (kept []reference.Object) {
	t.Helper()

	objects, _ := generated.([]reference.Object)
	var rules []routing.Rule
	for _, object := range objects {
		var rule routing.Rule
		check.NoError(t, json.Unmarshal(check.Must(json.Marshal(object)), &rule))
		if routing.CheckReachable(append(rules, rule)) != nil {
			continue
		}

		object["response_headers"] = reference.Object{"set": reference.Object{"x-rule": strconv.Itoa(len(kept))}}
		rules, kept = append(rules, rule), append(kept, object)
	}

	return kept
}

func answerFits(want reference.Decision, rule, answer string) bool {
	id, port, _ := strings.Cut(answer, " ")
	switch {
	case strings.HasPrefix(answer, "error 503"), strings.HasPrefix(answer, "error 403"):
		return slices.ContainsFunc(want.Ways, func(w reference.Way) bool { return w.Instances == "" })
	case cmp.Or(rule, "-1") != strconv.Itoa(want.Rule):
		return false
	case want.Ways == nil:
		return strings.HasPrefix(answer, "error 302")
	}
	return slices.ContainsFunc(want.Ways, func(w reference.Way) bool { return w.Port == port && strings.Contains(w.Instances, id) })
}
