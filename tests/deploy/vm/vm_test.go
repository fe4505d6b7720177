//go:build integration

// Package vm_test runs the Debian package in virtual machines with Debian's own kernels, and the arm64 programs under emulation.
package vm_test

import (
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"testing"
	"time"

	"github.com/meshd/meshd/tests/testutil/check"
	"github.com/meshd/meshd/tests/testutil/machines"
	"github.com/meshd/meshd/tests/testutil/programs"
)

func TestMain(m *testing.M) {
	if err := machines.Isolate(); err != nil {
		fmt.Fprintln(os.Stderr, "tests/deploy/vm:", err)
		os.Exit(1) //nolint:forbidigo // TestMain is the test's main function
	}

	m.Run()
}

// debianReleases are Debian 12 and 13. The Makefile builds their images.
var debianReleases = []string{"bookworm", "trixie"}

// reloadFirewalld is the call that firewall-cmd --reload makes. That command gives up after 25 seconds, which emulation can exceed.
const reloadFirewalld = "busctl --timeout 600 call org.fedoraproject.FirewallD1 /org/fedoraproject/FirewallD1 org.fedoraproject.FirewallD1 reload"

// TestHost adopts an application on a new host, and then boots it five times.
func TestHost(t *testing.T) {
	const month = 31 * 24 * time.Hour // longer than a node certificate lasts

	current := programs.Deb(t)

	for _, debian := range debianReleases {
		t.Run(debian, func(t *testing.T) {
			s := startSite(t, debian, current)
			s.install(t, current)

			s.step(t, "join", s.join)
			s.step(t, "discovery", s.discover)
			s.step(t, "ufw blocks the mesh port", s.enableUFW)
			s.step(t, "adoption", s.adopt)
			s.step(t, "DNS", s.guarded(s.enableDNS))
			s.step(t, "ufw reload", s.guarded(s.reloadFirewall("ufw reload")))
			s.step(t, "busy reboot with ufw", s.guarded(s.busyReboot))
			s.step(t, "ufw off", s.guarded(s.reloadFirewall("ufw status | grep -x 'Status: active'; ufw disable; sync")))
			s.step(t, "busy power cut after a deny", s.guarded(s.powerCutAfterDeny))
			s.step(t, "clock behind", s.guarded(s.bootWithWrongClock(-24*time.Hour)))
			s.step(t, "clock ahead", s.guarded(s.bootWithWrongClock(month)))
			s.step(t, "reboot with firewalld", s.guarded(s.bootWithFirewalld))
			s.step(t, "firewalld reload", s.guarded(s.reloadFirewall(reloadFirewalld)))
			s.step(t, "capture off", s.captureOff)
		})
	}
}

// TestUpgrade upgrades a host that the latest release set up, and boots it with that release's files.
func TestUpgrade(t *testing.T) {
	released, current := programs.Latest().Deb(t), programs.Deb(t)

	for _, debian := range debianReleases {
		t.Run(debian, func(t *testing.T) {
			s := startSite(t, debian, released, current)
			s.install(t, released)

			s.step(t, "join", s.join)
			s.step(t, "discovery", s.discover)
			s.step(t, "adoption", s.adopt)
			s.step(t, "upgrade", s.guarded(s.upgrade(current)))
			s.step(t, "reboot", s.guarded(s.reboot))
			s.step(t, "capture off", s.captureOff)
		})
	}
}

// install installs or upgrades the package, starting with the server.
func (s *site) install(t *testing.T, deb string) {
	t.Helper()

	install := "dpkg --install /mnt/" + filepath.Base(deb)
	run(t, s.ops, install+"; systemctl try-restart meshd-server")
	run(t, s.vm, install)
}

