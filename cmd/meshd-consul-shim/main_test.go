package main

import (
	"io"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"strings"
	"sync/atomic"
	"testing"

	"github.com/meshd/meshd/cmd/internal/repeatflag"
	"github.com/meshd/meshd/tests/testutil/check"
)

func TestWaitForProxy(t *testing.T) {
	for status, want := range map[int]string{200: "", 422: "the body", 404: "can't run Connect jobs", 501: "can't run Connect jobs"} {
		var calls atomic.Int32
		agent := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			if r.RequestURI != "/v1/meshd/proxy/a%2Fb?ns=shop" || r.Header.Get("X-Consul-Token") != "secret" {
				t.Errorf("unexpected request %s %v", r.RequestURI, r.Header)
			}
			if calls.Add(1) == 1 {
				w.WriteHeader(http.StatusServiceUnavailable)
				return
			}
			w.WriteHeader(status)
			_, _ = io.WriteString(w, "the body")
		}))
		o, ok := parseBootstrap(strings.Fields("connect envoy -gateway ingress -bootstrap -proxy-id a/b -token=secret -namespace shop -http-addr "+agent.URL), new(repeatflag.Tracker))
		warnings, err := waitForProxy(t.Context(), o, check.Timeout)
		agent.Close()
		if !ok || calls.Load() != 2 || (err == nil) != (want == "") || err == nil && warnings != "the body" || err != nil && !strings.Contains(err.Error(), want) {
			t.Errorf("status %d: got %q, %v after %d calls, want %q", status, warnings, err, calls.Load(), want)
		}
	}
}

func TestOtherCommandsGoToTheNextConsul(t *testing.T) {
	for _, command := range []string{"", "members", "connect envoy -sidecar-for web", "connect envoy -proxy-id web"} {
		if _, ok := parseBootstrap(strings.Fields(command), new(repeatflag.Tracker)); ok {
			t.Errorf("the shim handles %q itself", command)
		}
	}
	before, own, after := t.TempDir(), t.TempDir(), t.TempDir()
	for _, dir := range []string{before, own, after} {
		check.NoError(t, os.WriteFile(filepath.Join(dir, "consul"), nil, 0o755))
	}
	for path, want := range map[string]string{before + ":" + own + ":" + after: after + "/consul", before + ":" + own: "", after: after + "/consul"} {
		if got := nextConsul(own+"/consul", path); got != want {
			t.Errorf("PATH=%s: got %q, want %q", path, got, want)
		}
	}
}
