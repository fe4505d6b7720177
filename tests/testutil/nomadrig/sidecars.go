package nomadrig

import (
	"context"
	"fmt"
	"net"
	"net/http"

	"github.com/hashicorp/consul/api"

	"github.com/meshd/meshd/tests/testutil/check"
	"github.com/meshd/meshd/tests/testutil/consulcmd"
	"github.com/meshd/meshd/tests/testutil/envoytest"
	"github.com/meshd/meshd/tests/testutil/machines"
)

// managementToken may do everything in the Consul of a ConsulHost.
const managementToken = "5d1c0a7e-3b64-4f29-8c57-e1f2a3b4c5d6"

// ConsulHost is a machine of a cluster that hasn't moved to meshd yet. Its Consul agent is real, and its ACLs deny by default.
type ConsulHost struct {
	*Host
	// Consul is the agent's process, and API is a client for it with a management token.
	Consul *machines.Process
	API    *api.Client

	consulProgram consulcmd.Program
	consulConfig  string
}

// WithConsul starts a Consul agent on h. On the cluster's own host, that is the server.
func (c *Cluster) WithConsul(h *Host) *ConsulHost {
	h.T.Helper()
	role := fmt.Sprintf("retry_join = [%q]", c.Address)
	if h == c.Host {
		role = "server = true\nbootstrap_expect = 1"
	}
	// The gossip settings keep a busy test machine from looking like a failed node.
	config := fmt.Sprintf(`
node_name = %q
data_dir  = %q
bind_addr = %q
connect { enabled = true }
ports { grpc = 8503, dns = -1 }
gossip_lan { probe_interval = "10s", probe_timeout = "5s" }
acl { enabled = true, default_policy = "deny", tokens { initial_management = %q, agent = %[4]q } }
%s`, h.Name, h.Path("consul"), h.Address, managementToken, role)
	h.Env = append(h.Env, "CONSUL_HTTP_TOKEN="+managementToken)
	ch := &ConsulHost{Host: h, API: check.Must(api.NewClient(&api.Config{
		Address: "127.0.0.1:8500", Token: managementToken,
		Transport: &http.Transport{MaxIdleConnsPerHost: 64, DialContext: func(_ context.Context, _, address string) (net.Conn, error) { return h.Dial(address) }},
	}))}
	ch.consulProgram = consulcmd.Require(h.T, consulcmd.Packaged)
	ch.consulConfig = config
	ch.StartConsul()
	return ch
}

// StartConsul starts the Consul agent, and waits until it can issue certificates.
func (h *ConsulHost) StartConsul() {
	h.T.Helper()
	h.Consul = h.Start("consul", h.consulProgram.Path, h.consulProgram.AgentArgs("-hcl", h.consulConfig)...)
	check.Retry(h.T, "Consul issues certificates on "+h.Name, func() error {
		_, _, err := h.API.Agent().ConnectCALeaf("probe", nil)
		return err
	})
}

// LeaveConsul stops the Consul agent gracefully.
func (h *ConsulHost) LeaveConsul() {
	h.T.Helper()
	h.Must("%s leave", h.consulProgram.Path)
	h.Consul.Stop(h.T, check.Timeout)
}

// EnvoyClient adds a Nomad client that runs Connect jobs on Consul, with a real Envoy in each sidecar task. Only the xDS server and
// Envoy's bootstrap configuration are stand-ins. The client's configuration is in the directory nomad.d.
func (c *Cluster) EnvoyClient(name string) *ConsulHost {
	c.T.Helper()
	h := c.WithConsul(c.NewHost(c.T, name))
	h.startDocker()
	h.Must(`mkdir envoy && cp %[1]s envoy/envoy && ldd %[1]s | grep -o '/[^ ]*' | xargs cp -L --parents -t envoy
		tar -C envoy -c . | docker import -c 'ENTRYPOINT ["/envoy"]' - envoy:1 && rm -r envoy`, envoytest.Program(c.T))
	xds, l := &http.Server{Handler: xdsStandIn{h.API}}, h.Listen("127.0.0.1:8502")
	go func() { _ = xds.Serve(l) }()
	c.T.Cleanup(func() { _ = xds.Close() })
	h.Write(bootstrapScript(), 0o755, "consul-cli", "consul")
	h.Write(fmt.Sprintf(`
name                 = %q
data_dir             = %q
disable_update_check = true
advertise {
  http = %q
  rpc  = %[3]q
  serf = %[3]q
}
client {
  enabled           = true
  servers           = [%q]
  network_interface = "eth0"
  cni_path          = "/opt/cni/bin:/usr/lib/cni"
  cpu_total_compute = 16000
  memory_total_mb   = 16000
  options           = { "fingerprint.denylist" = "env_aws,env_gce,env_azure,env_digitalocean" }
  meta { "connect.sidecar_image" = "envoy:1" }
}
consul {
  grpc_address     = "127.0.0.1:8502"
  client_auto_join = false
}
plugin "docker" {
  config {
    infra_image = "pause:1"
    gc { image = false }
  }
}`, name, h.Must("d=$(mktemp -d /run/n.XXXX); chmod 711 $d; echo $d"), h.Address, c.Address), 0o600, "nomad.d", "client.hcl")
	h.Write(fmt.Sprintf("consul { token = %q }", managementToken), 0o600, "nomad.d", "token.hcl")
	h.RestartNomad(false)
	return h
}

// RestartNomad starts the Nomad client again, and waits until it can run Connect jobs. With shim, meshd's consul program is first
// in its PATH.
func (h *ConsulHost) RestartNomad(shim bool) {
	h.T.Helper()
	if h.Nomad != nil {
		h.Nomad.Stop(h.T, check.Timeout)
	}
	path := h.Path("consul-cli")
	if shim {
		path = h.Path("shim") + ":" + path
	}
	h.Nomad = h.Start("nomad", "sh", "-c", `unset CONSUL_HTTP_TOKEN; PATH=$0:$PATH exec nomad agent -config nomad.d`, path)
	h.WaitFor("[ready true]", `nomad node status -self -t '[{{.Status}} {{(index .Drivers "docker").Healthy}}]'`)
}
