//go:build integration

package vm_test

import (
	"fmt"
	"strings"
	"testing"
	"time"
)

func (s *site) reboot(t *testing.T) {
	t.Helper()

	s.vm.shutDown(t)
	s.vm.powerOn(0)
	s.vm.awaitBoot(t)
	s.checkBoot(t)
}

func (s *site) busyReboot(t *testing.T) {
	t.Helper()

	s.vm.shutDown(t)
	s.busyBoot(t)
	s.checkBoot(t)
}

func (s *site) busyBoot(t *testing.T) {
	t.Helper()

	s.vm.powerOn(0)

	stop := s.vm.starve(t)
	defer stop()

	s.vm.awaitBoot(t)
}

// checkBoot checks that the full rules have replaced the boot rules, and that the host knows of no gap in its protection.
func (s *site) checkBoot(t *testing.T) {
	t.Helper()

	s.awaitCalls(t)
	await(t, "the closed port refuses connections instead of dropping them", s.privatePort.expectRefusal)
	run(t, s.vm, "journalctl --boot --output short-monotonic --unit 'mesh*' --unit redis-server --unit network.target | grep -v level=INFO")

	if warnings := run(t, s.vm, "dmesg | sed -n /netlink:.*mesh/p"); warnings != "" {
		t.Error("the kernel warns about meshd's netlink messages")
	}

	// A slow boot may leave warnings, so the exit status doesn't matter.
	if report := run(t, s.vm, "meshctl check --local || true"); strings.Contains(report, "during the last boot") {
		t.Error("the host reports that a protected port was open")
	}
}

// powerCutAfterDeny denies a call within the VM, and boots without the server. Only the VM's disk can then supply the deny.
func (s *site) powerCutAfterDeny(t *testing.T) {
	t.Helper()

	run(t, s.ops, "meshctl intention deny backup redis-server --replace --wait --timeout 10m")
	s.vm.cutPower()
	run(t, s.ops, "systemctl stop meshd-server")

	stop := repeat(5*time.Second, s.backup.call)
	defer stop()

	s.busyBoot(t)
	await(t, "the allowed caller gets through", s.web.call)

	// The calls must fail because the VM denies them, and not on the way there.
	const metrics = `printf 'GET /metrics HTTP/1.0\r\n\r\n' | socat -t 60 - TCP:127.0.0.1:7491,shut-none`
	awaitOutput(t, s.vm, metrics+" | grep ^mesh_denials_total", `backup.* [1-9]`)
	stop().wantNoSuccess(t, "the denied call")

	run(t, s.ops, "systemctl start meshd-server")
	s.awaitAgent(t)
	run(t, s.ops, "meshctl intention allow backup redis-server --replace --wait --timeout 10m")
	s.checkBoot(t)
}

// bootWithWrongClock expects the host to name the problem, and to recover without a restart once its clock is set.
func (s *site) bootWithWrongClock(clockError time.Duration) func(*testing.T) {
	return func(t *testing.T) {
		t.Helper()

		s.vm.cutPower()
		s.vm.powerOn(clockError)
		s.vm.awaitBoot(t)
		awaitOutput(t, s.vm, "date; meshctl check --local", "clock")

		run(t, s.vm, fmt.Sprint("date --set @", time.Now().Unix()))
		s.awaitAgent(t)
		s.checkBoot(t)
	}
}

func (s *site) bootWithFirewalld(t *testing.T) {
	t.Helper()

	run(t, s.vm, "firewall-offline-cmd --add-port 6379/tcp --add-port 7443/tcp --add-port 8000-8002/tcp; systemctl enable firewalld")
	s.reboot(t)
	awaitOutput(t, s.vm, "firewall-cmd --state", "^running$")
}

func (s *site) awaitAgent(t *testing.T) {
	t.Helper()
	awaitOutput(t, s.ops, "meshctl nodes --output csv", `(?m)^vm,.*\bconnected`)
}
