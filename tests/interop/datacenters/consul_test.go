//go:build integration

package datacenters_test

import (
	"context"
	"fmt"
	"net"
	"net/http"
	"strings"
	"syscall"

	"github.com/hashicorp/consul/api"

	"github.com/meshd/meshd/tests/testutil/check"
	"github.com/meshd/meshd/tests/testutil/consulcmd"
	"github.com/meshd/meshd/tests/testutil/machines"
)

// managementToken may do everything in both datacenters.
const managementToken = "7c2f4b1e-90ad-4e63-b5d8-3a6e1f0c9b27"

// consulHCL has gossip settings that keep a busy test machine from looking like a failed node.
const consulHCL = `
node_name          = %[1]q
datacenter         = %[2]q
primary_datacenter = "dc1"
data_dir           = %[3]q
bind_addr          = %[4]q
connect {
  enabled = true
}
gossip_lan {
  probe_interval = "10s"
  probe_timeout  = "5s"
}
acl {
  enabled                  = true
  default_policy           = "deny"
  enable_token_replication = true
  tokens {
    master      = %[5]q
    agent       = %[5]q
    default     = %[5]q
    replication = %[5]q
  }
}
`

const consulServerHCL = `
server           = true
bootstrap_expect = 1
client_addr      = "0.0.0.0"
retry_join_wan   = [%q]
performance {
  raft_multiplier = 1
}
`

// consulAgent is a real Consul agent and its sidecars.
//
// The sidecars are Consul's built-in proxy, because Consul 1.8.7 can't configure a current Envoy. That proxy uses real certificates
// and intentions, and calls other datacenters, but ignores service resolvers. So only callers that have moved can fail over.
type consulAgent struct {
	machine *machines.Host
	program consulcmd.Program
	api     *api.Client
	// services are the names of the services in consul.d, which all have a sidecar.
	services []string

	process  *machines.Process
	sidecars []*machines.Process
}

// newConsulAgent configures an agent, and doesn't start it.
func newConsulAgent(machine *machines.Host, program consulcmd.Program, datacenter, role string) *consulAgent {
	config := fmt.Sprintf(consulHCL, machine.Name, datacenter, machine.Path("consul"), machine.Address, managementToken)
	machine.Write(config+role+"\n", 0o600, "consul.d", "agent.hcl")

	client := check.Must(api.NewClient(&api.Config{
		Address:   "127.0.0.1:8500",
		Token:     managementToken,
		Transport: transportFrom(machine),
	}))
	return &consulAgent{machine: machine, program: program, api: client}
}

// transportFrom returns a transport that opens a connection from the machine for each request.
func transportFrom(machine *machines.Host) *http.Transport {
	dial := func(_ context.Context, _, address string) (net.Conn, error) { return machine.Dial(address) }
	return &http.Transport{DialContext: dial, DisableKeepAlives: true}
}

// defineService writes the definition of a service with a sidecar. fields are JSON members, and upstreams are JSON objects.
func (a *consulAgent) defineService(name, fields string, upstreams ...string) {
	const definition = `{"service": {"name": %q, %s, "connect": {"sidecar_service": {"proxy": {"upstreams": [%s]}}}}}`

	a.machine.Write(fmt.Sprintf(definition, name, fields, strings.Join(upstreams, ", ")), 0o600, "consul.d", name+".json")
	a.services = append(a.services, name)
}

func (a *consulAgent) launch() {
	args := a.program.AgentArgs("-config-dir", a.machine.Path("consul.d"))
	a.process = a.machine.Start("consul", a.program.Path, args...)
}

// awaitReady waits until the agent issues certificates, and then starts the sidecars.
func (a *consulAgent) awaitReady() {
	t := a.machine.T
	t.Helper()

	check.Retry(t, "Consul issues certificates on "+a.machine.Name, func() error {
		if !a.process.Running() {
			t.Fatalf("%s exited: %v", a.process.Name, a.process.Err())
		}
		_, _, err := a.api.Agent().ConnectCALeaf("probe", nil)
		return err
	})

	for _, service := range a.services {
		sidecar := a.machine.Start(service+"-sidecar", a.program.Path, "connect", "proxy", "-sidecar-for", service)
		a.sidecars = append(a.sidecars, sidecar)
	}
}

// leave stops the sidecars, and then the agent.
func (a *consulAgent) leave() {
	t := a.machine.T
	t.Helper()

	for _, sidecar := range a.sidecars {
		sidecar.Kill(syscall.SIGKILL)
	}
	a.sidecars = nil

	check.NoError(t, a.api.Agent().Leave())
	a.process.Stop(t, check.Timeout)
}
