//go:build integration

package e2e_test

import (
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/meshd/meshd/tests/testutil/check"
	"github.com/meshd/meshd/tests/testutil/leakscan"
	"github.com/meshd/meshd/tests/testutil/meshtest"
	"github.com/meshd/meshd/tests/testutil/programs"
)

// cluster is a mesh as seen from one of its servers.
type cluster struct {
	t      *testing.T
	net    *network
	mesh   *meshtest.Mesh
	server *host
	daemon *meshtest.Server

	// proxyHCL is added to the proxy block of each host that joins.
	proxyHCL string
}

// adminToken is the operator's own first token.
const adminToken = "e2e-admin-token-0123456789-0123456789"

func newCluster(t *testing.T) *cluster {
	t.Helper()
	return newNetwork(t).cluster(t, "srv", "mesh.example.com")
}

// cluster starts a mesh of one server in the network.
func (n *network) cluster(t *testing.T, server, trustDomain string) *cluster {
	t.Helper()
	c := n.prepareCluster(t, server, trustDomain)
	c.startServer()
	return c
}

// prepareCluster writes the files of a server that is ready to start.
func (n *network) prepareCluster(t *testing.T, server, trustDomain string) *cluster {
	t.Helper()

	mesh := meshtest.New(t, meshtest.Config{TrustDomain: trustDomain, BootstrapToken: adminToken, Programs: bin, DefaultPorts: true, AllowExits: true})
	return (&cluster{t: t, net: n, mesh: mesh}).prepareServer(server)
}

// prepareServer writes the files of another server of the same mesh.
func (c *cluster) prepareServer(name string) *cluster {
	c.t.Helper()

	server := c.net.host(c.t, name)
	return &cluster{t: c.t, net: c.net, mesh: c.mesh, server: server, daemon: c.mesh.AddServer(server.Host)}
}

// addServer starts another server, which joins this one.
func (c *cluster) addServer(name string) *cluster {
	c.t.Helper()

	other := c.prepareServer(name)
	other.daemon.Configure(fmt.Sprintf("retry_join = [%q]", c.server.Address))
	other.startServer()
	return other
}

// configure restarts the server with more settings.
func (c *cluster) configure(more string) {
	c.t.Helper()
	c.daemon.Stop()
	c.server.Write(readFile(c.t, c.daemon.ConfigFile())+more+"\n", 0o600, "server.hcl")
	c.startServer()
}

// startServer starts the server and waits until it answers.
func (c *cluster) startServer() {
	c.t.Helper()
	c.daemon.Launch()
	c.server.keepMetrics(c.daemon.Process.Process, "--unix-socket", c.server.Path("server.sock"), "http://server/v1/metrics")
	check.Within(c.t, check.Timeout, "the server answers", func() string {
		if r := c.server.Run("meshctl", "--addr", c.admin(), "get", "nodes"); r.Code != 0 {
			return r.Stderr + tail(c.daemon.Log, 5)
		}
		return ""
	})
}

func (c *cluster) admin() string { return c.daemon.AdminAddress() }

// meshctl runs a command on the server and demands an exit code.
func (c *cluster) meshctl(code int, args ...string) result {
	c.t.Helper()
	r := c.server.Run("env", append([]string{"MESH_ADDR=" + c.admin(), filepath.Join(bin, "meshctl")}, args...)...)
	if r.Code != code {
		c.t.Fatalf("meshctl %s: exit %d, want %d\n%s%s", strings.Join(args, " "), r.Code, code, r.Stdout, r.Stderr)
	}
	return r
}

// member is a host with an agent and a proxy.
type member struct {
	*host
	cluster      *cluster
	agentConfig  string
	agent, proxy *meshtest.Process
	dropped      atomic.Int32 // requests that an application of member.side processed without responding
}

// join makes a host, gives it a token for the services and starts its daemons.
func (c *cluster) join(name, services string) *member {
	c.t.Helper()
	m := c.prepare(name)
	m.Write(c.token(name, services), 0o600, "join.token")
	m.startAgent()
	m.startProxy()
	return m
}

// token makes a join token.
func (c *cluster) token(node, services string) string {
	c.t.Helper()
	args := []string{"token", "join", "--node", node}
	if services != "" {
		args = append(args, "--services", services)
	}
	token := c.meshctl(0, args...).Stdout
	c.net.secrets = append(c.net.secrets, leakscan.Secret{Name: "a join token", Value: []byte(token)})
	return token
}

// prepare makes a host that is ready to join.
func (c *cluster) prepare(name string) *member {
	c.t.Helper()

	machine := c.net.host(c.t, name)
	rig := c.mesh.AddHost(machine.Host, meshtest.HostConfig{
		Servers:  []*meshtest.Server{c.daemon},
		AgentHCL: fmt.Sprintf("metrics { address = \"%s:7490\" }", machine.Address),
		ProxyHCL: c.proxyHCL,
	})

	side := map[string]programs.Side{"vm-a": programs.Caller, "vm-b": programs.Destination}[name]
	rig.Proxy.Executable = check.Must(programs.Proxy(side, rig.Proxy.Executable))
	return &member{host: machine, cluster: c, agentConfig: rig.ConfigFile(), agent: rig.Agent, proxy: rig.Proxy}
}

func (m *member) startAgent() {
	m.T.Helper()
	m.agent.Launch()
	m.keepMetrics(m.agent.Process, "http://127.0.0.1:7490/metrics")
}

func (m *member) startProxy() {
	m.T.Helper()
	m.proxy.Launch()
	m.keepMetrics(m.proxy.Process, "http://127.0.0.1:7491/metrics")
}

// define writes a file of services.d.
func (m *member) define(file, content string) { m.Write(content, 0o644, "services.d", file) }

// curl sends a request from the host and returns status, headers and body.
func (h *host) curl(args ...string) (status string, headers map[string]string, body string) {
	h.T.Helper()
	head := h.Path("curl.head")
	r := h.Run("curl", append([]string{"--silent", "--show-error", "--max-time", "60", "--path-as-is", "-D", head}, args...)...)
	if r.Code != 0 {
		return fmt.Sprintf("curl exit %d: %s", r.Code, strings.TrimSpace(r.Stderr)), nil, ""
	}
	data, err := os.ReadFile(head)
	if err != nil {
		h.T.Fatal(err)
	}
	lines := strings.Split(strings.ReplaceAll(string(data), "\r", ""), "\n")
	headers = map[string]string{}
	for _, line := range lines {
		if fields := strings.Fields(line); strings.HasPrefix(line, "HTTP/") && len(fields) > 1 {
			status, headers = fields[1], map[string]string{}
		} else if k, v, ok := strings.Cut(line, ": "); ok {
			headers[strings.ToLower(k)] = v
		}
	}
	return status, headers, r.Stdout
}

// answers waits until a URL gives a status from the host.
func (h *host) answers(want string, args ...string) time.Duration {
	h.T.Helper()
	return check.Within(h.T, check.Timeout, fmt.Sprintf("curl %v gives %s", args, want), func() string {
		if status, headers, _ := h.curl(append([]string{"--max-time", "10"}, args...)...); status != want {
			return fmt.Sprintf("%s (mesh-error %q)", status, headers["mesh-error"])
		}
		return ""
	})
}
