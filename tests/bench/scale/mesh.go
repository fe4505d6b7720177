package main

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"syscall"

	"github.com/meshd/meshd/agent/localapi"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/proxy/feed"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/tests/bench/agents"
)

const (
	adminSocket = "server/admin.sock"
	agentSocket = "/run/meshd/agent.sock"

	// The measured host's service "caller" reaches its service "echo" at callerPort. A new service reaches it at newPort.
	callerPort   = 9001
	newPort      = 9002
	echoResponse = "echo"

	newAgentDNS = "127.0.0.1:7454"
)

const serverConfig = `trust_domain = "scale.mesh"
bind         = "127.0.0.1"
data_dir     = "$dir/server"
`

const agentConfig = `node_name    = "measured"
advertise    = "127.0.0.1"
data_dir     = "$dir/agent"
services_dir = "$dir/services.d"
group        = "root"
join { token_file = "$dir/join.token" }
proxy { user = "root" }
containers { engines = [{ host = "unix://$dir/engine.sock" }] }
consul_api { default_token_file = "$dir/consul.token" }
dns {
  forward = "off"
  consul {}
}
`

// newAgentConfig is for a host that has just joined, and has neither services nor a proxy.
const newAgentConfig = `node_name    = "new-$n"
advertise    = "127.0.0.1"
data_dir     = "$dir/new/data"
services_dir = "$dir/new/services.d"
socket       = "/run/new/agent.sock"
group        = "root"
join { token_file = "$dir/new.token" }
metrics { address = "off" }
proxy {
  socket    = "/run/new/proxy.sock"
  user      = "root"
  mesh_port = 7444
}
consul_api {
  address            = "127.0.0.1:8501"
  default_token_file = "$dir/consul.token"
}
dns {
  addresses = ["` + newAgentDNS + `"]
  forward   = "off"
  consul {}
}
`

// localService has a TTL check, because the agent would otherwise be busy running checks during every measurement.
const localService = `service %q {
  id       = "local-%d"
  address  = %q
  port     = 8080
  protocol = "http"
  meta     = { version = "2.0.0" }
  check "ready" { ttl = "24h" }
  upstream %q { local_port = %d }
  upstream %q { local_port = %d }
}
`

const echoServices = `service "echo" {
  port     = 9000
  protocol = "http"
}
service "caller" {
  upstream "echo" { local_port = 9001 }
}
`

const baseManifest = `intention "*" "echo" { action = "allow" }
policy "consul-clients" {
  rules = [
    { kinds = ["service", "instance"], namespace = "*", name = "*", verbs = ["read", "write"] },
    { kinds = ["intention"], namespace = "*", name = "*", verbs = ["read"] },
    { kinds = ["node"], name = "*", verbs = ["read"] },
  ]
}
`

// startMesh starts a server, the simulated hosts, and the measured host. They run until ctx is done.
func (w *world) startMesh(ctx context.Context) error {
	w.vars["dir"] = w.Dir

	setup, cancel := context.WithTimeout(ctx, setupTimeout)
	defer cancel()

	return sequence{
		file("server.hcl", serverConfig),
		action((*world).startServer),
		eventually{api("GET /v1/readyz", "ready")},
		action(func(w *world, setup context.Context) error { return w.startFleet(ctx, setup) }),

		file("base.hcl", baseManifest),
		ctl("apply -f base.hcl", ""),
		api("POST /v1/tokens", `"secret": ?"(?P<secret>[^"]+)`).with(`{"policies": ["consul-clients"]}`),
		file("consul.token", "$secret"),
		joinToken("measured", "join.token"),
		file("agent.hcl", agentConfig),
		file("services.d/echo.hcl", echoServices),
		action((*world).startApplications),
		action((*world).startAgent),
		action((*world).startProxy),

		eventually{local("GET /v1/agent/status", `"local-0"`)},
		action((*world).passLocalChecks),
		slowly{registerApp()},
		slowly{action((*world).hostIsReady)},
		eventually{call{callerPort, http.StatusOK}},
		action((*world).writeManifests),
	}.run(setup, w)
}

func joinToken(node, path string) step {
	return sequence{
		api("POST /v1/join-tokens", `"token": ?"(?P<secret>[^"]+)`).with(`{"node": "` + node + `", "services": ["*"]}`),
		file(path, "$secret"),
	}
}

// registerApp registers the service whose heartbeats and health changes are measured.
func registerApp() step {
	return consul("PUT /v1/agent/service/register", "").with(`{"Name": "app", "Port": 9000, "Check": {"TTL": "24h", "Status": "passing"}}`)
}

func (w *world) startServer(context.Context) error {
	_, err := w.meter.start(roleServer, "server.log", filepath.Join(w.Bin, "meshd"), "server", "--config", w.path("server.hcl"))
	return err
}

func (w *world) startAgent(context.Context) (err error) {
	w.agent, err = w.meter.start(roleAgent, "agent.log", filepath.Join(w.Bin, "meshd"), "agent", "--config", w.path("agent.hcl"))
	return err
}

func (w *world) stopAgent(context.Context) error { return w.meter.stop(w.agent, syscall.SIGTERM) }

func (w *world) startProxy(context.Context) error {
	_, err := w.meter.start(roleProxy, "proxy.log", filepath.Join(w.Bin, "mesh-proxy"), "--state", w.path("proxy"))
	return err
}

