//go:build integration

package ansible_test

import (
	"testing"

	"github.com/meshd/meshd/tests/testutil/check"
)

// TestExportedProposals turns on discovery with the role, and applies the variables that meshd service accept exports.
func TestExportedProposals(t *testing.T) {
	if !check.Full() {
		t.Skip("three more playbook runs: set FULL=1")
	}

	f := newFleet(t, current(t), build(t, "v1.0.0"), buildCollection(t, "v1.0.0"))
	f.boot("one")
	one := f.hosts["one"]
	one.Must("systemd-run --quiet --unit=files python3 -m http.server --directory /srv 8080")

	f.write("site.yml", oddPlaybook)
	f.write("inventory.yml", `all:
  hosts: {one: {ansible_host: `+one.Address+`}}
  vars:
    mesh_trust_domain: mesh.example.com
    mesh_package: "{{ lookup('ansible.builtin.fileglob', 'meshd_*.deb') }}"
    mesh_agent_settings: {discover: true}
  children: {mesh_servers: {hosts: {one: }}, mesh_hosts: {hosts: {one: }}}
`)
	f.must("ansible-galaxy collection install ./meshd-mesh-*.tar.gz")
	f.play("--inventory inventory.yml site.yml")

	const agentRole = "--inventory inventory.yml site.yml --skip-tags servers"
	f.write("host_vars/one.yml", one.Must("meshd service accept --export files=web"))
	f.play(agentRole)
	one.Must("meshctl capture status | grep 'web.*files.service.*captured' && systemctl cat files | grep 'capture hook'")
	one.Must("systemctl show --property After files | grep mesh-proxy.service")

	recaps, out := f.play(agentRole + " --check")
	if changed(recaps) != "" {
		t.Errorf("another run would change the host:\n%s", out)
	}
}
