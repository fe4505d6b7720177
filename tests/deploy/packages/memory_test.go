//go:build integration

package packages_test

import (
	"net"
	"strconv"
	"strings"
	"testing"

	"github.com/meshd/meshd/tests/testutil/check"
	"github.com/meshd/meshd/tests/testutil/machines"
)

// limitMemory applies MemoryMax=512M to the proxy's unit, and returns the file with the peak usage.
//
// Where the memory controller belongs to cgroup v1, the machine's systemd can't enforce the setting.
// The proxy then moves to a v1 cgroup with the same limit, below the test's own. Its successors inherit that.
func limitMemory(t *testing.T, d *machines.Debian) string {
	t.Helper()

	const unit = "/sys/fs/cgroup/system.slice/mesh-proxy.service"

	d.Must("systemctl set-property mesh-proxy MemoryMax=512M")
	if limit, err := d.Try("cat " + unit + "/memory.max"); err == nil {
		if limit != strconv.Itoa(512<<20) {
			t.Fatalf("memory.max is %s", limit)
		}
		return unit + "/memory.peak"
	}

	cgroup := "/sys/fs/cgroup/memory/" + d.Namespace
	d.Must("mkdir /sys/fs/cgroup/memory && mount -t cgroup -o memory cgroup /sys/fs/cgroup/memory && mkdir " + cgroup)
	t.Cleanup(func() {
		check.Retry(t, "the memory cgroup is removed", func() error {
			_, err := d.Try("systemctl kill --signal KILL mesh-proxy; systemctl stop mesh-proxy; rmdir " + cgroup)
			return err
		})
	})

	// The restart lets the proxy see the mount, and the reload starts a process whose memory is all counted.
	d.Must("cd " + cgroup + ` && echo 512M >memory.limit_in_bytes && systemctl restart mesh-proxy &&
systemctl show --value --property MainPID mesh-proxy >cgroup.procs && systemctl reload mesh-proxy`)
	awaitEcho(t, d)

	return cgroup + "/memory.max_usage_in_bytes"
}

// oldProcessesFitInMemory measures the figures in docs/operations/upgrade.md.
func oldProcessesFitInMemory(t *testing.T, deb *patchableDeb) {
	t.Helper()

	const sessionsPerProcess = 100

	d := singleHost(t, deb)
	peakFile := limitMemory(t, d)

	var sessions []net.Conn
	var old []string
	for n := 1; n <= maxOldProcesses; n++ {
		for range sessionsPerProcess {
			sessions = append(sessions, openEcho(t, d))
		}
		old = append(old, d.Must("systemctl show --value --property MainPID mesh-proxy"))
		deb.install(t, d, deb.version(0, n))
	}

	for _, session := range sessions {
		check.NoError(t, echo(session))
	}
	check.NoError(t, echoOnce(d))

	// Each version has its own binary, so the processes share no pages.
	for _, pid := range old {
		memory := d.Must("grep -E '^(VmRSS|RssAnon)' /proc/" + pid + "/status")
		t.Logf("old process %s: %s", pid, strings.Join(strings.Fields(memory), " "))
	}

	peak, _ := d.Try("cat " + peakFile) // memory.peak requires Linux 5.19
	t.Logf("%s: %s", peakFile, peak)
}
