//go:build integration

package databases_test

import (
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"syscall"
	"testing"

	"github.com/meshd/meshd/tests/testutil/check"
	"github.com/meshd/meshd/tests/testutil/machines"
)

// user is an account that exists on every host.
type user struct {
	name, group string
	id          int
	home        string
}

var (
	root      = user{"root", "root", 0, "/var/lib/root"}
	proxyUser = user{"mesh-proxy", "mesh", 61000, "/var/lib/mesh-proxy"}
	shop      = user{"shop", "shop", 61001, "/var/lib/shop"}
	postgres  = user{"postgres", "postgres", 61002, "/var/lib/postgresql"}
	mysql     = user{"mysql", "mysql", 61003, "/var/lib/mysql"}
	redis     = user{"redis", "redis", 61004, "/var/lib/redis"}
	mongodb   = user{"mongodb", "mongodb", 61005, "/var/lib/mongodb"}
)

// bootScript gives a host its own /etc, /run and /var/lib, so that the guide's files can be used at their real paths. Its arguments
// are the hostname, the directory with the mesh's programs, and bin/tools.
const bootScript = `
hostname "$1"
mount -t tmpfs -o mode=755 tmpfs /run
mkdir -p /run/etc /run/tools /run/tmp /run/meshd /run/postgresql /run/mysqld
chmod 1777 /run/tmp /run/postgresql /run/mysqld
for file in alternatives ld.so.cache localtime protocols services; do
	if [ -e /etc/$file ]; then cp -a /etc/$file /run/etc/; fi
done
mount --bind "$3" /run/tools
mount --bind "$2" /usr/local/bin
mount -t tmpfs -o mode=755 tmpfs /var/lib
mount -t tmpfs tmpfs /dev/shm
mount --bind /run/etc /etc
echo booted
exec sleep infinity
`

const hostsFile = `127.0.0.1 localhost %s
10.0.1.11 etcd-1
10.0.1.12 etcd-2
10.0.1.13 etcd-3
`

// host is a machine with its own network, hostname, users and system directories.
type host struct {
	*machines.Host
	network *machines.Network
	init    *machines.Process // keeps the namespaces alive
	path    string
	agent   *machines.Process
}

func newHost(t *testing.T, network *machines.Network, programs, name, address string) *host {
	t.Helper()
	initdb := check.Must(filepath.Glob("/usr/lib/postgresql/*/bin/initdb"))
	if len(initdb) == 0 {
		t.Fatal("PostgreSQL is not installed: run make test-databases")
	}
	h := &host{Host: network.Host(t, name), network: network}
	h.path = "/usr/local/bin:" + filepath.Dir(initdb[len(initdb)-1]) + ":/run/tools/mongodb/bin:/usr/sbin:/usr/bin:/sbin:/bin"
	h.Address, h.Cgroups = address, true
	machines.IP(t, "-n", h.Namespace, "addr", "flush", "dev", "eth0")
	machines.IP(t, "-n", h.Namespace, "addr", "add", address+"/24", "dev", "eth0")
	t.Cleanup(h.killAll)

	h.init = h.Start("init", "unshare", "--mount", "--uts", "--ipc", "sh", "-ec", bootScript, "sh", name, programs, check.Must(filepath.Abs("../../../bin/tools")))
	awaitOutput(t, h.init, "booted")
	var passwd, group strings.Builder
	for _, u := range []user{root, proxyUser, shop, postgres, mysql, redis, mongodb} {
		fmt.Fprintf(&passwd, "%s:x:%d:%[2]d::%s:/bin/sh\n", u.name, u.id, u.home)
		fmt.Fprintf(&group, "%s:x:%d:\n", u.group, u.id)
		check.NoError(t, os.Mkdir(h.file(u.home), 0o700))
		h.chown(u, u.home)
	}
	h.put("/etc/passwd", passwd.String(), 0o644)
	h.put("/etc/group", group.String(), 0o644)
	h.put("/etc/hostname", name, 0o644)
	h.put("/etc/hosts", fmt.Sprintf(hostsFile, name), 0o644)
	h.put("/etc/nsswitch.conf", "passwd: files\ngroup: files\nhosts: files dns\n", 0o644)
	h.put("/etc/resolv.conf", "nameserver 127.0.0.1\n", 0o644)
	check.NoError(t, os.CopyFS(h.file("/run/clients"), os.DirFS("testdata")))
	return h
}

// file returns the path at which the test finds a file of the host.
func (h *host) file(path string) string {
	return "/proc/" + strconv.Itoa(h.init.PID()) + "/root" + path
}

