//go:build integration

package ansible_test

import (
	"fmt"
	"strings"
	"testing"

	"github.com/meshd/meshd/tests/testutil/check"
)

const oldProxiesInventory = `mesh_servers:
  hosts:
    srv-1: {ansible_host: %s}
db:
  hosts:
    vm-1: {ansible_host: %s}
  vars:
    mesh_services:
      - {name: app, upstreams: [{service: db, local_port: 9191}]}
      - {name: db, port: 8080, protocol: tcp}
all:
  vars:
    mesh_trust_domain: mesh.example.com
    mesh_package: %s
`

const oldProxiesPlaybook = `- hosts: mesh_servers
  roles: [meshd.mesh.server]
- hosts: db
  roles: [meshd.mesh.agent]
`

// TestOldProxies checks that the role neither waits for an old process's session nor closes it, unless it is asked to.
func TestOldProxies(t *testing.T) {
	deb := build(t, "v1.0.0")
	f := newFleet(t, distribution, buildCollection(t, "v1.0.0"))
	f.boot("srv-1", "vm-1")
	f.app("vm-1", 8080)

	server, host := f.hosts["srv-1"], f.hosts["vm-1"]
	f.write("inventory.yml", fmt.Sprintf(oldProxiesInventory, server.Address, host.Address, deb))
	f.write("site.yml", oldProxiesPlaybook)
	f.must("ansible-galaxy collection install ./meshd-mesh-*.tar.gz")
	f.play("--inventory inventory.yml site.yml")

	server.Must("meshctl intention allow app db --wait")
	host.Must(`systemd-run --quiet --unit=session bash -c 'exec 3<>/dev/tcp/127.0.0.1/9191; printf "GET / HTTP/1.0\r\n" >&3; cat <&3'`)
	check.Within(t, check.Timeout, "the session reaches db", func() string {
		if host.Must("ss -Htn state established sport = :8080") == "" {
			return "no connection"
		}
		return ""
	})
	host.Must("systemctl reload mesh-proxy")

	const again = "--inventory inventory.yml --limit vm-1 site.yml"

	f.play(again)
	if status := host.Must("meshctl proxy status --local"); !strings.Contains(status, "draining") {
		t.Fatalf("the old process didn't survive the role:\n%s", status)
	}

	for _, want := range []int{1, 0} {
		got, out := f.play(again + " -e mesh_close_old_proxies_within=2s")
		if got["vm-1"].changed != want {
			t.Errorf("%d tasks changed the host, want %d:\n%s", got["vm-1"].changed, want, out)
		}
		if status := host.Must("meshctl proxy status --local"); strings.Contains(status, "draining") {
			t.Errorf("the role finished before the old process exited:\n%s", status)
		}
	}
}
