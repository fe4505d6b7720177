//go:build integration && linux

package capture

import (
	"os"
	"path/filepath"
	"testing"
)

// connectFromFixedPort takes a timeout, and prints whether it connected.
const connectFromFixedPort = `import socket, sys
s = socket.socket()
s.bind(("", 21000))
s.settimeout(float(sys.argv[1]))
print("connected" if s.connect_ex(("240.0.0.9", 80)) == 0 else "failed")`

// The callers share a user, and only their cgroups tell them apart.
func TestAbandonedTranslationKeepsNoCgroupIdentity(t *testing.T) {
	r := newReloadRig(t)

	folder, err := os.MkdirTemp(cgroupFolder(""), "meshd-test") //nolint:usetesting // a cgroup
	r.must(err)
	t.Cleanup(func() { _ = os.Remove(folder) })

	cgroup := "/" + filepath.Base(folder)
	r.rules.Callers = append([]Caller{{Port: 15101, Match: Match{Cgroup: cgroup, CgroupID: cgroupID(cgroup)}}}, r.rules.Callers...)
	r.reconcile(0)

	// The first caller's listener never responds, so the second can connect only with its own identity.
	r.shell(`nft 'table inet silent { chain input { type filter hook input priority 0; tcp dport 15101 drop; }; }'`)

	first := r.shell(`echo $$ >"$0/cgroup.procs"; python3 -c "$1" 0.2`, folder, connectFromFixedPort)
	second := r.shell(`python3 -c "$0" 30`, connectFromFixedPort)

	if first != "failed" || second != "connected" {
		t.Errorf("got %q and %q, want the first caller to fail and the second to connect", first, second)
	}
}
