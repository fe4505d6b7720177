//go:build integration

package ansible_test

import (
	"context"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"runtime"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/meshd/meshd/tests/repo/docs"
	"github.com/meshd/meshd/tests/testutil/machines"
)

// page has the playbooks and commands that are run here.
const page = "docs/operations/ansible.md"

// playTime ends a command on the controller that hangs.
const playTime = 15 * time.Minute

// A fleet is the machines of an inventory. The test is their controller, and reaches
// them by SSH.
type fleet struct {
	t       *testing.T
	network *machines.Network
	// dir is where the controller's user is: playbooks, inventory, packages.
	dir string
	// ansible is the folder of the Ansible in use.
	ansible string
	hosts   map[string]*machines.Debian
}

// config is that of Ansible and of its user's SSH.
const config = `[defaults]
host_key_checking = False
private_key_file = %[1]s/key
remote_user = root
forks = 8
collections_path = %[1]s/collections
collections_on_ansible_version_mismatch = ignore
interpreter_python = /usr/bin/python3
gathering = smart
internal_poll_interval = 0.01
[ssh_connection]
pipelining = True
control_path_dir = %[2]s
ssh_args = -o ControlMaster=auto -o ControlPersist=20s -o ConnectTimeout=5
`

// newFleet makes a controller with the Ansible in a folder, and files that its user has.
func newFleet(t *testing.T, ansible string, files ...string) *fleet {
	t.Helper()
	f := &fleet{t: t, network: machines.NewLocalNetwork(t, ""), dir: t.TempDir(), ansible: ansible, hosts: map[string]*machines.Debian{}}
	sockets, err := os.MkdirTemp("", "cp") //nolint:usetesting // the paths of sockets must be short
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = os.RemoveAll(sockets) })
	f.write("ansible.cfg", fmt.Sprintf(config, f.dir, sockets))
	f.must("ssh-keygen -q -t ed25519 -N '' -f key")
	for _, file := range files {
		f.must("ln -s '" + file + "' .")
	}
	return f
}

// boot starts machines that have sshd, and nothing of the mesh.
func (f *fleet) boot(names ...string) {
	f.t.Helper()
	key, err := os.ReadFile(filepath.Join(f.dir, "key.pub"))
	if err != nil {
		f.t.Fatal(err)
	}
	for _, name := range names {
		d := machines.Boot(f.network.Host(f.t, name))
		d.Write(string(key), 0o600, "share", "authorized_keys")
		// apt is much faster without package lists.
		d.Must(`rm -rf /var/lib/apt/lists/*
install -D -m 0600 /mnt/authorized_keys /root/.ssh/authorized_keys && ssh-keygen -A &&
printf 'UseDNS no\nMaxStartups 50\n' >/etc/ssh/sshd_config.d/test.conf && systemctl start ssh`)
		f.hosts[name] = d
	}
}

func (f *fleet) write(name, text string) {
	f.t.Helper()
	path := filepath.Join(f.dir, name)
	if err := os.MkdirAll(filepath.Dir(path), 0o755); err != nil {
		f.t.Fatal(err)
	}
	if err := os.WriteFile(path, []byte(text), 0o600); err != nil {
		f.t.Fatal(err)
	}
}

// deprecation matches one of Ansible's deprecation warnings, with the lines that give its origin.
var deprecation = regexp.MustCompile(`\[DEPRECATION WARNING\].*(\n.+){0,2}`)

// try runs a command on the controller. A deprecation warning fails the test.
func (f *fleet) try(command string) (string, error) {
	f.t.Helper()
	ctx, cancel := context.WithTimeout(f.t.Context(), playTime)
	defer cancel()
	cmd := exec.CommandContext(ctx, "sh", "-c", command)
	cmd.Dir = f.dir
	cmd.Env = []string{
		"PATH=" + f.ansible + ":/usr/sbin:/usr/bin:/sbin:/bin", "HOME=" + f.dir, "LC_ALL=C.UTF-8", "ANSIBLE_NOCOLOR=1", "PYTHONWARNINGS=ignore",
	}
	cmd.WaitDelay = 5 * time.Second // the master connections of SSH keep the output open
	begun := time.Now()
	out, err := cmd.CombinedOutput()
	f.t.Logf("%5.1fs  %s", time.Since(begun).Seconds(), command)
	for _, warning := range deprecation.FindAll(out, -1) {
		f.t.Errorf("%s: %s", command, warning)
	}
	return string(out), err
}

func (f *fleet) must(command string) string {
	f.t.Helper()
	out, err := f.try(command)
	if err != nil {
		f.t.Fatalf("%s: %v\n%s", command, err, out)
	}
	return out
}

// recap is what the last lines of ansible-playbook say of a host.
type recap struct{ ok, changed, unreachable, failed int }

var recapLine = regexp.MustCompile(`(?m)^(\S+) +: ok=(\d+) +changed=(\d+) +unreachable=(\d+) +failed=(\d+) `)

// play runs a playbook that succeeds, and returns what it did to each host.
func (f *fleet) play(arguments string) (map[string]recap, string) {
	f.t.Helper()
	out := f.must("ansible-playbook " + arguments)
	return recaps(f.t, out), out
}

func recaps(t *testing.T, out string) map[string]recap {
	t.Helper()
	found := map[string]recap{}
	for _, m := range recapLine.FindAllStringSubmatch(out, -1) {
		var r recap
		if _, err := fmt.Sscan(strings.Join(m[2:], " "), &r.ok, &r.changed, &r.unreachable, &r.failed); err != nil {
			t.Fatal(err)
		}
		found[m[1]] = r
	}
	if len(found) == 0 {
		t.Fatalf("no recap:\n%s", out)
	}
	return found
}

// changed returns the hosts that a play changed, and how often, as "vm-1=4".
func changed(hosts map[string]recap) string {
	var out []string
	for name, r := range hosts {
		if r.changed > 0 {
			out = append(out, fmt.Sprintf("%s=%d", name, r.changed))
		}
	}
	slices.Sort(out)
	return strings.Join(out, " ")
}

var hostLine = regexp.MustCompile(`(\S+): \{ansible_host: ([0-9.]+)`)

// readPage writes the files of the page into the controller's folder, with the addresses of
// the machines, and returns the commands that the page has.
func (f *fleet) readPage() []docs.Step {
	f.t.Helper()
	text, err := os.ReadFile(filepath.Join("../../..", page))
	if err != nil {
		f.t.Fatal(err)
	}
	var addresses []string
	for _, m := range hostLine.FindAllStringSubmatch(string(text), -1) {
		if d := f.hosts[m[1]]; d != nil {
			addresses = append(addresses, m[2], d.Address)
		}
	}
	here := strings.NewReplacer(append(addresses, "_amd64", "_"+runtime.GOARCH)...)
	snippets, err := docs.Snippets(page, string(text))
	if err != nil {
		f.t.Fatal(err)
	}
	var steps []docs.Step
	for _, s := range snippets {
		if strings.HasSuffix(s.Name, ".yml") {
			f.write(s.Name, here.Replace(s.Text))
		}
		if s.Directive != docs.On {
			continue
		}
		more, err := docs.Transcript(s.Text)
		if err != nil {
			f.t.Fatalf("%s: %v", s.Where(), err)
		}
		steps = append(steps, more...)
	}
	return steps
}
