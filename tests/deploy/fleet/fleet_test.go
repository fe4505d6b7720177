//go:build integration

package fleet_test

import (
	"fmt"
	"os"
	"strings"
	"testing"

	"github.com/meshd/meshd/tests/testutil/machines"
)

func TestMain(m *testing.M) {
	if err := machines.Isolate(); err != nil {
		fmt.Fprintln(os.Stderr, "tests/deploy/fleet:", err)
		os.Exit(1) //nolint:forbidigo // TestMain is the main of a test
	}

	m.Run()
}

// TestRaft follows the guide with the example as it is.
func TestRaft(t *testing.T) {
	f := deploy(t)
	f.follow("Check the result")
	f.wantNoChanges()
	f.follow("Give the team access")
	f.wantRefusal("meshctl denials --token-file secrets/ada.token --dst billing/ledger", "not allowed to tap")

	t.Run("another store is refused", func(t *testing.T) {
		f := f.in(t)
		f.write("secrets/store-ca.pem", "never used")
		f.write("secrets/store.secret", "never used")
		defer f.edit("inventory.yml", "mesh_store: raft", "mesh_store: etcd")()

		f.wantRefusal("ansible-playbook site.yml", "The mesh's state is in raft")
	})

	t.Run("a copy without the secrets doesn't replace them", func(t *testing.T) {
		f := f.in(t)
		f.must("mv secrets elsewhere")
		defer f.must("mv -T elsewhere secrets")

		f.wantRefusal("ansible-playbook workstation.yml", "terraform.token is missing")
	})

	f.secondWeek()
}

func (f *fleet) wantRefusal(command, reason string) {
	f.t.Helper()

	if out, status := f.try(command); status == 0 || !strings.Contains(out, reason) {
		f.t.Errorf("%s exited with %d, want a failure with %q:\n%s", command, status, reason, out)
	}
}

// wantNoChanges runs each tool again under load. The guide's output shows that none of them reports a change.
func (f *fleet) wantNoChanges() {
	f.t.Helper()

	const processes = "systemctl show --property MainPID meshd-server meshd-agent mesh-proxy nomad api stock"
	before := map[string]string{}
	for name, host := range f.hosts {
		before[name] = host.Must(processes)
	}

	f.withoutLoss(func() { f.follow("Run it again") })

	for name, host := range f.hosts {
		if after := host.Must(processes); after != before[name] {
			f.t.Errorf("a unit on %s restarted: %s printed %q, and now %q", name, processes, before[name], after)
		}
	}

	if out, err := f.meshctl("alerts"); err != nil || !strings.Contains(out, "no active alerts") {
		f.t.Errorf("meshctl alerts: error %v, want no alerts:\n%s", err, out)
	}
}
