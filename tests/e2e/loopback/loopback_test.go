package loopback_test

import (
	"io"
	"net/http"
	"strings"
	"sync/atomic"
	"testing"

	"github.com/meshd/meshd/tests/testutil/check"
	"github.com/meshd/meshd/tests/testutil/meshtest"
)

func TestMain(m *testing.M) { meshtest.Main(m) }

// TestDenyAllowDeny has web on one host call api on another, while an intention is created and deleted.
func TestDenyAllowDeny(t *testing.T) {
	t.Parallel()

	var served atomic.Int64
	m := meshtest.Start(t, meshtest.Config{})
	caller := m.Join("vm-a", meshtest.HostConfig{})
	url := caller.DefineCaller("web", "api") + "/hello"
	m.Join("vm-b", meshtest.HostConfig{}).RunService("api", func(w http.ResponseWriter, r *http.Request) {
		served.Add(1)
		_, _ = io.WriteString(w, r.Header.Get("X-Forwarded-Client-Cert"))
	})

	// The client keeps its connection, so each change has to apply to a connection that is already open.
	client := caller.Client(&http.Transport{})
	const (
		denied  = "403 [denied] "
		allowed = "200 [] By=spiffe://mesh.test/ns/default/svc/api;URI=spiffe://mesh.test/ns/default/svc/web"
	)

	check.Within(t, check.Timeout, "the first call is denied", func() string {
		if got := meshtest.Get(client, url); !strings.HasPrefix(got, denied) {
			return got
		}
		return ""
	})

	// With --wait, meshctl returns when the proxies enforce the change, but api's health may still be on its way.
	m.MeshctlWait("intention", "allow", "web", "api")
	if n := served.Load(); n != 0 {
		t.Errorf("api got %d requests before they were allowed", n)
	}
	meshtest.AwaitResponse(t, client, url, allowed)

	before := served.Load()
	m.MeshctlWait("intention", "delete", "web", "api")
	if got := meshtest.Get(client, url); !strings.HasPrefix(got, denied) || served.Load() != before {
		t.Errorf("after the intention was deleted: got %q, and api got %d more requests", got, served.Load()-before)
	}
}
