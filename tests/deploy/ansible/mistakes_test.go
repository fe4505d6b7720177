//go:build integration

package ansible_test

import (
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/meshd/meshd/tests/testutil/check"
	"github.com/meshd/meshd/tests/testutil/machines"
	"github.com/meshd/meshd/tests/testutil/programs"
)

// TestMistakes runs the Python tests of the modules and plugins against a real server.
func TestMistakes(t *testing.T) {
	t.Parallel()
	bin := t.TempDir()
	if err := programs.Install(bin, programs.Meshd); err != nil {
		t.Fatal(err)
	}
	host := machines.NewLocalNetwork(t, bin).Host(t, "srv")
	config := host.Write(fmt.Sprintf("trust_domain = \"mesh.example.com\"\ndata_dir = %q\n", host.Path("data")), 0o600, "server.hcl")
	host.Start("server", filepath.Join(bin, "meshd"), "server", "--config", config)
	socket := host.Path("data", "admin.sock")
	check.Within(t, check.Timeout, "the server listens", func() string {
		if _, err := os.Stat(socket); err != nil {
			return err.Error()
		}
		return ""
	})

	tests, err := filepath.Abs("testdata/mistakes.py")
	if err != nil {
		t.Fatal(err)
	}
	collections := t.TempDir()
	cmd := host.Command(t.Context(), "sh", "-c", `mkdir -p "$1/ansible_collections/meshd/mesh" && tar -xzf "$2" -C "$1/ansible_collections/meshd/mesh" &&
PYTHONPATH=$1 ANSIBLE_COLLECTIONS_PATH=$1 HOME=$1 MESH_ADDR=unix://$3 /usr/bin/python3 -B "$4"`,
		"sh", collections, buildCollection(t, "v1.0.0"), socket, tests)
	if out, err := cmd.CombinedOutput(); err != nil {
		t.Errorf("%v\n%s", err, out)
	}
}

// mistakenInventory gives the machines of TestOddInventory more names, each with one mistake. TWO is the node app-2, and
// THREE has not joined.
const mistakenInventory = `mistakes:
  vars: {mesh_package: ""}
  hosts:
    clash: {ansible_host: THREE, mesh_node_name: web-01, mesh_services: [{name: reports}]}
    twin.dc1: {ansible_host: THREE}
    twin.dc2: {ansible_host: THREE}
    lost: {ansible_host: THREE, mesh_servers_group: mesh_sevrers}
    renamed: {ansible_host: TWO}
    app-2.narrow: {ansible_host: TWO, mesh_services: [{name: app, port: 8080}], mesh_node_services: [ap]}
    app-2.nomad: {ansible_host: TWO, mesh_services: [{name: app, port: 8080}], mesh_nomad_client: true, mesh_allowed_services: [jobs]}
    app-2.field: {ansible_host: TWO, mesh_services: [{name: other, prot: 8080}], mesh_agent_settings: {zone: a}}
    app-2.namespace: {ansible_host: TWO, mesh_services: [{name: ledger, namespace: billing, port: 8080}]}
    app-2.unset: {ansible_host: TWO, mesh_servcies: []}
`

// testRoleMistakes runs the agent role with ordinary mistakes, all in one play. None of them may change anything.
func (f *fleet) testRoleMistakes(t *testing.T) {
	f.write("mistakes.yml", strings.NewReplacer(
		"TWO", f.hosts["two"].Address, "THREE", f.hosts["three"].Address,
	).Replace(mistakenInventory))
	f.write("agents.yml", "- {hosts: mistakes, gather_facts: false, roles: [meshd.mesh.agent]}\n")
	out, _ := f.try("ansible-playbook --inventory odd.yml --inventory mistakes.yml agents.yml")
	got := recaps(t, out)
	if names := changed(got); names != "" {
		t.Errorf("mistakes changed %s", names)
	}
	for host, want := range map[string]string{
		"clash":           "Another machine has joined the mesh as web-01",
		"twin.dc1":        "twin.dc1 and twin.dc2 have the same node name",
		"twin.dc2":        "twin.dc1 and twin.dc2 have the same node name",
		"lost":            "no group named mesh_sevrers",
		"renamed":         "This host joined the mesh as app-2",
		"app-2.narrow":    "mesh_node_services allows only ap.",
		"app-2.nomad":     "mesh_node_services allows only jobs.",
		"app-2.field":     "ansible.hcl:3: prot: no such field",
		"app-2.namespace": "namespace billing, which does not exist",
		"app-2.unset":     "Did you mean mesh_services?",
	} {
		if !strings.Contains(out, want) || got[host].failed == 0 {
			t.Errorf("%s: %+v, want a message with %q", host, got[host], want)
		}
	}
	if t.Failed() {
		t.Log(out)
	}
}
