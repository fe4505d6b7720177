package sim_test

import (
	"slices"
	"testing"

	"github.com/meshd/meshd/tests/model/sim"
	"github.com/meshd/meshd/tests/testutil/check"
)

// sample lists the simulations that make test runs: one random seed, and scenarios for the main subjects.
var sample = []string{
	"TestSeeds/1",
	"TestHostsBootBeforeServers/the_servers_fail_during_the_drain",
	"TestIncidentsAreRecordedWithoutReceivers",
	"TestJoinTokensOutliveTheirCreators",
	"TestRejectedCloneStaysOut",
	"TestRestoreKeepsConcurrentRevocations",
	"TestRolesWithoutServers/the_primary_loses_the_servers",
	"TestUndoPrune",
	"TestUnrelatedWriteCausesNoNewPlan",
	"TestWaitCountsProbedInstances/the_host_reconnects",
}

// simulate is sim.Run, except that make test skips the simulations outside the sample.
func simulate(t *testing.T, test func(*testing.T, *sim.Mesh)) {
	t.Helper()

	if !slices.Contains(sample, t.Name()) {
		check.Long(t, "the sample in sample_test.go")
	}

	sim.Run(t, test)
}
