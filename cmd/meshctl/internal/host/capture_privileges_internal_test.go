package host

import (
	"fmt"
	"os"
	"strings"
	"testing"

	"github.com/meshd/meshd/tests/testutil/check"
)

func TestDropInIsThePackagedOne(t *testing.T) {
	t.Parallel()

	if packaged := string(check.Must(os.ReadFile("../../../packaging/examples/capture.conf"))); captureDropInText != packaged {
		t.Errorf("got\n%s\nwant\n%s", captureDropInText, packaged)
	}
}

func TestOnlyAnUnpreparedUnitIsRestarted(t *testing.T) {
	t.Parallel()

	const (
		unprivileged = "CapInh:\t0000000000000000\nCapEff:\t00000000000804e3\n"
		privileged   = "CapInh:\t0000000000000000\nCapEff:\t00000000000834e3\n"
		plainUnit    = "MainPID=70\nWants=network-online.target\n"
		preparedUnit = "MainPID=70\nWants=network-online.target meshd-capture.service\n"
	)

	for name, tt := range map[string]struct {
		agent agentProcess
		want  bool
	}{
		"new host":                  {agentProcess{70, plainUnit, unprivileged, false}, true},
		"not restarted yet":         {agentProcess{70, preparedUnit, unprivileged, false}, true},
		"drop-in removed":           {agentProcess{70, plainUnit, unprivileged, true}, true},
		"Nomad client":              {agentProcess{70, plainUnit, privileged, false}, true},
		"Nomad client with capture": {agentProcess{70, plainUnit, privileged, true}, false},
		"prepared":                  {agentProcess{70, preparedUnit, privileged, false}, false},
		"another agent":             {agentProcess{7, plainUnit, unprivileged, false}, false},
		"no systemd":                {agentProcess{70, "", unprivileged, false}, false},
		"hidden process":            {agentProcess{70, plainUnit, "", false}, false},
	} {
		if got := tt.agent.needsDropIn(); got != tt.want {
			t.Errorf("%s: got %t", name, got)
		}
	}
}

func TestAgentIsNotRestartedInVain(t *testing.T) {
	t.Parallel()

	const (
		machine = "CapBnd:\t000001ffffffffff\n"
		granted = "CapabilityBoundingSet=cap_chown cap_net_admin cap_net_raw\n"
	)

	for _, row := range []struct{ unit, systemd, want string }{
		{granted + "AmbientCapabilities=\nUser=\n", machine, "<nil>"},
		{granted + "AmbientCapabilities=cap_net_admin\nUser=mesh\n", machine, "<nil>"},
		{"", "", "<nil>"},
		{granted + "AmbientCapabilities=\nUser=mesh\n", machine, "doesn't run as root"},
		{"CapabilityBoundingSet=cap_chown\nUser=\n", machine, "CapabilityBoundingSet"},
		{granted, "CapBnd:\t00000000a80425fb\n", "container"},
	} {
		if got := fmt.Sprint(checkGrant(row.unit, row.systemd)); !strings.Contains(got, row.want) {
			t.Errorf("%q, %q: got %s, want %s", row.unit, row.systemd, got, row.want)
		}
	}
}
