package consultest

import (
	"encoding/json"
	"fmt"
	"os/exec"
	"slices"
	"strings"
	"testing"

	"github.com/hashicorp/consul/api"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/cmd/meshctl/consulimport"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/tests/testutil/machines"
	"github.com/meshd/meshd/tests/testutil/meshtest"
	"github.com/meshd/meshd/tests/testutil/programs"
)

// Mesh is a mesh with one server, whose hosts serve the Consul API.
type Mesh struct {
	*meshtest.Mesh
	Server *meshtest.Server
	Admin  *client.Client

	meshctl string
}

// NewMesh starts a mesh on [IP]. settings are added to its server.hcl.
func NewMesh(t *testing.T, settings ...string) *Mesh {
	t.Helper()
	return StartMesh(t, meshtest.Config{ServerHCL: func(*machines.Host) string { return strings.Join(settings, "\n") }})
}

// StartMesh is like [NewMesh], with any configuration.
func StartMesh(t *testing.T, config meshtest.Config) *Mesh {
	t.Helper()

	config.LoopbackAddress = IP()
	mesh := meshtest.Start(t, config)
	server := mesh.Servers[0]
	failOnPanic(t, server.LogFile())

	return &Mesh{Mesh: mesh, Server: server, Admin: server.API, meshctl: meshtest.Program(t, programs.Meshctl)}
}

// StartServer starts the stopped server, and waits until it serves requests.
func (m *Mesh) StartServer() {
	m.Server.Machine.T.Helper()
	m.Server.Start()
	m.AwaitCluster()
}

// Ctl runs meshctl in the test's directory and environment, and returns all that it printed.
func (m *Mesh) Ctl(args ...string) (string, error) {
	cmd := exec.Command(m.meshctl, args...)
	cmd.Env = append(cmd.Environ(), "MESH_ADDR="+m.Server.AdminAddress())
	out, err := cmd.CombinedOutput()
	if err != nil {
		err = fmt.Errorf("meshctl %v: %w\n%s", args, err, out)
	}
	return string(out), err
}

// Import runs an import command with --out, and accepts the differences for which it refuses to write the output. It
// returns the JSON that the command printed.
func (m *Mesh) Import(t *testing.T, command ...string) string {
	t.Helper()

	command = slices.Concat(command, []string{"-o", "json"})

	result := m.Server.Meshctl(command...)
	if result.Code == 0 {
		return result.Stdout
	}

	var verdict consulimport.Verdict
	if err := json.Unmarshal([]byte(result.Stdout), &verdict); err != nil {
		t.Fatalf("meshctl %v: exit code %d\n%s", command, result.Code, result.Stderr)
	}

	for _, difference := range verdict.Unsafe() {
		command = append(command, "--accept", difference.Name)
	}

	return m.Meshctl(command...)
}

// Token returns a new one.
func (m *Mesh) Token(t *testing.T, policy string) client.NewToken {
	t.Helper()
	token, err := m.Admin.CreateToken(t.Context(), client.TokenRequest{Policies: []string{policy}})
	Check(t, err)
	return token
}

// Health returns a function that lists the instances of a service as "ID=HEALTH".
func (m *Mesh) Health(t *testing.T, service string) func() string {
	t.Helper()
	return func() string {
		list, err := m.Admin.List(t.Context(), client.KindInstance, client.Selection{Prefix: service})
		Check(t, err)
		var all []string
		for _, item := range list.Items {
			var status catalog.InstanceStatus
			Check(t, json.Unmarshal(item.Status, &status))
			all = append(all, item.Ref.Parts[3]+"="+string(status.Health))
		}
		return strings.Join(all, " ")
	}
}

// Host is a host that serves the Consul API.
type Host struct {
	*meshtest.Host
	// API is the address of its Consul API.
	API string
}

// Join starts a host that may run services. inAPI is added to its consul_api block, and rest to its agent.hcl.
func (m *Mesh) Join(t *testing.T, name, inAPI, rest string, services ...string) *Host {
	t.Helper()
	return m.JoinWith(t, name, inAPI, meshtest.HostConfig{AgentHCL: rest, Services: append([]string{}, services...)})
}

// JoinWith is like [Mesh.Join], with any configuration.
func (m *Mesh) JoinWith(t *testing.T, name, inAPI string, config meshtest.HostConfig) *Host {
	t.Helper()

	address := At(Port())
	config.AgentHCL += fmt.Sprintf("\nlog_level = \"debug\"\nconsul_api {\naddress = %q\n%s\n}", address, inAPI)

	h := &Host{Host: m.Mesh.Join(name, config), API: address}
	failOnPanic(t, h.Agent.LogFile())
	failOnPanic(t, h.Proxy.LogFile())
	h.awaitServer()
	return h
}

// StartAgent starts the stopped agent, and waits until its Consul API lists a server.
func (h *Host) StartAgent() {
	h.Machine.T.Helper()
	h.Agent.Start()
	h.awaitServer()
}

func (h *Host) awaitServer() {
	h.Machine.T.Helper()
	Eventually(h.Machine.T, `["`, func() string { return Get(h.API + "/v1/status/peers")[:2] })
}

// Define writes the host's one service file.
func (h *Host) Define(t *testing.T, format string, args ...any) {
	t.Helper()
	h.Machine.Write(fmt.Sprintf(format, args...), 0o600, "services.d", "all.hcl")
}

// SDK returns Consul's own client.
func SDK(t *testing.T, address, token string) *api.Client {
	t.Helper()
	c, err := api.NewClient(&api.Config{Address: address, Token: token})
	Check(t, err)
	return c
}