// startFleet fills the mesh with simulated hosts, which run until ctx is done.
func (w *world) startFleet(ctx, setup context.Context) error {
	admin, err := client.New(client.Config{Address: "unix://" + w.path(adminSocket), Timeout: setupTimeout})
	if err != nil {
		return err
	}

	w.mesh = agents.NewMesh(w.size(), admin, []string{"127.0.0.1:7400"})
	if err := w.mesh.Join(setup); err != nil {
		return err
	}

	if err := w.mesh.Allow(setup); err != nil { // before the hosts connect, so that they don't receive each batch
		return err
	}

	w.fleet = w.mesh.Fleet()
	go w.fleet.Run(ctx) //nolint:errcheck // always nil
	if err := w.fleet.AwaitConnected(setup); err != nil {
		return err
	}
	if err := w.mesh.Register(setup, w.fleet); err != nil {
		return err
	}

	incident := func() agents.Incident { return agents.Incident{NoCalls: !w.traffic.Load()} }
	go w.mesh.ServeTraffic(ctx, w.fleet, incident, func(error) {}) // it reconnects, and the rows verify the traffic
	go w.fleet.SimulateProxies(ctx)

	return nil
}

// startApplications writes the measured host's service files, and serves their ports and the container engine's socket.
func (w *world) startApplications(context.Context) error {
	addresses := []string{"127.0.0.1:9000"}
	for i := range w.localServices() {
		addresses = append(addresses, localAddress(i)+":8080")

		text := fmt.Appendf(nil, localService, w.service(i), i, localAddress(i), w.callee(i, 0), 10000+2*i, w.callee(i, 1), 10001+2*i)
		if err := writeFile(fmt.Sprintf("services.d/local-%d.hcl", i), text); err != nil {
			return err
		}
	}

	echo := http.HandlerFunc(func(out http.ResponseWriter, _ *http.Request) { _, _ = io.WriteString(out, echoResponse) })
	for _, address := range addresses {
		if err := serve("tcp", address, echo); err != nil {
			return err
		}
	}

	w.engine = newStandInEngine()

	return errors.Join(os.MkdirAll(filepath.Dir(agentSocket), 0o755), serve("unix", "engine.sock", w.engine.handler()))
}

// serve serves HTTP until the process exits.
func serve(network, address string, handler http.Handler) error {
	listener, err := net.Listen(network, address)
	if err != nil {
		return err
	}
	go (&http.Server{Handler: handler, ReadHeaderTimeout: setupTimeout}).Serve(listener) //nolint:errcheck // its clients report a failure

	return nil
}

func (w *world) passLocalChecks(ctx context.Context) error {
	for i := range w.localServices() {
		if err := (eventually{reportCheck(fmt.Sprint("local-", i), "passing")}).run(ctx, w); err != nil {
			return err
		}
	}

	return nil
}

func reportCheck(instance, status string) request {
	return local("PUT /v1/agent/checks/"+instance+"/ready", "").with(`{"status": "` + status + `"}`).status(http.StatusNoContent)
}

func (w *world) agentStatus(ctx context.Context, api *http.Client) (status localapi.Status, err error) {
	req, err := http.NewRequestWithContext(ctx, http.MethodGet, "http://localhost/v1/agent/status", nil)
	if err != nil {
		return status, err
	}
	response, err := api.Do(req)
	if err != nil {
		return status, err
	}
	err = json.NewDecoder(response.Body).Decode(&status)

	return status, errors.Join(err, response.Body.Close())
}

// hostIsReady checks that all instances of the measured host are passing and registered, and that its proxy runs the latest plan.
func (w *world) hostIsReady(ctx context.Context) error {
	status, err := w.agentStatus(ctx, w.clients[agentAPI])
	if err != nil {
		return err
	}

	passing := 0
	for _, instance := range status.Instances {
		if strings.HasPrefix(instance.ID, "local-") && instance.Health == catalog.HealthPassing {
			passing++
		}
	}

	switch {
	case status.NotCalling() != "":
		return errors.New(status.NotCalling())
	case passing != w.localServices() || !status.Registration.Current:
		return fmt.Errorf("%d of %d instances are passing; registered: %t", passing, w.localServices(), status.Registration.Current)
	case !slices.ContainsFunc(status.Proxies, func(p feed.ProxyStatus) bool { return p.Applied == status.Plan }):
		return errors.New("the proxy doesn't have the latest plan")
	default:
		return nil
	}
}

// startNewAgent adds a host whose agent has never served a query.
func (w *world) startNewAgent(ctx context.Context) error {
	err := sequence{joinToken("new-$n", "new.token"), file("new/agent.hcl", newAgentConfig)}.run(ctx, w)
	if err := errors.Join(err, os.MkdirAll("/run/new", 0o755)); err != nil {
		return err
	}

	w.newAgent, err = w.meter.start(roleAgent, "new.log", filepath.Join(w.Bin, "meshd"), "agent", "--config", w.path("new/agent.hcl"))
	if err != nil {
		return err
	}

	api := clientOf("unix", "/run/new/agent.sock")
	defer api.CloseIdleConnections()

	return eventually{action(func(w *world, ctx context.Context) error {
		status, err := w.agentStatus(ctx, api)
		if err == nil && !status.Registration.Current {
			err = errors.New("the new agent isn't registered")
		}
		return err
	})}.run(ctx, w)
}

func (w *world) removeNewAgent(ctx context.Context) error {
	if err := w.meter.stop(w.newAgent, syscall.SIGKILL); err != nil {
		return err
	}
	return sequence{remove("new"), eventually{api("DELETE /v1/nodes/new-$n", "")}}.run(ctx, w)
}

// replaceInstance replaces an instance of $replaced on $node with one whose ID is $replacedID-$n.
func (w *world) replaceInstance(ctx context.Context) error {
	if w.Consul {
		return w.replaceConsulInstance(ctx)
	}
	return w.mesh.Redeploy(ctx, w.fleet, smallHost, w.serial)
}
