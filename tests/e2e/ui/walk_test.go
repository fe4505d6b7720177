//go:build integration

package ui_test

import (
	"context"
	"fmt"
	"net"
	"net/http"
	"net/http/httptest"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/meshd/meshd/tests/testutil/check"
	"github.com/meshd/meshd/tests/testutil/machines"
)

const shop = `
namespace "batch" {}
intention "web" "db" { action = "allow" }
intention "web" "api" {
  rules  = [{ action = "allow", methods = ["GET"], path_prefix = "/v1/" }]
  reason = "<img src=x onerror=alert(1)>"
}
intention "api" "db" { action = "allow" }
`

const callers = `
service "web" {
  upstream "api" { local_port = 9001 }
  upstream "db" { local_port = 9002 }
}
service "reports" {
  namespace = "batch"
  upstream "default/api" { local_port = 9003 }
}
`

const backend = `
service %q {
  port     = 8080
  protocol = "http"
  tags     = ["blue"]
  meta     = { version = %q, owner = "<b>ops</b>" }
  check "alive" {
    tcp      = "127.0.0.1:8080"
    interval = "1s"
    timeout  = "900ms"
  }
  %s
}
`

// backend adds a host with an application that takes so long to answer.
func (m *mesh) backend(node string, delay time.Duration, services string) (*machines.Host, *http.Server) {
	h := m.AddMachine(node)
	app := &http.Server{Handler: http.HandlerFunc(func(http.ResponseWriter, *http.Request) { <-time.After(delay) })}
	listener := h.Listen("127.0.0.1:8080")
	go func() { _ = app.Serve(listener) }() // until the test closes the listener
	m.join(h, services)
	return h, app
}

// caller returns a function that sends "METHOD PORT/PATH [HOSTNAME]" from a host, and returns "STATUS ERROR-ID".
func caller(h *machines.Host) func(request string) string {
	c := &http.Client{Timeout: 5 * time.Second, Transport: &http.Transport{
		MaxIdleConnsPerHost: 16, DialContext: func(_ context.Context, _, address string) (net.Conn, error) { return h.Dial(address) },
	}}
	return func(request string) string {
		method, target, _ := strings.Cut(request, " ")
		target, hostname, _ := strings.Cut(target, " ")
		req := check.Must(http.NewRequest(method, "http://127.0.0.1:"+target, nil))
		req.Host = hostname

		resp, err := c.Do(req)
		if err != nil {
			return err.Error()
		}
		_ = resp.Body.Close()
		return strings.TrimSpace(fmt.Sprint(resp.StatusCode, " ", resp.Header.Get("Mesh-Error-Id")))
	}
}

// keepCalling waits until a request passes, and then repeats it until the test ends.
func keepCalling(t *testing.T, call func(string) string, request string, perSecond int) {
	t.Helper()
	check.Within(t, time.Minute, request+" passes", func() string { return strings.TrimPrefix(call(request), "200") })
	var calls sync.WaitGroup
	t.Cleanup(calls.Wait)
	calls.Go(func() {
		for tick := time.Tick(time.Second / time.Duration(perSecond)); t.Context().Err() == nil; <-tick {
			calls.Go(func() { call(request) })
		}
	})
}

// TestWalk has three servers and five hosts. The script plants each fault while the browser watches.
func TestWalk(t *testing.T) {
	m := newMesh(t, 3)
	m.apply(shop)
	const toDB = `upstream "db" { local_port = 9002 }`
	api, _ := m.backend("vm-2", 0, fmt.Sprintf(backend, "api", "v1", toDB))
	slow, _ := m.backend("vm-3", 300*time.Millisecond, `service "cron" {}`)
	m.backend("vm-4", 0, fmt.Sprintf(backend, "db", "16", ""))
	_, replica := m.backend("vm-5", 0, fmt.Sprintf(backend, "db", "16", ""))
	front := m.AddMachine("vm-1")
	m.join(front, callers)
	m.awaitHealthy(6)
	call := caller(front)
	keepCalling(t, call, "GET 9001/v1/orders/17", 60)
	keepCalling(t, call, "GET 9002/sessions", 4)
	keepCalling(t, caller(api), "POST 9002/query", 10)

	first := m.Servers[0].Machine
	acts := map[string]func(){
		"dead instance":        func() { _ = replica.Close() },
		"slow version":         func() { slow.Write(fmt.Sprintf(backend, "api", "v2", toDB), 0o644, "services.d", "api.hcl") },
		"expiring certificate": func() { m.certify(first, time.Hour) },
		"kill server":          func() { m.Servers[0].Kill() },
		"kill the others": func() {
			m.Servers[1].Kill()
			m.Servers[2].Kill()
		},
		"start server for strangers": func() {
			first.Run("sed", "-i", `/^ui {/a anonymous_policy = "read-only"`, "server.hcl")
			m.Servers[0].Start()
		},
	}
	stage := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, req *http.Request) {
		if act, ok := acts[req.FormValue("do")]; ok {
			act()
		} else {
			_, _ = fmt.Fprint(w, call(req.FormValue("do")))
		}
	}))
	defer stage.Close()
	m.browse("walk", "STAGE="+stage.URL)
}
