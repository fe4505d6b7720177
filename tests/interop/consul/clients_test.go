//go:build integration

// Package consul_test tries the mesh with real clients of Consul, and compares it with a real
// Consul. make interop-consul installs them.
package consul_test

import (
	"encoding/json"
	"fmt"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/hashicorp/consul/api"
	"github.com/hashicorp/consul/api/watch"

	ct "github.com/meshd/meshd/tests/interop/consultest"
	"github.com/meshd/meshd/tests/testutil/consulcmd"
	"github.com/meshd/meshd/tests/testutil/meshtest"
	"github.com/meshd/meshd/tests/testutil/nomadrig"
)

func TestMain(m *testing.M) { meshtest.Main(m) }

// onBoth gives a client an API to read from, of the mesh and of a Consul. In the mesh, the
// service is registered on another host.
func onBoth(t *testing.T, client func(t *testing.T, address, token string, writer *api.Agent)) {
	t.Helper()
	t.Run("mesh", func(t *testing.T) {
		m := ct.NewMesh(t)
		client(t, m.Join(t, "b", "", "").API, m.Token(t, "read-only").Secret, ct.SDK(t, m.Join(t, "a", "", "", "web").API, m.Token(t, "admin").Secret).Agent())
	})
	t.Run("consul", func(t *testing.T) {
		c := ct.RealConsul(t, consulcmd.Packaged)
		client(t, c.Address, ct.RootToken, c.Agent())
	})
}

// Prometheus passes what it has discovered to its scrapers only every 5 s. Its metrics tell when
// it knew.
func TestPrometheus(t *testing.T) {
	program, err := nomadrig.Program("prometheus")
	ct.Check(t, err)

	onBoth(t, func(t *testing.T, address, token string, writer *api.Agent) {
		t.Helper()
		web := ct.At(ct.Port())
		ct.Start(t, program, "--web.listen-address", web, "--storage.tsdb.path", t.TempDir(), "--config.file", ct.File(t, "prometheus.yml", fmt.Sprintf(`
scrape_configs:
- job_name: mesh
  consul_sd_configs: [{server: %q, token: %q, refresh_interval: 1s, tags: [metrics]}]
  relabel_configs: [{source_labels: [__meta_consul_health], regex: passing, action: keep}]
`, address, token)))
		metric := func(name string) string {
			return regexp.MustCompile(`(?m)^prometheus_sd_` + name + `.*$`).FindString(ct.Get(web + "/metrics"))
		}
		ct.Eventually(t, "true", func() string {
			return fmt.Sprint(metric(`consul_rpc_duration_seconds_count.call="services".* [1-9]`) != "")
		})
		var updates, shown string
		began := time.Now()
		ct.Follow(t, writer, func() string {
			if now := metric(`received_updates_total.name="scrape"`); now != updates {
				updates = now
				t.Logf("  discovery has an update after %s", time.Since(began).Round(time.Millisecond))
			}
			var targets struct {
				Data struct {
					ActiveTargets []struct{ DiscoveredLabels map[string]string }
				}
			}
			ct.Check(t, json.Unmarshal([]byte(ct.Get(web+"/api/v1/targets")), &targets))
			var ids []string
			for _, target := range targets.Data.ActiveTargets {
				ids = append(ids, ct.Get(target.DiscoveredLabels["__address__"]))
			}
			if now := strings.Join(ids, " "); now != shown {
				shown, began = now, time.Now()
			}
			return shown
		}, "metrics")
		if failures := metric("consul_rpc_failures_total"); !strings.HasSuffix(failures, " 0") {
			t.Error(failures)
		}
	})
}

func TestConsulTemplate(t *testing.T) {
	program := filepath.Join(t.TempDir(), "consul-template")
	t.Setenv("GOBIN", filepath.Dir(program))
	install := exec.Command("go", "install", "github.com/hashicorp/consul-template@v0.41.1")
	if out, err := install.CombinedOutput(); err != nil {
		t.Fatalf("%v\n%s", err, out)
	}

	onBoth(t, func(t *testing.T, address, token string, writer *api.Agent) {
		t.Helper()
		out := ct.File(t, "out", "not yet")
		ct.Start(t, program, "-consul-addr", address, "-consul-token", token, "-template", ct.File(t, "in", `{{ range service "v1.web" }}{{ .ID }}{{ end }}
{{ datacenters }} {{ len caRoots }} {{ with node }}{{ .Node.Address }}{{ end }} {{ with nodes }}{{ (index . 0).Address }}{{ end }}
{{ range services }}{{ .Name }}{{ end }} {{ range connect "web" }}{{ .Port }}{{ end }}`)+":"+out)
		line := func(n int) func() string {
			return func() string {
				text, _ := os.ReadFile(out)
				return strings.Split(string(text)+"\n", "\n")[n]
			}
		}
		ct.Eventually(t, "[dc1] 1 "+ct.IP()+" "+ct.IP(), line(1))
		ct.Follow(t, writer, line(0), "v1")
	})
}

