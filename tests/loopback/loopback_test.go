package loopback_test

import (
	"fmt"
	"io"
	"net/http"
	"net/http/httptest"
	"net/netip"
	"strings"
	"sync/atomic"
	"testing"

	"github.com/meshd/meshd/tests/check"
	"github.com/meshd/meshd/tests/ports"
)

// TestDenyAllowDeny has web on one host call api on another, while an intention is created and deleted.
func TestDenyAllowDeny(t *testing.T) {
	var served atomic.Int64
	api := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		served.Add(1)
		_, _ = io.WriteString(w, r.Header.Get("X-Forwarded-Client-Cert"))
	}))
	t.Cleanup(api.Close)
	upstream := ports.Free(t)
	m := startMesh(t)
	m.addHost("vm-a", "web", fmt.Sprintf(`upstream "api" { local_port = %d }`, upstream))
	m.addHost("vm-b", "api", fmt.Sprintf("port = %d\nprotocol = \"http\"", netip.MustParseAddrPort(api.Listener.Addr().String()).Port()))

	// The client keeps its connection, so each change has to apply to a connection that is already open.
	client := &http.Client{Transport: &http.Transport{}, Timeout: check.Timeout}
	t.Cleanup(client.CloseIdleConnections)
	url := fmt.Sprintf("http://127.0.0.1:%d/hello", upstream)
	const (
		denied  = "403 [denied] "
		allowed = "200 [] By=spiffe://mesh.test/ns/default/svc/api;URI=spiffe://mesh.test/ns/default/svc/web"
	)

	check.Within(t, check.Timeout, "the first call is denied", func() string {
		if got := get(client, url); !strings.HasPrefix(got, denied) {
			return got
		}
		return ""
	})

	// With --wait, meshctl returns when the proxies enforce the change, but api's health may still be on its way.
	m.meshctl("intention", "allow", "web", "api", "--wait", "--timeout", check.Timeout.String())
	if n := served.Load(); n != 0 {
		t.Errorf("api got %d requests before they were allowed", n)
	}
	check.Within(t, check.Timeout, "the call is allowed", func() string {
		if got := get(client, url); got != allowed {
			return got
		}
		return ""
	})

	before := served.Load()
	m.meshctl("intention", "delete", "web", "api", "--wait", "--timeout", check.Timeout.String())
	if got := get(client, url); !strings.HasPrefix(got, denied) || served.Load() != before {
		t.Errorf("after the intention was deleted: got %q, and api got %d more requests", got, served.Load()-before)
	}
}

// get returns the status, the mesh's error code and the body of a response, or the error.
func get(client *http.Client, url string) string {
	response, err := client.Get(url)
	if err != nil {
		return err.Error()
	}
	defer response.Body.Close() //nolint:errcheck // only read
	body, err := io.ReadAll(response.Body)
	if err != nil {
		return err.Error()
	}
	return fmt.Sprintf("%d [%s] %s", response.StatusCode, response.Header.Get("Mesh-Error"), body)
}
