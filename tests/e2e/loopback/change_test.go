package loopback_test

import (
	"context"
	"fmt"
	"net/http"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/meshd/meshd/tests/testutil/check"
	"github.com/meshd/meshd/tests/testutil/meshtest"
)

// load calls url over new HTTP/1 connections, a pooled one, and HTTP/2, until stop is called. Every call must be served by the
// application named want. It returns the number of calls so far.
func load(t *testing.T, url, want string) (calls *atomic.Int64, stop func()) {
	t.Helper()
	h2 := new(http.Protocols)
	h2.SetUnencryptedHTTP2(true)
	ctx, cancel := context.WithCancel(t.Context())
	var group sync.WaitGroup
	calls = new(atomic.Int64)
	for name, transport := range map[string]*http.Transport{"new": {DisableKeepAlives: true}, "pooled": {}, "HTTP/2": {Protocols: h2}} {
		group.Go(func() {
			defer transport.CloseIdleConnections()
			for pace := time.Tick(check.Quick(50*time.Millisecond, 5*time.Millisecond)); ctx.Err() == nil; <-pace {
				if got := meshtest.Get(&http.Client{Transport: transport, Timeout: check.Timeout}, url); got != "200 [] "+want {
					t.Errorf("call %d, %s connection: %s", calls.Load(), name, got)
					return
				}
				calls.Add(1)
			}
		})
	}
	return calls, func() {
		cancel()
		group.Wait()
	}
}

// TestServiceChangesUnderLoad edits the service files of two hosts, one after the other, while a third host calls the default port.
func TestServiceChangesUnderLoad(t *testing.T) {
	t.Parallel()

	m := meshtest.Start(t, meshtest.Config{})
	first := m.Join("vm-a", meshtest.HostConfig{})
	second := m.Join("vm-b", meshtest.HostConfig{})
	caller := m.Join("vm-c", meshtest.HostConfig{})

	// On loopback, both hosts can use the same applications.
	web := first.Serve(meshtest.Respond("web"))
	admin := first.Serve(meshtest.Respond("admin"))
	single := func(protocol string) string { return fmt.Sprintf("port = %d\nprotocol = %q", web, protocol) }
	named := fmt.Sprintf("port \"web\" {\nport = %d\nprotocol = \"grpc\"\ndefault = true\n}\nport \"admin\" {\nport = %d\nprotocol = \"http\"\n}", web, admin)
	first.DefineService("api", single("tcp"))
	second.DefineService("api", single("tcp"))
	url := caller.DefineCaller("web", "api")
	m.Meshctl("intention", "allow", "web", "api")
	m.AwaitOutput("api default:tcp 2 2", "services")
	meshtest.AwaitResponse(t, caller.Client(&http.Transport{DisableKeepAlives: true}), url, "200 [] web")

	calls, stop := load(t, url, "web")
	defer stop()
	edit := func(host *meshtest.Host, body, want string) {
		t.Helper()
		host.DefineService("api", body)
		m.AwaitOutput("api "+want+" 2 2", "services")
		before := calls.Load()
		check.Eventually(t, "more calls", func() bool { return calls.Load() > before+30 || t.Failed() })
	}

	edit(first, single("http"), "default:auto(changing)")
	edit(second, single("http"), "default:http")
	edit(first, named, "default:http2(changing),admin:http(changing),web:grpc(changing)")
	edit(second, named, "admin:http,web:grpc")
	edit(first, single("tcp"), "admin:http(changing),web:grpc(changing),default:http(changing)")
	edit(second, single("tcp"), "default:http(changing)")
	m.AwaitOutput("meshctl service protocol api tcp --port default", "explain", "web", "api")
	m.MeshctlWait("service", "protocol", "api", "tcp")
	edit(second, single("tcp"), "default:tcp")
}
