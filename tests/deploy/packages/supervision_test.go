//go:build integration

package packages_test

import (
	"net"
	"slices"
	"testing"

	"github.com/meshd/meshd/tests/testutil/check"
	"github.com/meshd/meshd/tests/testutil/machines"
)

// leaveOldSessions reloads the proxy three times, and returns sessions with the first and the third process.
func leaveOldSessions(t *testing.T, d *machines.Debian) []net.Conn {
	t.Helper()

	d.Must("systemctl start mesh-proxy")
	awaitEcho(t, d)

	first := openEcho(t, d)
	d.Must("systemctl reload mesh-proxy && systemctl reload mesh-proxy")
	third := openEcho(t, d)
	d.Must("systemctl reload mesh-proxy")

	check.Eventually(t, "the empty process exits", func() bool { return len(proxyPIDs(d)) == 3 })
	check.NoError(t, echo(first))
	check.NoError(t, echo(third))

	return []net.Conn{first, third}
}

// wantEndsAllProcesses checks that none of the current proxy processes is left when a command returns.
func wantEndsAllProcesses(t *testing.T, d *machines.Debian, command string) {
	t.Helper()

	before := proxyPIDs(d)
	d.Must(command)

	for _, pid := range proxyPIDs(d) {
		if slices.Contains(before, pid) {
			t.Fatalf("process %s is still running after %s", pid, command)
		}
	}
}

// oldProcessesEndWithUnit checks that no old process is left without supervision.
func oldProcessesEndWithUnit(t *testing.T, deb *patchableDeb) {
	t.Helper()

	const (
		dropIn = "/etc/systemd/system/mesh-proxy.service.d/test.conf"
		crash  = "systemctl kill --kill-who main --signal KILL mesh-proxy"
	)

	d := singleHost(t, deb)
	d.Write("[Service]\nExecStart=\nExecStart=/usr/bin/mesh-proxy --drain-timeout 2s\n", 0o644, "share", "test.conf")
	d.Must("install -D /mnt/test.conf " + dropIn + " && systemctl daemon-reload && systemctl restart mesh-proxy")

	for _, command := range []string{"systemctl stop mesh-proxy", "systemctl restart mesh-proxy"} {
		leaveOldSessions(t, d)
		wantEndsAllProcesses(t, d, command)
	}

	// After a crash, the new main process adopts the old ones.
	sessions := leaveOldSessions(t, d)
	d.Must(crash)
	check.Eventually(t, "systemd restarts the proxy", func() bool {
		return d.Must("systemctl show --value --property NRestarts mesh-proxy") == "1"
	})
	awaitEcho(t, d)
	for _, session := range sessions {
		check.NoError(t, echo(session))
	}
	wantEndsAllProcesses(t, d, "systemctl stop mesh-proxy")

	// Without a new main process, they stop by themselves.
	d.Must("echo Restart=no >>" + dropIn + " && systemctl daemon-reload")
	leaveOldSessions(t, d)
	d.Must(crash)
	check.Eventually(t, "the orphans exit", func() bool { return len(proxyPIDs(d)) == 0 })
}
