//go:build integration

package ansible_test

import (
	"fmt"
	"strings"
	"testing"

	"github.com/meshd/meshd/tests/testutil/check"
)

// oddInventory is one that grew: names with domains, capitals and underscores, a server that
// is a host, too, a host that is gone, and a user who has to become root.
const oddInventory = `all:
  vars:
    mesh_trust_domain: mesh.example.com
    mesh_package: "{{ lookup('ansible.builtin.fileglob', 'meshd_*.deb') }}"
    ansible_user: admin
    ansible_become: true
    ansible_become_method: su
  children:
    mesh_servers:
      hosts:
        Web_01.example.com: {ansible_host: ONE}
    mesh_hosts:
      hosts:
        Web_01.example.com: {mesh_services: {web: {port: 8080, protocol: http}}}
        app_2.example.com: {ansible_host: TWO, mesh_services: [{name: app, port: 8080}]}
        gone: {ansible_host: 10.77.0.250}
`

const oddPlaybook = `- hosts: mesh_servers
  gather_facts: false
  roles: [meshd.mesh.server]
  tags: [servers]
- hosts: mesh_hosts
  gather_facts: false
  roles: [meshd.mesh.agent]
`

// TestOddInventory makes a mesh with a current Ansible, makes mistakes, and grows the mesh.
func TestOddInventory(t *testing.T) {
	f := newFleet(t, current(t), build(t, "v1.0.0"), buildCollection(t, "v1.0.0"))
	f.boot("one", "two", "three")
	for _, name := range []string{"one", "two"} {
		f.app(name, 8080)
	}
	for _, d := range f.hosts {
		d.Must(`rm -f /run/nologin && useradd --create-home admin &&
install -D --owner admin --mode 0600 /mnt/authorized_keys /home/admin/.ssh/authorized_keys && chown admin /home/admin/.ssh &&
sed -i '1i auth sufficient pam_wheel.so trust group=admin' /etc/pam.d/su`)
	}
	inventory := strings.NewReplacer("ONE", f.hosts["one"].Address, "TWO", f.hosts["two"].Address).Replace(oddInventory)
	f.write("odd.yml", inventory)
	f.write("site.yml", oddPlaybook)
	f.must("ansible-galaxy collection install ./meshd-mesh-*.tar.gz")

	// The others do not mind that one can't be reached. No secret is shown, however much is.
	out, err := f.try("ansible-playbook --inventory odd.yml site.yml -vvv")
	got := recaps(t, out)
	if err == nil || got["gone"].unreachable != 1 || got["Web_01.example.com"].failed+got["app_2.example.com"].failed > 0 {
		t.Fatalf("%v: %v\n%s", err, got, out)
	}
	if strings.Contains(out, f.hosts["one"].Must("cat /etc/meshd/cluster.key")) || strings.Contains(out, "mesh1.") {
		t.Error("the output has the cluster key or a join token")
	}
	if nodes := f.hosts["one"].Must("meshctl nodes -o name"); nodes != "node/app-2\nnode/web-01" {
		t.Errorf("the nodes are %s", nodes)
	}

	t.Run("mistakes", f.testRoleMistakes)
	for _, tt := range []struct{ on, before, arguments, want string }{
		{"two", "true", "--limit mesh_servers -e mesh_cluster_key=another", "The role never replaces a key"},
		{"two", "true", "--limit mesh_servers -e mesh_trust_domain=mesh.exmaple.com", "this server belongs to mesh.example.com"},
		{"two", "systemctl stop meshd-agent && rm -r /var/lib/meshd/agent", "--limit app_2.example.com", "Another machine has joined the mesh as app-2"},
		{"one", "systemctl stop meshd-server", "--limit app_2.example.com", "the server on this host is not running"},
	} {
		f.hosts[tt.on].Must(tt.before)
		if out, err := f.try("ansible-playbook --inventory odd.yml site.yml " + tt.arguments); err == nil || !strings.Contains(out, tt.want) {
			t.Errorf("%v, want an error with %q:\n%s", err, tt.want, out)
		}
	}

	// Two servers are added, a host is installed anew, and another one runs nothing any more.
	f.hosts["one"].Must("systemctl start meshd-server")
	started := f.hosts["one"].Must("systemctl show --value --property ExecMainStartTimestamp meshd-server")
	f.write("odd.yml", strings.NewReplacer(
		"    mesh_hosts:\n", fmt.Sprintf("        app_2.example.com:\n        three: {ansible_host: %s}\n    mesh_hosts:\n", f.hosts["three"].Address),
		"{mesh_services: {web: {port: 8080, protocol: http}}}", "{mesh_services: []}",
		"        gone: {ansible_host: 10.77.0.250}\n", "",
	).Replace(inventory))
	f.play("--inventory odd.yml site.yml -e mesh_node_replace=true")
	if now := f.hosts["one"].Must("systemctl show --value --property ExecMainStartTimestamp meshd-server"); now != started {
		t.Errorf("the first server was restarted at %s for new ones", now)
	}
	check.Within(t, check.Timeout, "all servers have a vote", func() string {
		members := f.hosts["three"].Must("meshctl members")
		if strings.Count(members, "voter")+strings.Count(members, "leader") != 3 || strings.Contains(members, "non-voter") {
			return members
		}
		return ""
	})

	// A key that was appended to one server reaches all, even if the variable still has only the old key.
	oldKey := f.hosts["one"].Must("cat /etc/meshd/cluster.key")
	keys := f.hosts["one"].Must("meshctl operator keygen /root/new.key 2>/dev/null && cat /root/new.key >> /etc/meshd/cluster.key && cat /etc/meshd/cluster.key")
	f.play("--inventory odd.yml site.yml --limit mesh_servers -e mesh_cluster_key=" + oldKey)
	f.hosts["three"].Must("meshctl operator key rotate")
	if got := f.hosts["three"].Must("cat /etc/meshd/cluster.key"); got != keys {
		t.Error("the third server doesn't have both keys")
	}

	// A host whose services are defined by hand keeps them.
	f.hosts["two"].Must("mv /etc/meshd/services.d/ansible.hcl /etc/meshd/services.d/app.hcl")
	f.must("sed -i 's/, mesh_services: .*]}/}/' odd.yml && ! grep 'name: app' odd.yml")
	if got, out := f.play("--inventory odd.yml site.yml --limit app_2.example.com"); changed(got) != "" {
		t.Errorf("the role changes what is not its own: %s", out)
	}
	out, err = f.try(`ansible-playbook --inventory odd.yml site.yml --skip-tags servers --limit app_2.example.com -e '{"mesh_services": [{"name": "cron"}]}'`)
	if err == nil || !strings.Contains(out, "app-2 also runs app,") {
		t.Errorf("mesh_services replaces a service that is defined by hand: %v\n%s", err, out)
	}
	if instances := f.hosts["one"].Must("meshctl instances -o name"); instances != "instance/app/app-2/app" {
		t.Errorf("these run: %s", instances)
	}
}

