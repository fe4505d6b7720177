package loopback_test

import (
	"fmt"
	"net/http"
	"net/url"
	"os"
	"path/filepath"
	"strings"
	"sync/atomic"
	"testing"

	"github.com/meshd/meshd/tests/interop/consultest"
	"github.com/meshd/meshd/tests/testutil/check"
	"github.com/meshd/meshd/tests/testutil/meshtest"
	"github.com/meshd/meshd/tests/testutil/ports"
)

func boot(hosts ...*meshtest.Host) {
	for _, host := range hosts {
		host.Agent.Start()
		host.Proxy.Start()
	}
}

// Only the site that shuts down has a WAN address, so the other site must keep dialing it.
func TestPeerMeshBootsBeforeItsServers(t *testing.T) {
	check.Long(t, "TestFeaturesSurviveOutages")
	t.Parallel()

	east := meshtest.Start(t, meshtest.Config{})
	west := east.StartPeer("west")
	eastHost := east.Join("vm-east", meshtest.HostConfig{})
	westHost := west.Join("vm-west", meshtest.HostConfig{})

	eastHost.DefineService("mesh-gateway", fmt.Sprintf("mesh_gateway { port = %d }", ports.Free(t)))
	westHost.DefineService("mesh-gateway",
		fmt.Sprintf("mesh_gateway {\nport = %d\nwan_address = \"%s:%[1]d\"\n}", ports.Free(t), westHost.Machine.Address))
	eastHost.RunService("api", meshtest.Respond("east"))
	westHost.RunService("api", meshtest.Respond("west"))

	const export = "export \"api\" { to = [%q] }\nintention \"%[1]s:web\" \"api\" { action = \"allow\" }"

	east.Apply(fmt.Sprintf(export, "west"))
	west.Apply(fmt.Sprintf(export, "home"))

	toWest := eastHost.DefineCaller("web", "west:api")
	toEast := westHost.DefineCaller("web", "home:api")
	client := eastHost.Client(&http.Transport{DisableKeepAlives: true})

	awaitCalls := func(when string) {
		t.Log(when)
		meshtest.AwaitResponse(t, client, toWest, "200 [] west")
		meshtest.AwaitResponse(t, client, toEast, "200 [] east")
	}

	hasFallback := func() bool {
		return strings.Contains(meshtest.Get(eastHost.AgentClient(), "http://localhost/v1/agent/debug/view"), "import:fallback")
	}

	shutDownWest := func() {
		westHost.Shutdown()
		check.Eventually(t, "east knows that the instance may return", hasFallback)
		check.Eventually(t, "calls fail fast", func() bool { return strings.Contains(meshtest.Get(client, toWest), "no-healthy-instance") })
	}

	awaitCalls("with everything running")
	shutDownWest()
	west.Servers[0].Stop()
	boot(westHost)
	awaitCalls("without the servers of the site that shut down")

	west.Servers[0].Start()
	west.AwaitCluster()
	west.AwaitOutput("passing", "instances", "api")
	check.Eventually(t, "the peering stream is back", func() bool { return !hasFallback() })
	shutDownWest()
	east.Servers[0].Kill()
	boot(westHost)
	awaitCalls("without the other site's servers")

	eastHost.Agent.Stop()
	westHost.Agent.Stop()
	awaitCalls("without the agents")
}

