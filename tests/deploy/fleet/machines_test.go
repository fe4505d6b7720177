//go:build integration

package fleet_test

import (
	"cmp"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"runtime"
	"testing"

	"github.com/meshd/meshd/tests/testutil/check"
	"github.com/meshd/meshd/tests/testutil/machines"
	"github.com/meshd/meshd/tests/testutil/nomadrig"
	"github.com/meshd/meshd/tests/testutil/programs"
)

// sshConfig keeps SSH away from the developer's own keys and known hosts.
const sshConfig = `IdentityFile %[1]s/key
IdentitiesOnly yes
UserKnownHostsFile %[1]s/known_hosts
StrictHostKeyChecking accept-new
KexAlgorithms curve25519-sha256
LogLevel ERROR
ControlMaster auto
ControlPersist 60s
ServerAliveInterval 30
`

// newFleet copies the example, and boots the machines in its inventory. They have no meshd yet.
func newFleet(t *testing.T) *fleet {
	t.Helper()

	f := &fleet{t: t, network: machines.NewNetwork(t, ""), hosts: map[string]*machines.Debian{}}
	f.workstation = f.addHost("workstation", "10.0.0.2")
	f.dir = f.workstation.Path("fleet")
	check.NoError(t, os.CopyFS(f.dir, os.DirFS(exampleDir)))
	f.edit("inventory.yml", "_amd64", "_"+runtime.GOARCH)

	f.installTools()
	f.buildPackages()

	for group, members := range readInventory(t) {
		for name, host := range members.Hosts {
			f.boot(group, name, host.Address)
		}
	}
	f.workstation.Env = append(f.workstation.Env, "NOMAD_ADDR=http://"+f.hosts["nomad-1"].Address+":4646")

	return f
}

func (f *fleet) addHost(name, address string) *machines.Host {
	f.t.Helper()

	host := f.network.Host(f.t, name)
	host.Address = address
	host.CleanEnv = true
	machines.IP(f.t, "-n", host.Namespace, "address", "flush", "dev", "eth0")
	machines.IP(f.t, "-n", host.Namespace, "address", "add", address+"/24", "dev", "eth0")

	return host
}

// boot starts a machine with the prerequisites of its inventory group.
func (f *fleet) boot(group, name, address string) {
	f.t.Helper()

	machine := machines.BootPersistent(f.addHost(name, address))
	machine.Share(f.t, "testdata/machine.sh", f.workstation.Path("key.pub"))
	if group == "nomad_clients" {
		machine.Share(f.t, "testdata/nomad.hcl", check.Must(filepath.EvalSymlinks(f.workstation.Path("bin", "nomad"))))
	}

	machine.Must("sh /mnt/machine.sh " + group)
	f.hosts[name] = machine
}

// installTools sets up the workstation's user. Without ANSIBLE, it uses the distribution's Ansible.
func (f *fleet) installTools() {
	f.t.Helper()

	home := f.workstation
	terraform := check.Must(exec.LookPath(cmp.Or(os.Getenv("TERRAFORM"), "terraform")))
	check.NoError(f.t, os.Mkdir(home.Path("bin"), 0o755))
	check.NoError(f.t, os.Symlink(terraform, home.Path("bin", "terraform")))
	check.NoError(f.t, os.Symlink(check.Must(nomadrig.Program("nomad")), home.Path("bin", "nomad")))

	sockets := check.Must(os.MkdirTemp("", "ssh")) // the paths of sockets must be short
	f.t.Cleanup(func() { _ = os.RemoveAll(sockets) })
	config := home.Write(fmt.Sprintf(sshConfig, home.Dir)+"ControlPath "+sockets+"/%h\n", 0o600, "ssh_config")

	home.Env = []string{
		"PATH=" + home.Path("bin") + ":" + cmp.Or(os.Getenv("ANSIBLE"), "/usr") + "/bin:/usr/sbin:/usr/bin:/sbin:/bin",
		"LC_ALL=C.UTF-8",
		"ANSIBLE_SSH_ARGS=-F " + config,
		"ANSIBLE_REMOTE_TMP=" + sockets, // otherwise, local tasks use the developer's home directory
		"PYTHONPYCACHEPREFIX=" + filepath.Join(check.Must(programs.Root()), "bin", "tests", "bytecode"),
		"PYTHONWARNINGS=ignore",
		"CHECKPOINT_DISABLE=1",
		"TF_CLI_ARGS=-no-color",
	}
	f.must("ssh-keygen -q -t ed25519 -N '' -f ~/key")
}

// buildPackages fills ~/meshd/bin/package, and installs meshctl from it. MESHD_PACKAGES can name a directory
// that already has the Debian package and the provider's archive.
func (f *fleet) buildPackages() {
	f.t.Helper()

	const packages = "~/meshd/bin/package"
	root := check.Must(programs.Root())
	version := programs.DebVersion[1:]
	// The workstation's PATH may have only the distribution's Python, which is too old for the build scripts.
	f.must(fmt.Sprintf("cd %q && PATH=%q ansible/build.py %s %s", root, os.Getenv("PATH"), version, packages))

	if built := os.Getenv("MESHD_PACKAGES"); built != "" {
		f.must(fmt.Sprintf("cp %[1]q/*.deb %[1]q/*.zip %[2]s", built, packages))
	} else {
		provider := f.workstation.Path("provider", "linux_"+runtime.GOARCH)
		check.NoError(f.t, programs.Install(provider, "cmd/terraform-provider-mesh"))
		f.must(fmt.Sprintf("ZIPOPT=-0 %q/cmd/packaging/provider.sh %s ~/provider %s", root, version, packages))
		f.must(fmt.Sprintf("cp %q %s", programs.Deb(f.t), packages))
	}

	f.must("dpkg --fsys-tarfile " + packages + "/*_" + runtime.GOARCH + ".deb | " +
		"tar -x -C ~/bin --strip-components 3 ./usr/bin/meshctl")
}