func TestTraefik(t *testing.T) {
	program, err := nomadrig.Program("traefik")
	ct.Check(t, err)

	onBoth(t, func(t *testing.T, address, token string, writer *api.Agent) {
		t.Helper()
		const provider = "--providers.consulcatalog."
		front := ct.At(ct.Port())
		ct.Start(t, program, "--global.checknewversion=false", "--entrypoints.web.address="+front, "--providers.providersthrottleduration=100ms",
			provider+"endpoint.address="+address, provider+"endpoint.token="+token, provider+"exposedbydefault=false", provider+"watch=true")
		sees := func() string { return strings.TrimSuffix(ct.Get(front+"/shop"), "404 Not Found") }
		ct.Eventually(t, "", sees)
		ct.Follow(t, writer, sees, "traefik.enable=true", "traefik.http.routers.web.rule=PathPrefix(`/shop`)")
	})
}

func TestSDKWatch(t *testing.T) {
	onBoth(t, func(t *testing.T, address, token string, writer *api.Agent) {
		t.Helper()
		plan, err := watch.Parse(map[string]any{"type": "service", "service": "web", "passingonly": true, "token": token})
		ct.Check(t, err)
		var seen atomic.Value
		plan.Handler = func(_ uint64, result any) {
			if entries, _ := result.([]*api.ServiceEntry); len(entries) > 0 {
				seen.Store(entries[0].Service.ID)
			} else {
				seen.Store("")
			}
		}
		go func() { _ = plan.Run(address) }()
		defer plan.Stop()
		ct.Follow(t, writer, func() string { return fmt.Sprint(seen.Load()) })
	})
}

func TestIdleQueriesCostNothing(t *testing.T) {
	const queries, span = 1000, 10 * time.Second
	m := ct.NewMesh(t)
	h, token := m.Join(t, "a", "", ""), m.Token(t, "read-only").Secret
	_, header := ct.Call(t, h.API, token, "GET /v1/health/service/web")
	cpu := func() (sum time.Duration) {
		threads, _ := filepath.Glob(fmt.Sprintf("/proc/%d/task/*/schedstat", h.Agent.PID()))
		for _, path := range threads {
			var ran time.Duration
			text, _ := os.ReadFile(path)
			_, _ = fmt.Sscan(string(text), &ran)
			sum += ran
		}
		return sum
	}
	measure := func() time.Duration {
		<-time.After(span / 3) // not the work of accepting them
		before := cpu()
		<-time.After(span)
		return cpu() - before
	}
	without := measure()
	var answered atomic.Int32
	for i := range queries {
		c, err := net.Dial("tcp", h.API)
		ct.Check(t, err)
		t.Cleanup(func() { _ = c.Close() })
		_, _ = fmt.Fprintf(c, "GET /v1/health/service/s%d?index=%s&token=%s HTTP/1.1\r\nHost: localhost\r\n\r\n", i, header.Get("X-Consul-Index"), token)
		go func() {
			_, _ = c.Read(make([]byte, 1))
			answered.Add(1)
		}()
	}
	with := measure()
	if t.Logf("CPU time of the agent in %s: %s without queries, %s with %d", span, without, with, queries); without == 0 || with > without+span/200 || answered.Load() > 0 {
		t.Errorf("they are not idle: %d were answered", answered.Load())
	}
}

// It takes the minute that Consul has as the least.
func TestCriticalServiceIsRemoved(t *testing.T) {
	t.Parallel()
	m := ct.NewMesh(t)
	agent := ct.SDK(t, m.Join(t, "a", "", "", "web").API, m.Token(t, "admin").Secret).Agent()
	for _, status := range []string{api.HealthCritical, api.HealthPassing} {
		s := ct.Service(t, "web", status)
		s.Check.Status, s.Check.DeregisterCriticalServiceAfter = status, "1s"
		ct.Check(t, agent.ServiceRegister(s))
	}
	<-time.After(15 * time.Second)
	ct.Eventually(t, "critical=critical passing=passing", m.Health(t, "web"))
	ct.Eventually(t, "passing=passing", m.Health(t, "web"))
}

// More services than Consul takes connections from one address.
func TestSyncOfManyServices(t *testing.T) {
	t.Parallel()
	const services = 300
	m, c, s := ct.NewMesh(t), ct.RealConsul(t, consulcmd.Packaged), ct.Service(t, "", "")
	for i := range services {
		s.Name = fmt.Sprint("s", i)
		ct.Check(t, c.Agent().ServiceRegister(s))
	}
	m.Join(t, "bridge", "", fmt.Sprintf("catalog \"consul\" { address = %q }", c.Address), "*")
	passing := func() string { return fmt.Sprint(strings.Count(m.Health(t, "s")(), "passing")) }
	t.Log("all are in the mesh after", ct.Eventually(t, fmt.Sprint(services), passing))
	ct.Check(t, c.Agent().EnableNodeMaintenance(""))
	t.Log("all are critical after", ct.Eventually(t, "0", passing))
}
