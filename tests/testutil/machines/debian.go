package machines

import (
	"context"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strconv"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/meshd/meshd/tests/testutil/check"
)

// bootScript makes a machine of the running one and becomes its systemd. The root
// is an overlay: what the machine writes is gone with it. $1 is the machine's folder,
// which it sees as /mnt. It gives no device, and no part of /proc/sys, to write to,
// except for the settings of its own network namespace if $3 is true. $4 is empty, or a
// directory with another version of systemd and other files that replace the machine's.
const bootScript = `set -eu
mount --make-rprivate /
mountpoint -q "$1/root" || mount -t tmpfs tmpfs "$1/root"
[ -d "$1/root/upper" ] && rebooted=true || rebooted=false
mkdir -p "$1/root/upper" "$1/root/work" "$1/root/merged"
mount -t overlay -o "lowerdir=/,upperdir=$1/root/upper,workdir=$1/root/work" overlay "$1/root/merged"
mount --bind "$1/share" "$1/root/merged/mnt"
cd "$1/root/merged"
if [ -n "$4" ] && ! $rebooted; then
	dpkg --listfiles systemd | sed -n 's|^\(/usr\)\?/lib/systemd/|usr/lib/systemd/|p' | xargs -d '\n' rm -f 2>/dev/null || true # directories stay
	tar -C "$4" -c . | tar -x --keep-directory-symlink
fi
mount -t proc proc proc
mount --bind proc/sys proc/sys
[ "$3" = false ] || mount --bind proc/sys/net proc/sys/net
mount -o remount,bind,ro proc/sys
mount -t sysfs -o ro sysfs sys
mount -t cgroup2 none sys/fs/cgroup
mount -t tmpfs tmpfs run
mount -t tmpfs tmpfs tmp
mount -t tmpfs -o mode=0755 tmpfs dev
mknod -m 0666 dev/null c 1 3
mknod -m 0666 dev/zero c 1 5
mknod -m 0666 dev/full c 1 7
mknod -m 0666 dev/random c 1 8
mknod -m 0666 dev/urandom c 1 9
mknod -m 0666 dev/tty c 5 0
mkdir dev/shm dev/pts
ln -s pts/ptmx dev/ptmx
ln -s /proc/self/fd dev/fd
mount -t tmpfs tmpfs dev/shm
$rebooted || rm -f usr/sbin/policy-rc.d etc/machine-id
ln -sf /dev/null etc/systemd/system/systemd-networkd-wait-online.service # the network is the test's
printf '[Unit]\nRequires=sysinit.target dbus.socket\nAfter=sysinit.target\n' >etc/systemd/system/vm.target
printf '%s\n' "$2" >etc/hostname
mkdir run/old
pivot_root . run/old
umount -l run/old
$rebooted || rm -rf /etc/meshd /var/lib/meshd /var/lib/mesh-proxy # of a mesh that the host runs; only here no link leads out of the overlay
$rebooted || rm -f /root/.bashrc /root/.bash_profile /root/.bash_login /root/.profile # every SSH command would run the developer's startup files
exec env -i container=test PATH=/usr/sbin:/usr/bin:/sbin:/bin /lib/systemd/systemd --system --unit=vm.target --show-status=no </dev/null`

// Debian is a host that runs a whole Debian: its own systemd, packages and files, and
// none of the services that the machine of the test has.
type Debian struct {
	*Host
	pid        string // of its systemd
	manager    *Process
	persistent bool
}

// Boot starts a Debian on a host. It needs root, and Debian or Ubuntu below.
func Boot(h *Host) *Debian {
	h.T.Helper()
	return boot(&Debian{Host: h})
}

// BootPersistent is like Boot, but the machine can run Docker, and keeps its files across a Reboot. The test must have called Isolate.
func BootPersistent(h *Host) *Debian {
	h.T.Helper()

	run(h.T, "mount", "--mkdir", "-t", "tmpfs", "tmpfs", h.Path("root"))
	h.T.Cleanup(func() { run(h.T, "umount", "--lazy", h.Path("root")) })

	return boot(&Debian{Host: h, persistent: true})
}

func boot(d *Debian) *Debian {
	d.T.Helper()

	for _, folder := range []string{"root", "share"} {
		check.NoError(d.T, os.MkdirAll(d.Path(folder), 0o755))
	}

	d.startSystemd()
	d.Must("rm -f /var/lib/man-db/auto-update") // otherwise, dpkg reindexes all man pages for each package

	return d
}

// resetNetwork removes what the machine's programs left in its network namespace, which outlives them.
const resetNetwork = `set -eu
nft flush ruleset
conntrack --flush 2>/dev/null
ip link delete docker0 2>/dev/null || true
for family in -4 -6; do
	for priority in $(ip $family rule | cut -d: -f1 | grep -vxE '0|3276[67]'); do ip $family rule delete priority $priority; done
	for table in $(ip $family route show table all | grep -oE 'table [0-9]+' | cut -c7- | sort -u); do ip $family route flush table $table; done
done`

