package nomadrig

import (
	"crypto/rand"
	"fmt"
	"path/filepath"
	"strings"

	"github.com/meshd/meshd/tests/testutil/check"
	"github.com/meshd/meshd/tests/testutil/consulcmd"
	"github.com/meshd/meshd/tests/testutil/machines"
	"github.com/meshd/meshd/tests/testutil/programs"
)

// Machine is a Nomad client with its own systemd, Docker and disk, so that it can reboot.
type Machine struct {
	*machines.Debian
	cluster *Cluster
}

// prepareMachine installs Nomad and Docker's images. At boot, only the units that the test enables start.
const prepareMachine = `set -e
cd /etc/systemd/system
rm -rf multi-user.target.wants timers.target.wants
ln -s /dev/null getty.target
mkdir -p vm.target.wants /etc/docker /etc/nomad.d /tmp/box/bin
ln -s /lib/systemd/system/multi-user.target vm.target.wants/
cp /mnt/nomad.service .
cp /mnt/client.hcl /etc/nomad.d/

echo '{"storage-driver": "vfs"}' >/etc/docker/daemon.json
systemctl enable --now docker

cd /tmp/box
cp "$(command -v busybox)" bin/
for name in sh sleep wget; do ln -s busybox bin/$name; done
tar -c . | docker import -c 'CMD ["/bin/sh", "-c", "trap exit TERM INT; sleep 9999 & wait"]' - pause:1
cp /mnt/app .
tar -c . | docker import -c 'ENV PATH=/:/bin' - app:1`

const nomadUnit = `[Unit]
After=docker.service consul.service
[Service]
ExecStart=/mnt/nomad agent -config /etc/nomad.d
KillMode=process
KillSignal=SIGINT
[Install]
WantedBy=multi-user.target
`

const machineClient = `
data_dir             = "/var/lib/nomad"
disable_update_check = true
advertise {
  http = %[1]q
  rpc  = %[1]q
  serf = %[1]q
}
client {
  enabled           = true
  servers           = [%[2]q]
  network_interface = "eth0"
  cni_path          = "/mnt/cni"
  cpu_total_compute = 16000
  memory_total_mb   = 16000
  options           = { "fingerprint.denylist" = "env_aws,env_gce,env_azure,env_digitalocean" }
}
consul {
  auto_advertise   = false
  client_auto_join = false
}
plugin "docker" {
  config {
    infra_image = "pause:1"
    gc { image = false }
  }
}
`

// versionedBridge reports the bridge plugin's version, as upstream's builds do. Those of conda-forge and Debian don't.
const versionedBridge = `#!/bin/sh
[ -z "$CNI_COMMAND" ] || exec /mnt/bridge
echo 'CNI bridge plugin v1.3.0'
`

// BootMachine adds a machine on which Nomad is installed but not running. Unless versionedCNI is set, Nomad can't
// determine the version of its CNI plugins, and treats them as older than 1.3.0.
func (c *Cluster) BootMachine(versionedCNI bool) *Machine {
	c.T.Helper()

	// The name is part of a cgroup's path, which concurrent test processes must not share.
	name := "client-" + strings.ToLower(rand.Text()[:8])
	m := &Machine{Debian: machines.BootPersistent(c.network.Host(c.T, name)), cluster: c}
	plugins := filepath.Join(check.Must(programs.Root()), "bin", "tools", "cni-plugins-1.3.0", "lib", "cni")
	nomad := check.Must(filepath.EvalSymlinks(Bin + "/nomad"))
	m.Share(c.T, nomad, Bin+"/app", plugins, plugins+"/bridge")
	if versionedCNI {
		m.Write(versionedBridge, 0o755, "share", "cni", "bridge")
	}

	m.Write(nomadUnit, 0o644, "share", "nomad.service")
	m.Write(fmt.Sprintf(machineClient, m.Address, c.Address), 0o644, "share", "client.hcl")
	m.Must(prepareMachine)

	return m
}

// StartWithMesh runs meshd join --nomad, and starts Nomad.
func (m *Machine) StartWithMesh() {
	m.T.Helper()

	m.Share(m.T, Bin+"/meshd", Bin+"/meshctl", Bin+"/mesh-proxy", shimDir)
	m.Write(m.cluster.Must("meshctl token create --policy nomad-clients"), 0o600, "share", "consul-api.token")
	m.Write(m.cluster.Must("meshctl token join --node %s --services '*'", m.Name), 0o600, "share", "join.token")

	m.Must(`set -e
mkdir -p /usr/lib/meshd
cp -rT /mnt/shim /usr/lib/meshd/nomad
install -D -m 600 -t /etc/meshd /mnt/consul-api.token
/mnt/meshd join --nomad --token-file /mnt/join.token --node-name ` + m.Name)
	m.Must("systemctl enable --now nomad")
}

// StartWithConsul starts a real Consul server on the machine, and Nomad.
func (m *Machine) StartWithConsul() {
	m.T.Helper()

	m.Share(m.T, check.Must(filepath.EvalSymlinks(consulcmd.Require(m.T, consulcmd.Packaged).Path)))
	m.Write(`[Service]
ExecStart=/mnt/consul agent -server -bootstrap -bind 127.0.0.1 -data-dir /var/lib/consul -hcl disable_update_check=true
ExecStartPost=sh -c 'until curl -fs 127.0.0.1:8500/v1/catalog/nodes; do sleep 0.2; done'
[Install]
WantedBy=multi-user.target
`, 0o644, "share", "consul.service")

	m.Must("cp /mnt/consul.service /etc/systemd/system/ && systemctl enable --now consul nomad")
}

// WaitFor repeats a shell script until its output contains want.
func (m *Machine) WaitFor(want, script string) {
	m.T.Helper()

	check.Within(m.T, check.Timeout, fmt.Sprintf("%s prints %q", script, want), func() string {
		got, err := m.Try(script)
		if strings.Contains(got, want) {
			return ""
		}
		return fmt.Sprintf("got %q, error %v", got, err)
	})
}