func TestConsulClientsBootBeforeServers(t *testing.T) {
	check.Long(t, "TestFeaturesSurviveOutages")
	t.Parallel()

	mesh := meshtest.Start(t, meshtest.Config{})
	token := filepath.Join(t.TempDir(), "token")
	check.NoError(t, os.WriteFile(token, []byte(mesh.Meshctl("token", "create", "--policy", "read-only")), 0o600))

	api, dns := ports.Address(t), ports.Address(t)
	caller := mesh.Join("caller", meshtest.HostConfig{AgentHCL: fmt.Sprintf(`
		consul_api {
			address            = %q
			default_token_file = %q
		}
		dns {
			addresses = [%q]
			forward   = "off"
			consul {}
		}`, api, token, dns)})

	client := caller.Client(&http.Transport{DisableKeepAlives: true})
	await := func(name string, listed bool) {
		t.Helper()

		check.Retry(t, fmt.Sprintf("%s is listed: %t", name, listed), func() error {
			health := meshtest.Get(client, "http://"+api+"/v1/health/service/"+name+"?stale&passing")
			if !strings.HasPrefix(health, "200 ") || strings.Contains(health, name) != listed {
				return fmt.Errorf("the API responds with %s", health)
			}

			for _, question := range []string{name + ".service.consul A", name + ".node.consul A"} {
				response := consultest.Dig(dns, question)
				if strings.HasPrefix(response, "127.") != listed {
					return fmt.Errorf("%s: %s", question, response)
				}
			}

			return nil
		})
	}

	hosts := map[string]*meshtest.Host{}

	for _, name := range []string{"billing", "retired"} {
		host := mesh.Join(name, meshtest.HostConfig{})
		host.DefineService(name, fmt.Sprintf("external = \"127.0.0.1\"\nport = %d", host.Serve(meshtest.Respond(name))))
		await(name, true)
		host.Shutdown()
		await(name, false)

		hosts[name] = host
	}

	mesh.Meshctl("drain", "retired")
	caller.Shutdown()
	mesh.Servers[0].Stop()

	boot(hosts["retired"], caller)
	await("billing", false)

	boot(hosts["billing"])
	await("billing", true)
	await("retired", false)
}

func TestRoleNamesWithoutServers(t *testing.T) {
	check.Long(t, "TestFeaturesSurviveOutages")
	t.Parallel()

	mesh := meshtest.Start(t, meshtest.Config{})
	caller := mesh.Join("caller", meshtest.HostConfig{})
	hosts := []*meshtest.Host{}

	var primary atomic.Value

	primary.Store("db-1")

	for _, name := range []string{"db-1", "db-2"} {
		host := mesh.Join(name, meshtest.HostConfig{})
		roleCheck := host.Serve(func(w http.ResponseWriter, _ *http.Request) {
			if primary.Load() != name {
				w.WriteHeader(http.StatusServiceUnavailable)
			}
		})

		host.DefineService("db", fmt.Sprintf(`
			port     = %d
			protocol = "http"
			check "primary" {
				http     = "http://127.0.0.1:%d"
				interval = "1s"
				role     = "primary"
			}`, host.Serve(meshtest.Respond(name)), roleCheck))
		mesh.AwaitOutput(name, "instances")

		hosts = append(hosts, host)
	}

	ingress, forward := ports.Free(t), ports.Free(t)
	caller.DefineService("edge", `gateway { address = "127.0.0.1" }`)
	caller.DefineService("batch", fmt.Sprintf("forward_proxy { port = %d }\nworkload { user = \"%d\" }", forward, os.Getuid()))
	mesh.AwaitOutput("edge", "services")
	mesh.Apply(fmt.Sprintf(`
		service_policy "db" {
			default_subset = "primary"
			role "primary" { exclusive = true }
		}
		gateway "edge" {
			listeners = [{ name = "db", port = %d, protocol = "http" }]
			site "db" {
				hosts   = ["*"]
				service = "db"
			}
		}
		intention "edge" "db" { action = "allow" }
		intention "batch" "db" { action = "allow" }`, ingress))

	proxyURL := &url.URL{Scheme: "http", Host: fmt.Sprint("127.0.0.1:", forward)}
	direct := caller.Client(&http.Transport{DisableKeepAlives: true})
	proxied := caller.Client(&http.Transport{DisableKeepAlives: true, Proxy: http.ProxyURL(proxyURL)})

	promote := func(name, when string) {
		t.Log(when)
		primary.Store(name)
		meshtest.AwaitResponse(t, direct, fmt.Sprint("http://127.0.0.1:", ingress), "200 [] "+name)
		meshtest.AwaitResponse(t, proxied, "http://primary.db.default.virtual.mesh", "200 [] "+name)
	}

	promote("db-1", "with everything running")

	hosts = append(hosts, caller)
	for _, host := range hosts {
		host.Shutdown()
	}

	mesh.Servers[0].Stop()
	boot(hosts...)
	promote("db-2", "after the hosts booted before the server")

	caller.Agent.Stop()
	promote("db-1", "without the caller's agent")
}