func (s *site) join(t *testing.T) {
	t.Helper()

	printed := run(t, s.ops, "meshd init --host ops= --host vm=")

	for _, m := range []machine{s.ops, s.vm} {
		line := regexp.MustCompile(`echo \S+ \| sudo meshd join --node-name ` + m.name()).FindString(printed)
		if line == "" {
			t.Fatalf("meshd init printed no command for %s", m.name())
		}

		run(t, m, strings.Replace(line, "sudo ", "", 1)+" --discover --timeout 10m")
	}
}

func (s *site) discover(t *testing.T) {
	t.Helper()

	check.NoError(t, s.callAll())

	for _, call := range []string{"web.*redis", "backup.*redis", "front.*cache"} {
		awaitOutput(t, s.ops, "meshctl flows", call)
	}

	run(t, s.ops, "meshctl adopt --all --to seen --yes")
	run(t, s.ops, "meshd service accept --yes --timeout 10m")
	run(t, s.vm, "meshd service accept --yes --timeout 10m")
}

// enableUFW forgets the mesh port at first, which adopt must notice. The firewall admits everyone to Redis, so only meshd can close its port.
func (s *site) enableUFW(t *testing.T) {
	t.Helper()

	run(t, s.vm, "ufw allow 6379,8000,8002/tcp; ufw --force enable")

	output, err := try(t, s.ops, "meshctl adopt redis-server --to routed --yes")
	if err == nil || !strings.Contains(output, "Blocked at the mesh port on vm") {
		t.Fatalf("adopt didn't stop at the blocked port: error %v\n%s", err, output)
	}
	check.NoError(t, s.callAll())

	run(t, s.vm, "ufw allow 7443/tcp")
}

func (s *site) adopt(t *testing.T) {
	t.Helper()

	stop := repeat(15*time.Second, s.callAll)
	defer stop()

	run(t, s.ops, "meshctl adopt --all --to closed --yes --watch 5s --keep-open front,backup")

	if failures := stop().failures; len(failures) > 0 {
		t.Errorf("calls failed during the adoption: %v", failures)
	}
}

// enableDNS makes front call a mesh name, so all later steps depend on DNS.
func (s *site) enableDNS(t *testing.T) {
	t.Helper()

	run(t, s.vm, "echo 'dns {}' >>/etc/meshd/agent.hcl; systemctl restart meshd-agent; systemctl enable --now meshd-resolved")
	awaitOutput(t, s.vm, "resolvectl query cache.service.mesh", regexp.QuoteMeta(s.ops.Address)+`\b`)

	run(t, s.vm, "sed -i s/"+s.ops.Address+"/cache.virtual.mesh/ /etc/systemd/system/front.service")
	run(t, s.vm, "systemctl daemon-reload; systemctl restart front")
}

// keepingSessions checks that connections into and out of the VM survive a change.
func (s *site) keepingSessions(t *testing.T, change func()) {
	t.Helper()

	inbound, outbound := s.web.openSession(t), s.front.openSession(t)
	change()

	check.NoError(t, ping(inbound))
	check.NoError(t, ping(outbound))
}

func (s *site) reloadFirewall(script string) func(*testing.T) {
	return func(t *testing.T) {
		t.Helper()
		s.keepingSessions(t, func() { run(t, s.vm, script) })
	}
}

func (s *site) upgrade(deb string) func(*testing.T) {
	return func(t *testing.T) {
		t.Helper()

		s.keepingSessions(t, func() { s.install(t, deb) })

		for _, unit := range []string{"meshd-agent", "mesh-proxy"} {
			version := run(t, s.vm, "/proc/$(systemctl show --property MainPID --value "+unit+")/exe --version")
			if !strings.Contains(version, programs.DebVersion) {
				t.Errorf("%s doesn't run %s", unit, programs.DebVersion)
			}
		}
	}
}

// captureOff is the control for the guarded steps: without meshd's rules, the outsider does reach Redis.
func (s *site) captureOff(t *testing.T) {
	t.Helper()

	run(t, s.vm, "meshctl capture off")
	check.NoError(t, s.privatePort.connect())
	check.NoError(t, s.privatePort.call())
}
