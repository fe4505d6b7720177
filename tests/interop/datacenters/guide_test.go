//go:build integration

package datacenters_test

import (
	"fmt"
	"os"
	"path/filepath"
	"strings"

	"github.com/hashicorp/consul/api"

	"github.com/meshd/meshd/tests/testutil/check"
	"github.com/meshd/meshd/tests/testutil/machines"
	"github.com/meshd/meshd/tests/testutil/meshtest"
	"github.com/meshd/meshd/tests/testutil/programs"
)

// This file has the steps of docs/guide/consul.md. The rig starts and stops processes instead of systemd and meshd join.

const bridgeHCL = `
catalog "consul" {
  token_file = %q
  connect {}
}`

const movedHostHCL = `
consul_api {
  datacenter         = %q
  default_token_file = %q
}
dns {
  addresses = ["127.0.0.1:7453", "127.0.0.1:8600"]
  consul {}
}`

// guideSnippet returns the code block of the guide whose first line is this comment.
func (s *site) guideSnippet(comment string) string {
	s.t.Helper()

	guide := check.Must(os.ReadFile(check.Must(programs.Root()) + "/docs/guide/consul.md"))
	_, rest, found := strings.Cut(string(guide), "\n# "+comment+"\n")
	if !found {
		s.t.Fatalf("the guide has no snippet for %s", comment)
	}

	snippet, _, _ := strings.Cut(rest, "```")
	return snippet
}

// operator returns the machine on which meshctl runs.
func (s *site) operator() *machines.Host { return s.mesh.Servers[0].Machine }

// importConsul imports the site's datacenter, verifies the result, and applies it.
func (s *site) importConsul() {
	s.t.Helper()

	for _, h := range append(s.clients(), s.consulServer) {
		check.NoError(s.t, os.CopyFS(s.operator().Path("hosts", h.Name), os.DirFS(h.Path("consul.d"))))
	}
	s.operator().Env = []string{"CONSUL_HTTP_TOKEN_FILE=" + s.operator().Write(managementToken, 0o600, "consul.token")}

	address := s.consulServer.Address + ":8500"
	s.t.Log(s.mesh.Meshctl("import", "consul", "--http-addr", address, "--files", "hosts", "--out", "imported"))
	s.t.Log(s.mesh.Meshctl("import", "consul", "--http-addr", address, "--files", "hosts", "--verify", "imported"))
	s.mesh.Meshctl("apply", "-f", "imported/peers.yaml")
	s.mesh.Meshctl("apply", "-f", "imported/mesh", "--set", "consul")
}

// startBridge starts the bridge and the mesh gateway.
func (s *site) startBridge() {
	s.t.Helper()

	acl := s.consulServer.consul.api.ACL()
	policy, _, err := acl.PolicyCreate(&api.ACLPolicy{Name: s.name + "-bridge", Rules: s.guideSnippet("bridge-policy.hcl, for Consul")}, nil)
	check.NoError(s.t, err)
	token, _, err := acl.TokenCreate(&api.ACLToken{Policies: []*api.ACLTokenPolicyLink{{ID: policy.ID}}}, nil)
	check.NoError(s.t, err)

	check.Retry(s.t, "Consul replicates the bridge's token", func() error {
		_, _, err := s.bridge.consul.api.Agent().ConnectCALeaf("api", &api.QueryOptions{Token: token.SecretID})
		return err
	})

	config := fmt.Sprintf(bridgeHCL, s.bridge.Write(token.SecretID, 0o600, "consul.token"))
	s.bridge.meshd = s.mesh.JoinMachine(s.bridge.Host, meshtest.HostConfig{AgentHCL: config})
	s.mesh.Meshctl("nodes", "allow", s.bridge.Name, "*")
	defineMeshGateway(s.bridge.meshd)

	for _, service := range s.backend.consul.services {
		s.mesh.AwaitOutput(service, "get", "instances")
	}
}

func defineMeshGateway(h *meshtest.Host) {
	h.DefineService("mesh-gateway", fmt.Sprintf("mesh_gateway {\nwan_address = \"%s:7444\"\n}", h.Machine.Address))
}

// move switches a host from Consul to the mesh.
func (s *site) move(h *host) {
	s.t.Helper()

	h.consul.leave()

	token := h.Write(s.mesh.Meshctl("token", "create", "--policy", "admin"), 0o600, "consul-api.token")
	h.meshd = s.mesh.JoinMachine(h.Host, meshtest.HostConfig{AgentHCL: fmt.Sprintf(movedHostHCL, s.name, token)})

	if len(h.consul.services) > 0 {
		imported := s.operator().Path("imported", "hosts", h.Name, "services.d")
		for _, file := range check.Must(os.ReadDir(imported)) {
			content := check.Must(os.ReadFile(filepath.Join(imported, file.Name())))
			h.Write(string(content), 0o600, "services.d", file.Name())
		}
	}
}

// moveBack switches a host from the mesh to Consul.
func (s *site) moveBack(h *host) {
	s.t.Helper()

	h.meshd.Shutdown()
	s.mesh.Meshctl("delete", "node", h.Name)

	h.consul.launch()
	h.consul.awaitReady()
}
