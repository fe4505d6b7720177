//go:build linux

package setup_test

import (
	"os"
	"testing"

	"github.com/meshd/meshd/tests/testutil/check"
)

const needrestartFile = "/etc/needrestart/conf.d/meshd.conf"

func TestNeedrestartOverride(t *testing.T) {
	t.Parallel()

	for role, command := range commands() {
		t.Run(string(role), func(t *testing.T) {
			t.Parallel()
			s := newStandIn(t)
			s.NeedrestartOverride = "override"

			s.apply(command(s))
			if got := string(check.Must(os.ReadFile(s.Root + needrestartFile))); got != "override" {
				t.Errorf("the file contains %q", got)
			}

			s.apply(s.Undo(t.Context(), role, true))
			if s.has("/etc/needrestart") {
				t.Error("the undo left /etc/needrestart behind")
			}
		})
	}
}