// Reboot shuts down a machine from BootPersistent in an orderly way, and starts it again.
func (d *Debian) Reboot() {
	d.T.Helper()

	d.PowerOff()
	d.PowerOn()
}

// PowerOff is the first half of Reboot. It returns once systemd has exited.
func (d *Debian) PowerOff() {
	d.T.Helper()

	_, _ = d.Try("systemctl --no-block poweroff") // the shutdown can kill the command
	check.Within(d.T, 3*time.Minute, "the machine powers off", func() string {
		if d.manager.Running() {
			return "systemd is still running"
		}
		return ""
	})
}

// PowerOn is the second half of Reboot.
func (d *Debian) PowerOn() {
	d.T.Helper()

	d.removeCgroups()
	run(d.T, "ip", "netns", "exec", d.Namespace, "sh", "-c", resetNetwork)
	d.startSystemd()
}

func (d *Debian) startSystemd() {
	d.T.Helper()

	manager := d.Start("systemd", "sh", "-c", `set -eu
mount -t cgroup2 none /sys/fs/cgroup
mkdir "/sys/fs/cgroup/$1"
echo $$ >"/sys/fs/cgroup/$1/cgroup.procs"
shift
exec unshare --cgroup --mount --pid --uts --ipc --fork --kill-child sh -c "$@"`,
		"sh", d.Namespace, bootScript, "sh", d.Dir, d.Name, strconv.FormatBool(d.persistent), os.Getenv("MACHINE_FILES"))
	d.manager = manager

	d.T.Cleanup(func() {
		if d.manager != manager {
			return // the machine was rebooted
		}
		if d.T.Failed() && d.pid != "" {
			journal, _ := d.run("journalctl --no-pager --lines=60 --output=short-monotonic")
			d.T.Logf("the journal of %s:\n%s", d.Name, journal)
		}

		manager.Kill(syscall.SIGKILL)
		d.removeCgroups()
	})

	check.Within(d.T, check.Timeout, "systemd is up", func() string {
		children, err := os.ReadFile(fmt.Sprintf("/proc/%d/task/%[1]d/children", manager.PID()))
		d.pid = strings.TrimSpace(string(children))
		if err != nil || d.pid == "" {
			return "it has not started: " + Tail(manager.Log, 5)
		}

		// The exit status isn't enough: systemctl ignores the command and succeeds if it finds itself in a chroot.
		out, err := d.Try("systemctl is-active vm.target")
		if err != nil || !strings.HasSuffix(out, "active") {
			return fmt.Sprintf("%q, error %v", out, err)
		}
		return ""
	})
}

func (d *Debian) removeCgroups() {
	cgroup := "/sys/fs/cgroup/unified"
	if _, err := os.Stat(cgroup); err != nil {
		cgroup = "/sys/fs/cgroup"
	}
	cgroup = filepath.Join(cgroup, d.Namespace)

	check.Within(d.T, check.Timeout, "the control groups are empty", func() string {
		out, _ := exec.Command("find", cgroup, "-depth", "-type", "d", "-exec", "rmdir", "{}", "+").CombinedOutput()
		if _, err := os.Stat(cgroup); err == nil {
			return string(out)
		}
		return ""
	})
}

// Try runs a script of the shell as root, and returns what it printed.
func (d *Debian) Try(script string) (string, error) {
	d.T.Helper()
	return d.run(script)
}

// run is Try that works in a cleanup, too.
func (d *Debian) run(script string) (string, error) {
	ctx, cancel := context.WithTimeout(context.Background(), 3*time.Minute)
	defer cancel()
	out, err := d.Shell(ctx, script).CombinedOutput()
	return strings.TrimSpace(string(out)), err
}

// Shell returns a command that runs a shell script as root, in root's home directory.
func (d *Debian) Shell(ctx context.Context, script string) *exec.Cmd {
	return exec.CommandContext(ctx, "nsenter", "--target", d.pid, "--all", "--", "env", "-i",
		"PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin", "HOME=/root", "NO_COLOR=1",
		"sh", "-c", "cd && "+script)
}

// Must runs a script that succeeds.
func (d *Debian) Must(script string) string {
	d.T.Helper()
	out, err := d.Try(script)
	if err != nil {
		d.T.Fatalf("on %s, %s: %v\n%s", d.Name, script, err, out)
	}
	return out
}

// Share puts files where the machine finds them: in /mnt.
func (d *Debian) Share(t *testing.T, files ...string) {
	t.Helper()
	for _, file := range files {
		if out, err := exec.Command("cp", "-r", file, d.Path("share")+"/").CombinedOutput(); err != nil {
			t.Fatalf("share %s: %v\n%s", file, err, out)
		}
	}
}
