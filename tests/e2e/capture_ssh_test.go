//go:build integration

package e2e_test

import (
	"bufio"
	"context"
	"fmt"
	"math/rand/v2"
	"os"
	"os/exec"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/meshd/meshd/tests/testutil/check"
	"github.com/meshd/meshd/tests/testutil/machines"
)

// captureInstall sets up a machine with the shipped units. sshd has a port that only its command
// line names, and a service file asks to protect that port by mistake.
const captureInstall = `set -e
ln -sf /mnt/meshd /mnt/meshctl /mnt/mesh-proxy /usr/local/bin/
cp /mnt/*.service /etc/systemd/system/
systemd-sysusers /mnt/mesh-proxy.sysusers
mkdir -p /etc/meshd/services.d /run/sshd /etc/systemd/system/meshd-agent.service.d
printf '[Service]\nRestartSec=20ms\n' >/etc/systemd/system/meshd-agent.service.d/quick.conf
printf '[Service]\nUser=daemon\nExecStart=/bin/true\n' >/etc/systemd/system/web@.service
printf 'node_name = "vm"\ndns { addresses = ["127.0.0.1:53"] }\n' >/etc/meshd/agent.hcl
rm -f /etc/resolv.conf; echo nameserver 127.0.0.1 >/etc/resolv.conf
cat >/etc/meshd/services.d/all.hcl <<END
service "web" {
  workload { unit = "web@*.service" }
}
service "api" {
  port     = 8080
  protocol = "http"
  protect  = true
}
service "door" {
  port    = 2222
  protect = true
}
END
usermod -p '*' root
systemctl daemon-reload
systemd-run --quiet --unit=door -p DefaultDependencies=no /usr/sbin/sshd -D -f /dev/null -p 2222 -h /mnt/key -o AuthorizedKeysFile=/mnt/key.pub -o StrictModes=no
`

const captureGrant = "cp /mnt/capture.conf /etc/systemd/system/meshd-agent.service.d/ && systemctl daemon-reload"

// captureVM is a machine with systemd, into which the server's host logs in all the time.
type captureVM struct {
	*machines.Debian
	from *host
	// hangUp ends the logins, and demands that all have worked.
	hangUp func()
}

func newCaptureVM(c *cluster, name string) *captureVM {
	h := &host{Host: c.net.Host(c.t, name)}
	vm := &captureVM{Debian: machines.Boot(h.Host), from: c.server}
	vm.Share(c.t, bin+"/meshd", bin+"/meshctl", bin+"/mesh-proxy", c.server.Path("door")+"/.",
		"../../cmd/meshd/systemd/.", "../../cmd/mesh-proxy/systemd/.", "../../cmd/packaging/examples/capture.conf")
	c.t.Cleanup(func() { _ = os.RemoveAll(vm.Path("share")) }) // the test has put keys there, which are no leak
	vm.Must(captureInstall)
	captureServe(h, ":8080", "api")
	captureSays(c.t, "welcome", func() string { return vm.login("echo welcome") })
	vm.hangUp = vm.keepLoggingIn()
	c.t.Cleanup(vm.hangUp)
	return vm
}

func (vm *captureVM) ssh(command string) *exec.Cmd {
	return vm.from.Command(context.Background(), "ssh", "-F", "/dev/null", "-i", "door/key", "-p", "2222", "-o", "BatchMode=yes", "-o", "LogLevel=ERROR",
		"-o", "StrictHostKeyChecking=no", "-o", "UserKnownHostsFile=/dev/null", "-o", "KexAlgorithms=curve25519-sha256", "-o", "IdentityAgent=none",
		"-o", "ConnectTimeout=60", "-o", "ServerAliveInterval=20", "root@"+vm.Address, command)
}

func (vm *captureVM) login(command string) string {
	out, err := vm.ssh(command).CombinedOutput()
	return fmt.Sprint(string(out), err)
}

