//go:build integration

package vm_test

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"testing"
	"time"

	"github.com/meshd/meshd/tests/testutil/check"
	"github.com/meshd/meshd/tests/testutil/machines"
)

// timeout only ends a test that hangs. An emulated boot on a busy machine takes minutes.
const timeout = 15 * time.Minute

// backOff pauses between the polls of a wait. Frequent polls would starve an emulated VM.
func backOff(started time.Time) {
	<-time.After(min(300*time.Millisecond+time.Since(started)/4, 4*time.Second))
}

// machine runs shell scripts as root, and returns their combined output.
type machine interface {
	name() string
	execute(ctx context.Context, script string) (string, error)
}

// container is a machine that runs systemd on the test's own kernel, which is much cheaper than a second VM.
type container struct{ *machines.Debian }

func (c container) name() string { return c.Name }

func (c container) execute(ctx context.Context, script string) (string, error) {
	output, err := c.Shell(ctx, script).CombinedOutput()
	return string(output), err
}

// site is an application with calls into and out of a VM. The machine ops also runs the server.
//
//	web on ops → redis-server on vm
//	outsider → backup on vm → redis-server on vm
//	outsider → front on vm → cache on ops
type site struct {
	vm  *virtualMachine
	ops container

	web, backup, front endpoint
	// privatePort is Redis on the VM, as the outsider sees it.
	privatePort endpoint
}

// startSite starts the application without meshd. Both machines find the packages in /mnt.
func startSite(t *testing.T, release string, packages ...string) *site {
	t.Helper()

	network := machines.NewNetwork(t, "")
	ops := machines.BootPersistent(network.Host(t, "ops"))
	ops.Share(t, packages...)
	ops.Share(t, "testdata/application.sh")

	// Without ARP, the outsider's probes arrive as soon as the VM has its address.
	outsider := network.Host(t, "outsider")
	mustRun(t, outsider, "ip", "neighbor", "add", vmAddress, "lladdr", vmMAC, "dev", "eth0")

	s := &site{
		vm:          newVirtualMachine(t, network, release, ops.Path("share")),
		ops:         container{ops},
		web:         endpoint{ops.Host, "127.0.0.1:8001"},
		backup:      endpoint{outsider, vmAddress + ":8002"},
		front:       endpoint{outsider, vmAddress + ":8000"},
		privatePort: endpoint{outsider, vmAddress + ":6379"},
	}

	s.vm.powerOn(0)
	s.vm.awaitBoot(t)
	run(t, s.vm, "uname -rv; dpkg-query --show systemd nftables ufw firewalld")

	addresses := vmAddress + " " + ops.Address
	run(t, s.vm, "mount -o ro /dev/vda /mnt; sh /mnt/application.sh vm "+addresses)
	run(t, s.ops, "sh /mnt/application.sh ops "+addresses)
	s.awaitCalls(t)

	return s
}

// step runs a subtest. Each step builds on the previous ones, so a failure ends the test.
func (s *site) step(t *testing.T, name string, body func(*testing.T)) {
	t.Helper()

	if t.Run(name, body) {
		return
	}

	s.saveDiagnostics(t)
	if os.Getenv("VM_PAUSE") == "" {
		t.FailNow()
	}

	marker := s.vm.hypervisor.Write("", 0o600, "paused")
	t.Logf("paused until you delete %s; for a root shell, run: socat -,rawer,escape=29 %s", marker, s.vm.hypervisor.Path("shell.sock"))
	check.Within(t, time.Hour, "the test is resumed", func() string {
		if _, err := os.Stat(marker); err == nil {
			return marker + " still exists"
		}
		return ""
	})
}

const diagnostics = `ip rule; ss -tlnp; nft list ruleset
journalctl --boot --output short-monotonic | grep -v qemu-ga
systemctl --failed; systemctl list-jobs; meshctl capture status; meshctl check --local`

func (s *site) saveDiagnostics(t *testing.T) {
	t.Helper()

	for _, m := range []machine{s.ops, s.vm} {
		ctx, cancel := context.WithTimeout(t.Context(), check.Timeout)
		output, err := m.execute(ctx, diagnostics)
		cancel()

		path := filepath.Join(t.ArtifactDir(), m.name()+".log")
		check.NoError(t, os.WriteFile(path, []byte(output), 0o644))
		t.Logf("the end of %s (error: %v):\n%s", path, err, machines.Tail(path, 60))
	}
}

// try runs a script that stops at its first failing command.
func try(t *testing.T, m machine, script string) (string, error) {
	t.Helper()

	ctx, cancel := context.WithTimeout(t.Context(), timeout)
	defer cancel()

	output, err := m.execute(ctx, "set -e; export LANG=C.UTF-8; "+script)

	return strings.TrimSpace(output), err
}

// run runs a script that must succeed the first time, and logs it.
func run(t *testing.T, m machine, script string) string {
	t.Helper()

	started := time.Now()
	output, err := try(t, m, script)
	t.Logf("%s %s$ %s\n%s", started.Format(time.TimeOnly), m.name(), script, output)
	check.NoError(t, err)

	return output
}

// await polls until attempt succeeds. It reports a long wait, which would otherwise look like a hang.
func await(t *testing.T, what string, attempt func() error) {
	t.Helper()

	started := time.Now()
	reported := started

	check.Within(t, timeout, what, func() string {
		err := attempt()
		if err == nil {
			return ""
		}

		if time.Since(reported) > 30*time.Second {
			t.Logf("waiting until %s: %v", what, err)
			reported = time.Now()
		}

		backOff(started)
		return err.Error()
	})
}

// awaitOutput repeats a script until its output matches a pattern, whatever its exit status.
func awaitOutput(t *testing.T, m machine, script, pattern string) {
	t.Helper()

	want := regexp.MustCompile(pattern)
	await(t, fmt.Sprintf("%q prints %q", script, pattern), func() error {
		output, err := try(t, m, script)
		if !want.MatchString(output) {
			return errors.Join(fmt.Errorf("got:\n%s", output), err)
		}

		t.Logf("%s$ %s\n%s", m.name(), script, output)
		return nil
	})
}
