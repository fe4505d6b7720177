//go:build integration

package fleet_test

import (
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/meshd/meshd/tests/testutil/check"
	"github.com/meshd/meshd/tests/testutil/consulcmd"
)

const (
	storeAddress = "10.0.0.5"
	etcdURL      = "https://" + storeAddress + ":2379"
	consulURL    = "https://" + storeAddress + ":8501"

	etcdctl = "etcdctl --cacert secrets/store-ca.pem --endpoints " + etcdURL + " "
)

// TestEtcd also turns on the inventory's other options, and runs the distribution's older Ansible.
func TestEtcd(t *testing.T) {
	t.Setenv("ANSIBLE", "")

	f := newFleet(t)
	f.useCompanyCA()
	f.useNomadACLs()
	f.startEtcd()
	f.edit("inventory.yml", "mesh_store: raft", "mesh_store: etcd")

	f.follow("Deploy")
	f.wantStore("etcd")
	f.wantNoChanges()
	f.secondWeek()
}

// TestConsul needs a test build of meshd, because released servers refuse to start on Consul 1.8.7.
func TestConsul(t *testing.T) {
	t.Setenv("GOFLAGS", os.Getenv("GOFLAGS")+" -tags=fault")

	f := newFleet(t)
	f.useCompanyCA()
	f.startConsul()
	f.edit("inventory.yml", "mesh_store: raft", "mesh_store: consul")

	f.follow("Deploy")
	f.wantStore("consul")
	f.wantNoChanges()
}

// wantStore checks that every server uses an external store, and that none also runs Raft.
func (f *fleet) wantStore(name string) {
	f.t.Helper()

	for server := range readInventory(f.t)["mesh_servers"].Hosts {
		if got := f.hosts[server].Must("cat /var/lib/meshd/server/external-store"); got != name {
			f.t.Errorf("%s keeps its state in %s, want %s", server, got, name)
		}
		f.hosts[server].Must("test ! -e /var/lib/meshd/server/store")
	}
}

func (f *fleet) useCompanyCA() {
	f.t.Helper()

	f.must(fmt.Sprintf("sh %q", check.Must(filepath.Abs("testdata/certificates.sh"))))
	f.edit("inventory.yml", "# shop_certificate_file", "shop_certificate_file")
	f.edit("inventory.yml", "# shop_key_file", "shop_key_file")
}

func (f *fleet) useNomadACLs() {
	f.t.Helper()

	f.hosts["nomad-1"].Must("echo 'acl { enabled = true }' >/etc/nomad.d/acl.hcl && systemctl restart nomad")
	f.waitFor("curl -fsS $NOMAD_ADDR/v1/status/leader | grep 4647")
	token := strings.TrimSpace(f.must("nomad acl bootstrap -t '{{.SecretID}}'"))
	f.workstation.Env = append(f.workstation.Env, "NOMAD_TOKEN="+token)

	policy := check.Must(filepath.Abs("../../../nomad/agent.policy.hcl"))
	f.must(fmt.Sprintf("nomad acl policy apply mesh-agent %q", policy))
	f.must("nomad acl token create -policy mesh-agent -t '{{.SecretID}}' >secrets/nomad.token")
	f.must("sed -i '/# vars:/,/^$/s/# //' inventory.yml")
}

// startEtcd starts an etcd with TLS, and a user who can only write meshd's keys.
func (f *fleet) startEtcd() {
	f.t.Helper()

	f.addHost("store", storeAddress).Start("etcd", "etcd",
		"--listen-client-urls", etcdURL, "--advertise-client-urls", etcdURL,
		"--cert-file", f.dir+"/secrets/store.pem", "--key-file", f.dir+"/secrets/store.key")
	f.waitFor(etcdctl + "endpoint health")

	f.must("openssl rand -hex -out secrets/store.secret 16")
	for _, command := range []string{
		"user add root:root",
		"user add meshd:$(cat secrets/store.secret)",
		"role add meshd",
		"role grant-permission meshd --prefix readwrite meshd/",
		"user grant-role meshd meshd",
		"auth enable",
	} {
		f.must(etcdctl + command)
	}
}

const consulConfig = `
ports { https = 8501 }
cert_file = "%[1]s/secrets/store.pem"
key_file  = "%[1]s/secrets/store.key"
acl { enabled = true, default_policy = "deny", tokens { initial_management = "root" } }`

// startConsul starts a Consul server with TLS, and a token that can only write meshd's keys.
func (f *fleet) startConsul() {
	f.t.Helper()

	consul := consulcmd.Require(f.t, consulcmd.Packaged)
	args := consul.AgentArgs("-server", "-bootstrap", "-node", "store",
		"-data-dir", "data", "-bind", storeAddress, "-client", storeAddress, "-hcl", fmt.Sprintf(consulConfig, f.dir))
	f.addHost("store", storeAddress).Start("consul", consul.Path, args...)

	acl := fmt.Sprintf("CONSUL_HTTP_ADDR=%s CONSUL_CACERT=secrets/store-ca.pem CONSUL_HTTP_TOKEN=root %q acl ",
		consulURL, consul.Path)
	f.waitFor(acl + "policy list")

	const rules = `key_prefix "meshd/" { policy = "write" } session "store" { policy = "write" }`
	f.must(acl + "policy create -name meshd -rules '" + rules + "'")
	f.must(acl + "token create -policy-name meshd | sed -n 's/^SecretID: *//p' >secrets/store.secret")
}

// waitFor repeats a command on the workstation until it succeeds.
func (f *fleet) waitFor(command string) {
	f.t.Helper()

	check.Within(f.t, check.Timeout, command, func() string {
		if out, status := f.try(command); status != 0 {
			return fmt.Sprintf("exit status %d: %s", status, out)
		}
		return ""
	})
}
