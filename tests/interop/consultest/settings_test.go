//go:build integration

package consultest_test

import (
	"context"
	"fmt"
	"net/http"
	"net/http/httptest"
	"net/netip"
	"strings"
	"sync"
	"testing"

	"github.com/hashicorp/consul/api"

	ct "github.com/meshd/meshd/tests/interop/consultest"
	"github.com/meshd/meshd/tests/testutil/check"
)

func sidecarOf(proxy api.AgentServiceConnectProxyConfig) *api.AgentServiceConnect {
	return &api.AgentServiceConnect{SidecarService: &api.AgentServiceRegistration{Proxy: &proxy}}
}

func TestRegisteredLimitsAdmitEnvoysQueue(t *testing.T) {
	t.Parallel()

	const connections, pending = 2, 4

	arrived, release := make(chan string, connections+pending), make(chan struct{})
	app := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if r.URL.Path == "/hold" {
			arrived <- "arrived"
			<-release
		}

		_, _ = w.Write([]byte("api"))
	}))
	t.Cleanup(app.Close)

	m := ct.NewMesh(t)
	m.Apply(`intention "web" "api" { action = "allow" }`)

	h := m.Join(t, "a", "", "", "*")
	agent := ct.SDK(t, h.API, m.Token(t, "admin").Secret).Agent()
	port := ct.Port()

	// The caller comes first, so the destination's protocol is unknown when it registers.
	ct.Check(t, agent.ServiceRegister(&api.AgentServiceRegistration{
		Name: "web", Connect: sidecarOf(api.AgentServiceConnectProxyConfig{Upstreams: []api.Upstream{{
			DestinationName: "api", LocalBindAddress: ct.IP(), LocalBindPort: int(port),
			Config: map[string]any{"limits": map[string]int{"max_connections": connections, "max_pending_requests": pending}},
		}}}),
	}))
	ct.Check(t, agent.ServiceRegister(&api.AgentServiceRegistration{
		Name: "api", Port: int(netip.MustParseAddrPort(app.Listener.Addr().String()).Port()),
		Connect: sidecarOf(api.AgentServiceConnectProxyConfig{Config: map[string]any{"protocol": "http"}}),
	}))
	ct.Eventually(t, "api", func() string { return ct.Get(ct.At(port)) })

	var calls sync.WaitGroup

	defer calls.Wait()
	defer close(release)

	for n := range connections + pending {
		response := make(chan string, 1)
		calls.Go(func() { response <- ct.Get(ct.At(port) + "/hold") })

		select {
		case <-arrived:
		case got := <-response:
			t.Fatalf("request %d: %s", n+1, got)
		}
	}

	if got, _ := ct.Call(t, ct.At(port), "", "GET /"); !strings.HasPrefix(got, "503") {
		t.Errorf("a request beyond the queue got %s", got)
	}
}

func TestSidecarServesAnotherName(t *testing.T) {
	t.Parallel()

	m := ct.NewMesh(t)
	m.Apply(`intention "web" "api" { action = "allow" }`)

	token, dns := m.Token(t, "admin").Secret, ct.At(ct.Port())
	settings := fmt.Sprintf("dns {\n addresses = [%q]\n consul { token_file = %q }\n}", dns, ct.File(t, "token", token))
	h := m.Join(t, "a", "", settings, "web", "api", "api-v2")
	admin, port := ct.SDK(t, h.API, token), ct.Port()

	listed := func(query func(string, string, *api.QueryOptions) ([]*api.CatalogService, *api.QueryMeta, error)) string {
		var all []string

		for _, name := range []string{"api", "api-v2", "db"} {
			rows, _, err := query(name, "", nil)
			ct.Check(t, err)

			for _, row := range rows {
				all = append(all, name+"="+row.ServiceName+"/"+row.ServiceID)
			}
		}

		return strings.Join(all, " ")
	}

	_, empty, err := admin.Catalog().Service("api-v2", "", nil)
	ct.Check(t, err)

	var watch sync.WaitGroup

	defer watch.Wait()

	watch.Go(func() {
		ctx, cancel := context.WithTimeout(t.Context(), check.Timeout)
		defer cancel()

		options := (&api.QueryOptions{WaitIndex: empty.LastIndex, WaitTime: 2 * check.Timeout}).WithContext(ctx)
		for rows := []*api.CatalogService(nil); len(rows) == 0; {
			var meta *api.QueryMeta

			if rows, meta, err = admin.Catalog().Service("api-v2", "", options); err != nil {
				t.Errorf("a blocking query for the application's name: %v", err)
				return
			}

			options.WaitIndex = meta.LastIndex
		}
	})

	app := ct.Service(t, "api-v2", "v2")
	app.Connect = sidecarOf(api.AgentServiceConnectProxyConfig{DestinationServiceName: "api"})
	ct.Check(t, admin.Agent().ServiceRegister(app))
	ct.Check(t, admin.Agent().ServiceRegister(&api.AgentServiceRegistration{
		Name: "web", Connect: sidecarOf(api.AgentServiceConnectProxyConfig{Upstreams: []api.Upstream{
			{DestinationName: "api", LocalBindAddress: ct.IP(), LocalBindPort: int(port)},
		}}),
	}))

	ct.Eventually(t, "v2", func() string { return ct.Get(ct.At(port)) })
	ct.Eventually(t, "api-v2=api-v2/v2", func() string { return listed(admin.Catalog().Service) })
	ct.Eventually(t, "api=api-v2-sidecar-proxy/v2-sidecar-proxy", func() string { return listed(admin.Catalog().Connect) })
	ct.Eventually(t, "127.0.0.1", func() string { return ct.Dig(dns, "api-v2.service.consul A") })
	ct.Eventually(t, "NXDOMAIN", func() string { return ct.Dig(dns, "api.service.consul A") })

	// A host can't list an instance under a name that it isn't allowed to run.
	app.Name = "db"
	has(t, admin.Agent().ServiceRegister(app), "403")

	h.Define(t, `service "api" {
		id   = "file"
		port = %d
		meta = { "consul.application" = "db" }
	}`, ct.App(t, "file"))
	ct.Eventually(t, "api=api/api:file api-v2=api-v2/v2", func() string { return listed(admin.Catalog().Service) })
}