// keepLoggingIn types into one session, and opens one new session after the other.
func (vm *captureVM) keepLoggingIn() (stop func()) {
	t, session := vm.T, vm.ssh("cat")
	keys, screen := caMust(session.StdinPipe()), bufio.NewReader(caMust(session.StdoutPipe()))
	if err := session.Start(); err != nil {
		t.Fatal(err)
	}
	var all sync.WaitGroup
	done := make(chan struct{})
	repeat := func(what string, pause time.Duration, try func() string) {
		all.Go(func() {
			for n := 1; ; n++ {
				if got := try(); !strings.Contains(got, "here") {
					t.Errorf("%s: number %d of the %s fails: %s", vm.Name, n, what, got)
					return
				}
				select {
				case <-done:
					t.Logf("%s: %d of %[2]d %s worked", vm.Name, n, what)
					return
				case <-time.After(pause):
				}
			}
		})
	}
	repeat("ssh logins", check.Size(time.Second, 250*time.Millisecond), func() string { return vm.login("echo here") })
	repeat("lines in one ssh session", check.Size(100*time.Millisecond, 10*time.Millisecond), func() string {
		_, _ = fmt.Fprintln(keys, "here") // reading fails, too
		return fmt.Sprint(screen.ReadString('\n'))
	})
	return sync.OnceFunc(func() {
		close(done)
		all.Wait()
		_ = keys.Close()
		_ = session.Wait()
	})
}

func (vm *captureVM) says(script, want string) {
	vm.T.Helper()
	captureSays(vm.T, want, func() string { return fmt.Sprint(vm.Try(script)) })
}

func (vm *captureVM) fromAfar() string { return captureRequest(vm.from.Dial(vm.Address + ":8080")) }

// captures waits until web calls through the mesh, and demands that others can't.
func (vm *captureVM) captures() {
	vm.T.Helper()
	vm.says("setpriv --reuid daemon curl -4 -sS -m 5 "+captureURL, "api sees <web>")
	vm.says("setpriv --reuid daemon curl -6 -sS -m 5 "+captureURL, "api sees <web>")
	vm.says("curl -sS -m 5 "+captureURL, "(7)")
	captureHas(vm.T, vm.fromAfar(), "refused")
}

// reloadFirewall checks that the protected port stays closed after reloads that no agent can repair.
func (vm *captureVM) reloadFirewall() {
	vm.T.Helper()

	// Between the two agents of a restart.
	vm.Must(`cd /etc/systemd/system/meshd-agent.service.d &&
printf '[Service]\nExecStartPre=+sh -c "nft flush ruleset; nft list ruleset >/run/between-agents"\n' >flush.conf &&
systemctl daemon-reload && systemctl start nftables && systemctl restart meshd-agent && rm flush.conf && systemctl daemon-reload`)
	if strings.Contains(vm.Must("nft --version"), "v0.9.8") { // it allows no standby table
		vm.says("meshctl capture status", "briefly opens protected ports")
	} else {
		captureHas(vm.T, vm.Must("cat /run/between-agents"), "bypass_tcp_8080")
	}

	for _, verb := range []string{"reload", "restart"} {
		vm.Must("systemctl stop meshd-agent && systemctl " + verb + " nftables")
		captureSays(vm.T, "refused", vm.fromAfar)
	}

	vm.Must("systemctl start meshd-agent")
	vm.captures()
}

func (vm *captureVM) isAs(before string) {
	vm.T.Helper()
	check.Within(vm.T, check.Timeout, "the host is as before:\n"+before, func() string {
		if after := vm.Must(captureState); after != before {
			return after
		}
		return ""
	})
}