// TestJoiningAgain: a host joins servers that were installed anew, or that have revoked it, only if the operator says so.
func TestJoiningAgain(t *testing.T) {
	f := newFleet(t, current(t), build(t, "v1.0.0"), buildCollection(t, "v1.0.0"))
	f.boot("one")
	one := f.hosts["one"]
	f.write("site.yml", oddPlaybook)
	f.write("lost.yml", `all:
  hosts: {one: {ansible_host: `+one.Address+`}}
  vars: {mesh_trust_domain: mesh.example.com, mesh_package: "{{ lookup('ansible.builtin.fileglob', 'meshd_*.deb') }}"}
  children: {mesh_servers: {hosts: {one: }}, mesh_hosts: {hosts: {one: }}}
`)
	f.must("ansible-galaxy collection install ./meshd-mesh-*.tar.gz")
	f.play("--inventory lost.yml site.yml")
	one.Must("meshctl snapshot save before.snapshot && systemctl stop meshd-server && rm -r /var/lib/meshd/server")
	if out, err := f.try("ansible-playbook --inventory lost.yml site.yml"); err == nil || !strings.Contains(out, "restore a snapshot") {
		t.Fatalf("with empty servers: %v\n%s", err, out)
	}
	one.Must("meshctl snapshot restore --yes before.snapshot && meshctl check --local --wait")

	// A routine run does not undo a revocation, even if the node was deleted since.
	one.Must("meshctl ca revoke node one --reason stolen && meshctl delete node one")
	if out, err := f.try("ansible-playbook --inventory lost.yml site.yml -e mesh_check_timeout=5s"); err == nil || !strings.Contains(out, "revoked") {
		t.Fatalf("with a revoked host: %v\n%s", err, out)
	}

	// A manual installation lacks this file, so the roles provide it.
	const needrestartOverride = "/etc/needrestart/conf.d/meshd.conf"
	one.Must("test -s " + needrestartOverride + " && rm -r /etc/needrestart")

	// The host returns as a Nomad client. A stand-in plays Nomad's unit, so the health check would fail.
	one.Must(`mkdir /etc/nomad.d && echo 'client { cni_path = "/usr/lib/cni" }' >/etc/nomad.d/client.hcl &&
printf '[Service]\nExecStart=/bin/sleep 1h\n' >/etc/systemd/system/nomad.service && systemctl start nomad`)
	f.play("--inventory lost.yml site.yml --skip-tags servers -e mesh_node_replace=true -e mesh_nomad_client=true -e mesh_check=false")
	check.Within(t, check.Timeout, "the agent serves Consul's API with its token", func() string {
		if out, _ := one.Try("curl -sS 127.0.0.1:8500/v1/catalog/nodes && meshctl get node one -o json"); !strings.Contains(out, `"*"`) ||
			!strings.Contains(out, `"Node":"one"`) || !strings.Contains(out, `"connected"`) {
			return out
		}
		return ""
	})
	one.Must("grep mesh-proxy " + needrestartOverride)
	const hasShim = `grep -q PATH=/usr/lib/meshd/nomad: /proc/$(systemctl show --value --property MainPID nomad)/environ`
	one.Must(hasShim + ` && grep '"/usr/lib/meshd/nomad/cni:/usr/lib/cni"' /etc/nomad.d/zz-meshd.hcl`)
	one.Must(`grep -q CONSUL_HTTP_TOKEN_FILE=/etc/meshd/consul-api.token /proc/$(systemctl show --value --property MainPID nomad)/environ`)
	f.must("ansible --inventory lost.yml one -m include_role -a 'name=meshd.mesh.agent tasks_from=nomad' -e mesh_nomad_client=false")
	one.Must("! " + hasShim + " && systemctl is-active nomad && test ! -e /etc/nomad.d/zz-meshd.hcl")
}
