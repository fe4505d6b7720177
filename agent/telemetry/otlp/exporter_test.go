package otlp_test

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"encoding/json"
	"encoding/pem"
	"fmt"
	"io"
	"log/slog"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/google/go-cmp/cmp"

	"github.com/meshd/meshd/agent/telemetry/otlp"
	"github.com/meshd/meshd/ca/spiffe"
	"github.com/meshd/meshd/proxy/tracing"
	"github.com/meshd/meshd/tests/testutil/check"
	"github.com/meshd/meshd/tests/testutil/otlptest"
)

const someJWT = "%65yJhbGciOiJFZERTQSJ9.e30.c2ln"

func batch(spans int) *tracing.Batch {
	call := tracing.Call{
		Source: spiffe.Service("m", "shop", "web"), Destination: spiffe.Service("m", "shop", "api"), Port: 9191,
		Method: "GET", Route: "/v1/", Prefix: true, Status: 503, Failed: true,
	}
	span := &tracing.Span{
		Call: call, Trace: tracing.TraceID{1}, ID: tracing.SpanID{2}, Authority: "a:9191", Path: "/v1/x", Resends: 1, Rule: 1, Peer: "[::1]:7443",
		Query: "a=1&X-Amz-Signature=s&X-Amz-Credential=s&X-Amz-Security-Token=s&AWSAccessKeyId=s&Signature=s&%73ig=s&X-Goog-Signature=s&Mail=s&t=" + someJWT,
	}
	return &tracing.Batch{Spans: slices.Repeat([]*tracing.Span{span}, spans), Durations: []tracing.Durations{{Call: call, Counts: [15]uint64{1, 2}}}}
}

func write(t *testing.T, content []byte) string {
	t.Helper()
	path := filepath.Join(t.TempDir(), "file")
	if err := os.WriteFile(path, content, 0o600); err != nil {
		t.Fatal(err)
	}
	return path
}

// collector serves with mutual TLS, and returns the way to it.
func collector(t *testing.T, protocol string, handler http.HandlerFunc) otlp.Config {
	t.Helper()
	server := httptest.NewUnstartedServer(handler)
	server.EnableHTTP2, server.TLS = true, &tls.Config{ClientAuth: tls.RequireAnyClientCert}
	server.Config.ErrorLog = slog.NewLogLogger(slog.DiscardHandler, 0)
	server.StartTLS()
	t.Cleanup(server.Close)
	key, err := x509.MarshalPKCS8PrivateKey(server.TLS.Certificates[0].PrivateKey)
	if err != nil {
		t.Fatal(err)
	}
	cert := write(t, pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: server.Certificate().Raw}))
	return otlp.Config{
		OTLP: server.URL, Protocol: protocol, CAFile: cert, CertFile: cert, KeyFile: write(t, pem.EncodeToMemory(&pem.Block{Type: "PRIVATE KEY", Bytes: key})),
	}
}

func run(t *testing.T, cfg otlp.Config) (e *otlp.Exporter, stop func()) {
	t.Helper()
	if err := cfg.Validate(); err != nil {
		t.Fatal(err)
	}
	e = otlp.New(cfg, otlp.Host{Node: "vm-a"}, slog.New(slog.DiscardHandler))
	ctx, cancel := context.WithCancel(t.Context())
	var running sync.WaitGroup
	running.Go(func() { _ = e.Run(ctx) })
	stop = func() { cancel(); running.Wait() }
	t.Cleanup(stop)
	return e, stop
}

func await(t *testing.T, e *otlp.Exporter, want string) {
	t.Helper()
	check.Within(t, check.Timeout, "a status with "+want, func() string {
		if got := fmt.Sprintf("%+v", e.Status()); !strings.Contains(got, want) {
			return got
		}
		return ""
	})
}

func eachProtocol(t *testing.T, test func(t *testing.T, protocol string)) {
	t.Helper()
	for _, protocol := range []string{"grpc", "http"} {
		t.Run(protocol, func(t *testing.T) { test(t, protocol) })
	}
}

func TestExport(t *testing.T) {
	eachProtocol(t, func(t *testing.T, protocol string) { //nolint:thelper // it is the test
		var got otlptest.Receiver
		cfg := collector(t, protocol, func(w http.ResponseWriter, r *http.Request) {
			if r.Header.Get("Authorization") != "Bearer a:b" || r.Header.Get("X-Tenant") != "shop" {
				t.Errorf("headers: %v", r.Header)
			}
			got.ServeHTTP(w, r)
		})
		cfg.Headers, cfg.HeadersFile = map[string]string{"X-Tenant": "shop"}, write(t, []byte("\ufeff# ours\r\nAuthorization: Bearer a:b\r\n"))
		cfg.Attributes, cfg.RedactQuery = map[string]string{"team": "x"}, []string{"mail"}
		e, stop := run(t, cfg)
		e.Take(batch(1))
		e.Take(batch(600))
		await(t, e, "Exported:601 Dropped:0 Queued:0 Failures:0 Problems:[]")
		stop()
		if diff := cmp.Diff(map[string]string{
			"service.name": "web", "service.namespace": "shop", "service.instance.id": "mesh-proxy@vm-a", "host.name": "vm-a", "team": "x",
			"http.request.method": "GET", "http.response.status_code": "503", "error.type": "503", "http.request.resend_count": "1",
			"url.full":   "http://a:9191/v1/x?" + strings.NewReplacer("=s", "=REDACTED", someJWT, "REDACTED").Replace(batch(1).Spans[0].Query),
			"url.scheme": "http", "url.template": "/v1/*", "server.address": "api", "server.port": "9191",
			"network.peer.address": "::1", "network.peer.port": "7443", "network.protocol.version": "1.1",
			"mesh.source": "shop/web", "mesh.destination": "shop/api", "mesh.rule": "0", "mesh.delivered": "false", "mesh.trust_domain": "m",
		}, got.Spans()[0].Values) + cmp.Diff(map[string]uint64{"web http.client.request.duration 503": 6}, got.Counts()); diff != "" {
			t.Error(diff)
		}
	})
}

