//go:build integration

// Package otel_test runs the mesh with the real OpenTelemetry Collector, applications with OpenTelemetry's SDK for Python, and HAProxy.
// It needs root, as all of them run in a network namespace.
package otel_test

import (
	"cmp"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/meshd/meshd/tests/testutil/check"
	"github.com/meshd/meshd/tests/testutil/machines"
	"github.com/meshd/meshd/tests/testutil/meshtest"
	"github.com/meshd/meshd/tests/testutil/otlptest"
)

const (
	// The Collector passes on what it has understood.
	collectorConfig = `
receivers: {otlp: {protocols: {grpc: {endpoint: "127.0.0.1:4317"}, http: {endpoint: "127.0.0.1:4318"}}}}
exporters: {debug: {verbosity: detailed}, otlp_http: {endpoint: "http://127.0.0.1:4319"}}
service:
  pipelines:
    traces: {receivers: [otlp], exporters: [otlp_http]}
    metrics: {receivers: [otlp], exporters: [debug]}
`
	services = `
service "web" {
  upstream "api" { local_port = 9001 }
  upstream "gate" { local_port = 9003 }
}
service "api" {
  port     = 8001
  protocol = "http"
  metrics {}
  upstream "db" { local_port = 9002 }
}
service "db" {
  port     = 8002
  protocol = "http"
  metrics {}
}
service "gate" {
  port                  = 8003
  protocol              = "tcp"
  proxy_protocol        = true
  proxy_protocol_source = true
}
`
	tree = `web CLIENT GET 200
  api SERVER GET 200
    python SERVER GET /orders/<int:number> 200
      python CLIENT GET 200
        api INTERNAL GET 200
          api CLIENT GET 503 error
            db SERVER GET 503 error
              python SERVER GET /orders/<int:number> 503 error
          api CLIENT GET 200 resend 1
            db SERVER GET 200
              python SERVER GET /orders/<int:number> 200`
)

func TestMain(m *testing.M) { meshtest.Main(m) }

func build(t *testing.T, command ...string) {
	t.Helper()
	if out, err := exec.CommandContext(t.Context(), command[0], command[1:]...).CombinedOutput(); err != nil {
		t.Fatalf("%s: %v\n%s", command, err, out)
	}
}

func await(t *testing.T, want string, get func() string) (got string) {
	t.Helper()
	check.Within(t, time.Minute, want, func() string {
		if got = get(); !strings.Contains(got, want) {
			return "got " + got
		}
		return ""
	})
	return got
}

func get(h *machines.Host, target string) func() string {
	return func() string { return h.Run("curl", "-sf", "http://127.0.0.1:"+target).Stdout }
}

// mesh starts a mesh with one host, and returns that host. settings are added to its agent.hcl.
func mesh(t *testing.T, settings string) *machines.Host {
	t.Helper()

	m := meshtest.Start(t, meshtest.Config{Namespaces: true, DefaultPorts: true})
	h := m.AddMachine("vm")
	h.Write(services, 0o644, "services.d", "all.hcl")
	m.JoinMachine(h, meshtest.HostConfig{AgentHCL: settings})

	m.Apply(`service_policy "db" { retry = { attempts = 2, on = ["5xx"] } }`)
	for _, pair := range [][2]string{{"web", "api"}, {"api", "db"}, {"web", "gate"}} {
		m.Meshctl("intention", "allow", pair[0], pair[1])
	}
	return h
}

// TestSDK: the spans of applications and proxies make one tree, whichever format the applications speak.
func TestSDK(t *testing.T) {
	bin := t.TempDir()
	build(t, "go", "-C", "collector", "build", "-o", bin+"/collector", ".")
	build(t, "cp", "app.py", bin)
	build(t, "python3", "-m", "venv", bin+"/venv")
	build(t, bin+"/venv/bin/pip", "install", "-q", "-r", "requirements.txt")
	for format, port := range map[string]int{"tracecontext": 4317, "b3": 4318, "b3multi": 4317, "jaeger": 4318} {
		t.Run(format, func(t *testing.T) {
			h := mesh(t, fmt.Sprintf(`tracing {
  otlp             = "http://127.0.0.1:%d"
  sample           = 1
  propagators      = [%q, "tracecontext"]
  metrics_interval = "1s"
}`, port, format))
			var got otlptest.Receiver
			got.Serve(t, h.Listen("127.0.0.1:4319"))
			collector := h.Start("collector", bin+"/collector", "--config", h.Write(collectorConfig, 0o644, "collector.yaml"))
			h.Env = []string{
				"OTEL_SERVICE_NAME=python", "OTEL_PROPAGATORS=" + format, "OTEL_SEMCONV_STABILITY_OPT_IN=http", "OTEL_BSP_SCHEDULE_DELAY=200",
				"OTEL_EXPORTER_OTLP_ENDPOINT=http://127.0.0.1:4318", "OTEL_EXPORTER_OTLP_PROTOCOL=http/protobuf", "OTEL_METRICS_EXPORTER=none", "OTEL_LOGS_EXPORTER=none",
			}
			h.Start("api", bin+"/venv/bin/opentelemetry-instrument", bin+"/venv/bin/python", bin+"/app.py", "8001", "9002")
			h.Start("db", bin+"/venv/bin/opentelemetry-instrument", bin+"/venv/bin/python", bin+"/app.py", "8002")
			trace := strings.Split(await(t, "00-", get(h, "9001/orders/1")), "-")[1]
			t.Logf("through the Collector's port %d:\n%s", port, await(t, tree+".", func() string { return got.Tree(trace) + "." }))
			for _, want := range []string{"http.server.request.duration", "http.client.request.duration", "mesh.source: Str(default/web)", "0.075"} {
				await(t, want, func() string { return machines.Tail(collector.Log, 2000) })
			}
			await(t, `order_seconds_bucket{instance="db",le="10.0",service="default/db"} 2`, get(h, "7490/metrics"))
			if r := h.Run("sh", "-c", "curl -s http://127.0.0.1:7490/metrics | promtool check metrics"); r.Code != 0 {
				t.Errorf("promtool: %s", r.Stderr)
			}
		})
	}
}

// haproxyPath returns $HAPROXY, or else the HAProxy 3 that make installs if the system's version is older.
func haproxyPath() string {
	program := check.Must(filepath.Abs("../../../bin/tools/haproxy-3/haproxy"))
	if _, err := os.Stat(program); err != nil {
		program = "/usr/sbin/haproxy"
	}

	return cmp.Or(os.Getenv("HAPROXY"), program)
}

// TestHAProxy needs version 2.9 or later, which can read any TLV of the PROXY protocol.
func TestHAProxy(t *testing.T) {
	h := mesh(t, "")
	haproxy, config := haproxyPath(), h.Write(`
global
  maxconn 10
frontend gate
  mode http
  timeout client 10s
  bind 127.0.0.1:8003 accept-proxy
  http-request return status 200 content-type text/plain lf-string "%[fc_pp_tlv(0xE0)] at %[src]"
`, 0o644, "haproxy.cfg")
	if r := h.Run(haproxy, "-c", "-f", config); r.Code != 0 {
		t.Fatalf("run make interop-otel, or set HAPROXY to version 2.9 or later: %s", r.Stderr)
	}
	h.Start("haproxy", haproxy, "-f", config)
	t.Log(await(t, "default/web at "+h.Address, get(h, "9003")))
}