// put writes a file atomically, because the agent watches its directories.
func (h *host) put(path, content string, mode os.FileMode) {
	h.T.Helper()
	dir := filepath.Dir(h.file(path))
	check.NoError(h.T, os.MkdirAll(dir, 0o755))
	check.NoError(h.T, os.WriteFile(dir+"/.new", []byte(content), mode))
	check.NoError(h.T, os.Rename(dir+"/.new", h.file(path)))
}

func (h *host) chown(u user, paths ...string) {
	h.T.Helper()
	for _, path := range paths {
		check.NoError(h.T, os.Chown(h.file(path), u.id, u.id))
	}
}

// enter returns the arguments with which nsenter runs a command on the host. No program in the chain forks, so signals reach the command.
func (h *host) enter(u user, command []string) []string {
	id := strconv.Itoa(u.id)
	return slices.Concat([]string{
		"--target", strconv.Itoa(h.init.PID()), "--mount", "--uts", "--ipc",
		"/usr/bin/env", "-i", "PATH=" + h.path, "HOME=" + u.home, "TMPDIR=/run/tmp", "LANG=C.UTF-8",
		"setpriv", "--reuid", id, "--regid", id, "--clear-groups",
	}, command)
}

func (h *host) start(label string, u user, command ...string) *machines.Process {
	h.T.Helper()
	return h.Start(label, "nsenter", h.enter(u, command)...)
}

func (h *host) run(u user, command ...string) machines.Result {
	h.T.Helper()
	return h.Run("nsenter", h.enter(u, command)...)
}

// must runs a command that has to succeed, and returns its output.
func (h *host) must(u user, command ...string) string {
	h.T.Helper()
	r := h.run(u, command...)
	if r.Code != 0 {
		h.T.Fatalf("%s: %q exited with %d:\n%s%s", h.Name, command, r.Code, r.Stdout, r.Stderr)
	}
	return strings.TrimSpace(r.Stdout)
}

// await repeats a command until it succeeds and its output contains want.
func (h *host) await(want string, u user, command ...string) {
	h.T.Helper()
	check.Within(h.T, check.Timeout, fmt.Sprintf("%s: %q prints %q", h.Name, command, want), func() string {
		if r := h.run(u, command...); r.Code != 0 || !strings.Contains(r.Stdout, want) {
			return fmt.Sprintf("exit code %d:\n%s%s", r.Code, r.Stdout, r.Stderr)
		}
		return ""
	})
}

// powerOff disconnects the host before it kills its processes, so that no connection is closed or reset.
func (h *host) powerOff() {
	h.T.Helper()
	machines.IP(h.T, "-n", h.network.Bridge, "link", "set", h.Port, "nomaster")
	h.killAll()
}

// killAll kills the processes in the host's network namespace, including those that have left their process group.
func (h *host) killAll() {
	h.T.Helper()
	check.Eventually(h.T, h.Name+" has no processes", func() bool {
		out, err := exec.Command("ip", "netns", "pids", h.Namespace).Output()
		check.NoError(h.T, err)
		pids := slices.DeleteFunc(strings.Fields(string(out)), func(pid string) bool { return pid == strconv.Itoa(os.Getpid()) })
		for _, pid := range pids {
			_ = syscall.Kill(check.Must(strconv.Atoi(pid)), syscall.SIGKILL) // it may have exited
		}
		return len(pids) == 0
	})
}

// driversPath makes Python use the packages in testdata/requirements.txt.
const driversPath = "PYTHONPATH=/run/tools/database-drivers"

// python returns the command that runs a script from testdata with the database drivers.
func python(script string, args ...string) []string {
	return append([]string{"env", driversPath, "python3", "-u", "/run/clients/" + script}, args...)
}

func output(p *machines.Process) string { return string(check.Must(os.ReadFile(p.Log))) }

// awaitOutput waits until a process has printed want, and ends the test if it exits first.
func awaitOutput(t *testing.T, p *machines.Process, want string) {
	t.Helper()
	check.Eventually(t, fmt.Sprintf("%s prints %q", p.Name, want), func() bool {
		running := p.Running()
		found := strings.Contains(output(p), want)
		if !found && !running {
			t.Fatalf("%s exited before it printed %q: %v", p.Name, want, p.Err())
		}
		return found
	})
}

// awaitExit waits for a process and returns its error.
func awaitExit(t *testing.T, p *machines.Process) error {
	t.Helper()
	check.Eventually(t, p.Name+" exits", func() bool { return !p.Running() })
	return p.Err()
}
