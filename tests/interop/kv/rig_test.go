//go:build integration

// Package kv_test runs Consul's KV clients against three real Consul servers with ACLs, and no Consul client agent. It needs root.
package kv_test

import (
	"context"
	"fmt"
	"net"
	"net/http"
	"os"
	"strings"
	"testing"

	"github.com/hashicorp/consul/api"

	"github.com/meshd/meshd/tests/testutil/check"
	"github.com/meshd/meshd/tests/testutil/consulcmd"
	"github.com/meshd/meshd/tests/testutil/machines"
	"github.com/meshd/meshd/tests/testutil/nomadrig"
)

const rootToken = "0e3f5b1c-7a52-4c1d-9a0e-5d6c7b8a9f01"

func TestMain(m *testing.M) {
	if err := nomadrig.Setup(); err != nil {
		fmt.Fprintln(os.Stderr, "tests/interop/kv:", err)
		os.Exit(1) //nolint:forbidigo // TestMain is the main of a test
	}
	os.Exit(m.Run()) //nolint:forbidigo // likewise
}

type cluster struct {
	*nomadrig.Cluster
	servers []*consulServer
	root    *api.Client
}

type consulServer struct {
	*nomadrig.Host
	config  string
	process *machines.Process
}

func (s *consulServer) start() {
	consul := consulcmd.Require(s.T, consulcmd.Packaged)
	s.process = s.Start("consul", consul.Path, consul.AgentArgs("-hcl", s.config)...)
}

func newCluster(t *testing.T) *cluster {
	t.Helper()
	c := &cluster{Cluster: nomadrig.New(t, nomadrig.WorkloadIdentities)}
	for i := range 3 {
		c.servers = append(c.servers, &consulServer{Host: c.NewHost(t, fmt.Sprint("consul-", i))})
	}
	for _, s := range c.servers {
		s.config = fmt.Sprintf(`
			server = true
			bootstrap_expect = 3
			node_name = %q
			data_dir = "data"
			bind_addr = %q
			client_addr = "0.0.0.0"
			retry_join = [%s]
			acl { enabled = true, default_policy = "deny", tokens { initial_management = %q, agent = %[4]q } }
		`, s.Name, s.Address, c.addresses(""), rootToken)
		s.start()
	}
	c.root = sdk(c.Host, c.servers[0].Address, rootToken)
	c.awaitHealthy()
	for _, s := range c.servers { // ACLs start later
		c.WaitFor("global-management", fmt.Sprintf("curl -s -H 'X-Consul-Token: %s' %s:8500/v1/acl/policies", rootToken, s.Address))
	}
	return c
}

func (c *cluster) addresses(port string) string {
	var all []string
	for _, s := range c.servers {
		all = append(all, fmt.Sprintf("%q", s.Address+port))
	}
	return strings.Join(all, ", ")
}

// awaitHealthy waits until Consul can lose a server.
func (c *cluster) awaitHealthy() {
	c.T.Helper()
	c.WaitFor(`"FailureTolerance":1`, fmt.Sprintf("curl -s -H 'X-Consul-Token: %s' %s:8500/v1/operator/autopilot/health", rootToken, c.servers[0].Address))
}

func sdk(from *nomadrig.Host, address, token string) *api.Client {
	return check.Must(api.NewClient(&api.Config{Address: address + ":8500", Token: token, Transport: &http.Transport{
		DialContext: func(_ context.Context, _, address string) (net.Conn, error) { return from.Dial(address) },
	}}))
}

// token returns a Consul token with a new policy.
func (c *cluster) token(policy, rules string) string {
	c.T.Helper()
	_, _, err := c.root.ACL().PolicyCreate(&api.ACLPolicy{Name: policy, Rules: rules}, nil)
	check.NoError(c.T, err)
	token, _, err := c.root.ACL().TokenCreate(&api.ACLToken{Policies: []*api.ACLLink{{Name: policy}}}, nil)
	check.NoError(c.T, err)
	return token.SecretID
}

// host starts a meshd agent that is set up as in the guide. settings are added to agent.hcl.
func (c *cluster) host(name, settings string) *nomadrig.Host {
	c.T.Helper()
	h := c.NewHost(c.T, name)
	own := c.token(name, fmt.Sprintf(`node "%s-meshd" { policy = "write" } session "%[1]s-meshd" { policy = "write" }`, name))
	c.Join(h, fmt.Sprintf(`consul_api {
		default_token_file = %q
		kv {
			servers          = [%s]
			agent_token_file = %q
		}
	}
	%s`, h.Write(c.meshToken(), 0o600, "mesh.token"), c.addresses(":8500"), h.Write(own, 0o600, "consul.token"), settings))
	h.WaitFor("DebugConfig", "curl -s 127.0.0.1:8500/v1/agent/self")
	return h
}

func (c *cluster) meshToken() string { return c.Must("meshctl token create --policy nomad-clients") }

// powerOff makes a host silent, without closing its connections.
func powerOff(h *nomadrig.Host) { h.Must("ip link set eth0 down") }

func restartAgent(h *nomadrig.Host) {
	h.Agent.Kill()
	h.Agent.Launch()
	h.WaitFor("DebugConfig", "curl -s 127.0.0.1:8500/v1/agent/self")
}
