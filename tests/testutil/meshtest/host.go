package meshtest

import (
	"fmt"
	"net/http"
	"os"

	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/tests/testutil/check"
	"github.com/meshd/meshd/tests/testutil/machines"
	"github.com/meshd/meshd/tests/testutil/programs"
)

const proxyStateDir = "proxy"

// agentHCL has only settings that every release accepts.
const agentHCL = `
node_name    = %[1]q
data_dir     = "%[2]s/agent"
services_dir = "%[2]s/services.d"
socket       = "%[2]s/agent.sock"
join {
  token_file = "%[2]s/join.token"
}
proxy {
  socket = "%[2]s/proxy.sock"
%[3]s
}
`

// HostConfig describes a host. The zero value runs the checkout.
type HostConfig struct {
	// Agent and Proxy are the releases to start with.
	Agent, Proxy programs.Release
	// Services are the patterns of the services that the host may run. Nil means "*", and an empty slice means none.
	Services []string
	// JoinToken is an existing token to join with. Services is then ignored.
	JoinToken string
	// Servers are the servers that the agent's configuration lists. The default is all of them.
	Servers []*Server
	// Autodetect leaves the servers' addresses to the join token, and the host's own address to the agent.
	Autodetect bool
	// AgentHCL is appended to the agent's configuration file.
	AgentHCL string
	// ProxyHCL is added to that file's proxy block.
	ProxyHCL string
	// ProxyFlags are added to the proxy's command line.
	ProxyFlags []string
	// ProxyDescriptors limits the proxy's open files. Zero inherits the test's limit.
	ProxyDescriptors int
	// ProxyWrapper is a command that runs the proxy. See [Process.Wrapper].
	ProxyWrapper []string
}

// Host is a machine with an agent and a proxy.
type Host struct {
	Machine      *machines.Host
	Agent, Proxy *Process
	// MetricsURL is the proxy's Prometheus endpoint. Fetch it with [Host.Client].
	MetricsURL string

	mesh           *Mesh
	meshPort       uint16
	metricsAddress string
}

// Join adds a machine, and joins it to the mesh with [Mesh.JoinMachine].
func (m *Mesh) Join(name string, config HostConfig) *Host {
	m.t.Helper()
	return m.JoinMachine(m.AddMachine(name), config)
}

// JoinMachine starts an agent and a proxy on a machine, and waits until the servers know the proxy.
func (m *Mesh) JoinMachine(machine *machines.Host, config HostConfig) *Host {
	m.t.Helper()

	host := m.AddHost(machine, config)

	token := config.JoinToken
	if token == "" {
		token = m.CreateJoinToken(machine.Name, config.Services)
	}
	machine.Write(token, 0o600, "join.token")

	host.Agent.Start()
	host.Proxy.Start()

	host.Agent.await("reports its proxy", func() error { return m.findProxy(machine.Name) })
	return host
}

// AddHost configures an agent and a proxy on a machine, and doesn't start them. The agent expects a token in the file join.token.
func (m *Mesh) AddHost(machine *machines.Host, config HostConfig) *Host {
	m.t.Helper()
	keepLogs(machine)

	metrics := fmt.Sprint("127.0.0.1:", m.port(7491))
	host := &Host{Machine: machine, MetricsURL: "http://" + metrics + "/metrics", mesh: m, meshPort: m.port(7443), metricsAddress: metrics}

	host.Agent = m.newProcess(machine, "agent", programs.Meshd, config.Agent)
	host.Agent.args = []string{"agent", "--config", host.ConfigFile()}
	host.Agent.probe = func() error { return probeSocket(machine.Path("agent.sock")) }

	host.Proxy = m.newProcess(machine, "proxy", programs.MeshProxy, config.Proxy)
	host.Proxy.args = []string{"--feed", machine.Path("proxy.sock"), "--state", machine.Path(proxyStateDir)}
	host.Proxy.probe = host.probeProxy
	if !m.config.DefaultPorts {
		host.Proxy.args = append(host.Proxy.args, "--metrics", metrics)
	}
	host.Proxy.args = append(host.Proxy.args, config.ProxyFlags...)
	host.Proxy.Wrapper = config.ProxyWrapper
	if config.ProxyDescriptors > 0 {
		host.Proxy.Wrapper = append([]string{"prlimit", fmt.Sprint("--nofile=", config.ProxyDescriptors)}, config.ProxyWrapper...)
	}

	check.NoError(m.t, os.MkdirAll(machine.Path("services.d"), 0o755))
	host.Configure(config)
	return host
}

// Configure rewrites the agent's configuration file. It takes effect at the agent's next start.
func (h *Host) Configure(config HostConfig) {
	h.Machine.T.Helper()

	agent, proxy := config.AgentHCL, config.ProxyHCL
	if !h.mesh.config.DefaultPorts {
		agent += "\nmetrics { address = \"off\" }"
		proxy += fmt.Sprintf("\nmesh_address = %q\nmesh_port = %d\nmetrics = %q", h.Machine.Address, h.meshPort, h.metricsAddress)
	}
	if !config.Autodetect {
		agent += fmt.Sprintf("\nadvertise = %q\nservers = %s", h.Machine.Address, hclList(h.mesh.serverAddresses(config.Servers)))
	}

	h.Machine.Write(fmt.Sprintf(agentHCL, h.Machine.Name, h.Machine.Dir, proxy)+agent+"\n", 0o600, "agent.hcl")
}

// MeshAddress returns the address that other proxies connect to.
func (h *Host) MeshAddress() string { return fmt.Sprint(h.Machine.Address, ":", h.meshPort) }

// ConfigFile returns the path of the agent's configuration file.
func (h *Host) ConfigFile() string { return h.Machine.Path("agent.hcl") }

// serverAddresses returns the addresses that agents connect to. Nil stands for all servers.
func (m *Mesh) serverAddresses(servers []*Server) []string {
	if servers == nil {
		servers = m.Servers
	}

	var addresses []string
	for _, server := range servers {
		addresses = append(addresses, server.Address())
	}
	return addresses
}

// CreateJoinToken returns a token for a node that may run the services that match the patterns. Nil means "*".
func (m *Mesh) CreateJoinToken(node string, services []string) string {
	m.t.Helper()

	if services == nil {
		services = []string{"*"}
	}
	request := client.JoinTokenRequest{Node: node, Services: services}

	// An election can interrupt the request, and an unused token is harmless.
	var secret string
	check.Retry(m.t, "a join token is created", func() error {
		token, err := m.runningServers()[0].API.JoinToken(m.t.Context(), request)
		secret = token.Token
		return err
	})
	return secret
}

func (m *Mesh) findProxy(node string) error {
	status, err := m.runningServers()[0].API.Status(m.t.Context())
	if err != nil {
		return err
	}

	for _, proxy := range status.Proxies {
		if proxy.Node == node && proxy.Connected {
			return nil
		}
	}
	return fmt.Errorf("the servers list only %+v", status.Proxies)
}

// Run runs a program on the host, and returns its standard output. The program must succeed.
func (h *Host) Run(program string, args ...string) string {
	h.Machine.T.Helper()

	result := h.Machine.Run(program, args...)
	if result.Code != 0 {
		h.Machine.T.Fatalf("%s %q: exit code %d\n%s%s", program, args, result.Code, result.Stdout, result.Stderr)
	}
	return result.Stdout
}

func (h *Host) probeProxy() error {
	response, err := h.Client(&http.Transport{DisableKeepAlives: true}).Get(h.MetricsURL)
	if err != nil {
		return err
	}
	return response.Body.Close()
}