func TestCollectorThatFails(t *testing.T) {
	eachProtocol(t, func(t *testing.T, protocol string) { //nolint:thelper // it is the test
		var status atomic.Int32
		got := otlptest.Receiver{Rejects: 1}
		cfg := collector(t, protocol, func(w http.ResponseWriter, r *http.Request) {
			code := int(status.Load())
			if code == 0 {
				got.ServeHTTP(w, r)
				return
			}
			_, _ = io.Copy(io.Discard, r.Body)
			w.Header().Set("Connection", "close") // the text is the collector's, though the connection is gone
			http.Error(w, "wrong key: hunter2", code)
		})
		e, stop := run(t, cfg)
		status.Store(http.StatusServiceUnavailable)
		e.Take(batch(3))
		await(t, e, "cannot export spans to https://")
		if s := e.Status(); s.Queued != 3 || strings.Contains(s.Problems[0], "hunter2") {
			t.Errorf("%+v", s)
		}
		status.Store(0)
		await(t, e, "Exported:2 Dropped:1 Queued:0")
		await(t, e, "Problems:[spans are being dropped: the collector did not accept")
		status.Store(http.StatusUnauthorized)
		e.Take(batch(3))
		await(t, e, "Exported:2 Dropped:4 Queued:0")
		status.Store(http.StatusNotFound)
		before := e.Status().Failures
		if stop(); e.Status().Failures != before {
			t.Errorf("a collector need not take metrics: %+v", e.Status())
		}

		cfg.ServerName = "other.test"
		e, _ = run(t, cfg)
		e.Take(batch(1))
		await(t, e, "certificate is valid for")
	})
}

func TestMalformedAnswerIsNotQuoted(t *testing.T) {
	for _, answer := range []string{"hunter2\r\n", "HTTP/1.1 hunter2\r\n", "HTTP/1.1 401 No\r\nhunter2\r\n", "HTTP/1.1 401 No\r\nContent-Length: hunter2\r\n"} {
		e, stop := run(t, collector(t, "http", func(w http.ResponseWriter, r *http.Request) {
			_, _ = io.Copy(io.Discard, r.Body)
			conn, _, err := http.NewResponseController(w).Hijack()
			if err != nil {
				t.Error(err)
				return
			}
			_, _ = io.WriteString(conn, answer+"\r\n")
			_ = conn.Close()
		}))
		e.Take(batch(1))
		await(t, e, "cannot export spans to https://")
		if got := fmt.Sprint(e.Status().Problems); strings.Contains(got, "hunter2") || !strings.Contains(got, "not valid HTTP/1.1") {
			t.Errorf("%q: %s", answer, got)
		}
		stop()
	}
}

// TestLongOutage needs no network: a missing file fails each export before it connects.
func TestLongOutage(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		e, _ := run(t, otlp.Config{OTLP: "http://collector.invalid", HeadersFile: filepath.Join(t.TempDir(), "missing")})
		queued := check.Quick(600, 8000) // more than one export holds

		for i, step := range []struct {
			after time.Duration
			spans int
			want  tracing.Receipt
		}{
			{0, queued, tracing.Receipt{}},
			{time.Second, 8200 - queued, tracing.Receipt{Full: true}},
			{time.Minute, 0, tracing.Receipt{Pause: true}},
			{2 * time.Hour, 0, tracing.Receipt{}},
		} {
			time.Sleep(step.after)

			// Every retry encodes its spans again, so leave out the query, which is slow to redact.
			spans := batch(step.spans)
			for _, span := range spans.Spans {
				span.Query = ""
			}

			if got := e.Take(spans); got != step.want {
				t.Errorf("step %d: %+v, want %+v", i, got, step.want)
			}
		}
		await(t, e, fmt.Sprintf("Exported:0 Dropped:%d Queued:0", queued))
	})
}

func TestValidate(t *testing.T) {
	for members, want := range map[string]string{
		`"sample": 0`: "<nil>",
		`"otlp": "https://a/otlp/v1/traces", "protocol": "http/protobuf"`: "<nil>",
		`"otlp": "a:4317"`:                    "otlp: must be the collector's URL",
		`"otlp": "http://a:99999"`:            "otlp: must be the collector's URL",
		`"otlp": "https://me:hunter2@a"`:      "put credentials in headers",
		`"otlp": "http://a:4317/x"`:           "cannot have a path",
		`"protocol": "thrift"`:                "must be grpc or http",
		`"sample": 10`:                        "0.01 for 1%",
		`"propagators": ["w3c"]`:              "one of tracecontext, b3",
		`"ca_file": "/ca.pem"`:                "must use https://",
		`"key_file": "/key.pem"`:              "must be set together",
		`"headers": {"api-key": "hunter2\n"}`: `invalid header "api-key"`,
		`"headers_file": "key: hunter2"`:      "must be an absolute path",
	} {
		cfg := otlp.Config{OTLP: "http://a:4317"}
		if err := json.Unmarshal([]byte("{"+members+"}"), &cfg); err != nil {
			t.Fatal(err)
		}
		if got := fmt.Sprint(cfg.Validate()); !strings.Contains(got, want) || strings.Contains(got, "hunter2") {
			t.Errorf("%s: %s, want %s", members, got, want)
		}
	}
}