// TestCaptureKeepsSSH: nothing that happens to capture locks an operator out, and off leaves
// nothing behind. With FULL=1, it also runs next to ufw and firewalld.
func TestCaptureKeepsSSH(t *testing.T) {
	t.Parallel()
	c := newCluster(t)
	c.server.Run("sh", "-c", `mkdir door && ssh-keygen -q -t ed25519 -N "" -f door/key`)
	t.Cleanup(func() { _ = os.RemoveAll(c.server.Path("door")) })
	c.meshctl(0, "intention", "allow", "web", "api")
	vm := newCaptureVM(c, "vm")
	vm.Write(c.token("vm", "web,api,door"), 0o600, "share", "join.token")
	vm.Must("mv /mnt/join.token /etc/meshd/ && nft -f /etc/nftables.conf && systemctl start meshd-agent mesh-proxy")
	before := vm.Must(captureState)

	vm.says("meshctl capture on --confirm 15s && systemctl kill --signal STOP meshd-agent", "port 2222 of door is not protected: it is excluded (sshd)")
	captureHas(t, vm.fromAfar(), "refused")
	t.Logf("with the agent stopped, a trial of 15 s ends after %s", captureSays(t, "api sees <>", vm.fromAfar))
	vm.Must("systemctl kill --signal KILL meshd-agent")
	vm.says("meshctl capture confirm", "a trial is rolled back automatically")
	vm.isAs(before)

	vm.says("meshctl capture on", "will roll back in")
	vm.captures()
	captureHas(t, vm.login("meshctl capture confirm"), "capture is on SERVICE")
	vm.reloadFirewall()
	vm.killAtRandom(check.Size(6, 100))
	vm.Must(`for p in meshd mesh-proxy; do cp /mnt/$p /mnt/new && mv /mnt/new /mnt/$p; done; systemctl reload mesh-proxy && systemctl restart meshd-agent`) // as an upgrade does
	vm.captures()

	vm.Must("systemctl stop meshd-agent mesh-proxy && tar -C /var/lib -cf /mnt/disk.tar meshd mesh-proxy && meshctl capture off")
	vm.isAs(before)
	vm.hangUp()

	fresh := newCaptureVM(c, "fresh")
	fresh.Share(t, vm.Path("share", "disk.tar"))
	before = fresh.Must("nft -f /etc/nftables.conf; " + captureState)
	fresh.Must("tar -C /var/lib -xf /mnt/disk.tar && " + captureGrant + ` &&
printf '[Unit]\nAfter=network-pre.target\nBefore=meshd-agent.service\n[Service]\nType=oneshot\nExecStart=nft list counter inet meshd bypass_tcp_8080\n' >/etc/systemd/system/network-stand-in.service &&
printf '[Unit]\nRequires=network-stand-in.service nftables.service meshd-agent.service mesh-proxy.service\n' >/etc/systemd/system/all.target &&
systemctl stop nftables network-pre.target && systemctl daemon-reload && systemctl start all.target && systemctl is-active meshd-capture`)
	fresh.captures()
	fresh.Must("meshctl capture off")
	fresh.isAs(before)
	t.Log("after off, the ruleset, ip rules, routes and sysctls are those from before")
	if check.Full() {
		fresh.hangUp() // a firewall drops new connections while it reloads
		fresh.firewalls()
	}
}

// killAtRandom kills agent and proxy, also while capture is being turned on or off.
func (vm *captureVM) killAtRandom(kills int) {
	pick := func(all ...string) string { return all[rand.N(len(all))] }
	for range kills {
		vm.says("meshctl proxy status --local", "active")
		vm.Must(fmt.Sprintf("meshctl capture %s >/dev/null 2>&1 & sleep 0.%03d; for u in %s; do systemctl kill --kill-who=main --signal KILL $u; done; wait",
			pick("on", "on --confirm 0s", "confirm", "off"), rand.N(150), pick("meshd-agent", "mesh-proxy", "meshd-agent mesh-proxy")))
	}
	vm.says("meshctl capture on --confirm 0s", "capture is on")
	vm.captures()
	vm.T.Logf("capture works after %d kills", kills)
}

// firewalls installs Debian's ufw and firewalld, on this machine of the test alone.
func (vm *captureVM) firewalls() {
	download := exec.CommandContext(vm.T.Context(), "sh", "-ec",
		`apt-get download $(apt-get install --simulate --reinstall --no-install-recommends ufw firewalld | awk '/^Inst/ { print $2 }')`)
	download.Dir = vm.Path("share")
	if out, err := download.CombinedOutput(); err != nil {
		vm.T.Fatalf("%v\n%s", err, out)
	}
	vm.Must("systemctl mask firewalld && dpkg --no-triggers --install /mnt/*.deb && systemctl unmask firewalld && meshctl capture on --confirm 0s")
	for _, step := range []string{
		"ufw logging off && ufw allow 2222 && ufw allow 8080 && ufw allow out 7400 && ufw default deny outgoing && ufw --force enable", "ufw reload", "ufw disable",
		"firewall-offline-cmd --add-port=2222/tcp --add-port=8080/tcp && systemctl start firewalld && firewall-cmd --reload", "systemctl stop firewalld",
	} {
		vm.Must(step)
		vm.captures()
		captureHas(vm.T, vm.login("echo welcome"), "welcome")
		vm.T.Logf("capture and ssh work after: %s", step)
	}
}
