//go:build integration

package upgrade_test

import (
	"fmt"
	"slices"
	"testing"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/tests/testutil/check"
	"github.com/meshd/meshd/tests/testutil/meshtest"
	"github.com/meshd/meshd/tests/testutil/programs"
)

// TestIncidentsWithAnOlderServer checks that servers of both versions have the same incidents and silences, and that neither
// raises the feature level.
func TestIncidentsWithAnOlderServer(t *testing.T) {
	t.Parallel()

	release := programs.Latest()
	m := meshtest.Start(t, meshtest.Config{Servers: 3, ServerReleases: []programs.Release{release}})
	older := m.Servers[0]

	m.Apply(`service "db" { ports = [{ name = "main" }] }`)

	// A server that stops can't remain the leader.
	older.Stop()
	id := awaitIncident(t, m.Servers[1])
	older.Start()
	m.AwaitCluster()

	if other := awaitIncident(t, m.Servers[2]); other != id {
		t.Errorf("the servers have the incidents %s and %s", id, other)
	}
	checkLevel(t, m, "with an incident", catalog.MinFeatureLevel)

	older.Upgrade(meshtest.Checkout())
	m.AwaitCluster()

	if got := awaitIncident(t, older); got != id {
		t.Errorf("the upgraded server has incident %s, want %s", got, id)
	}

	// A silence survives a downgrade.
	m.Meshctl("alerts", "silence", "--service", "db", "--for", "1h", "--comment", "planned")
	older.Upgrade(release)
	m.AwaitCluster()
	checkLevel(t, m, "after a silence and a downgrade", catalog.MinFeatureLevel)

	older.Upgrade(meshtest.Checkout())
	m.AwaitCluster()
	m.AwaitOutput("planned", "alerts", "silences")
}

// awaitIncident returns the ID of the open incident about a service without instances.
func awaitIncident(t *testing.T, server *meshtest.Server) (id string) {
	t.Helper()

	check.Retry(t, "the server has the incident", func() error {
		list, err := server.API.Incidents(t.Context(), client.IncidentQuery{State: client.IncidentOpen})
		if err != nil {
			return err
		}

		i := slices.IndexFunc(list.Incidents, func(one client.Incident) bool { return one.Cause.Code == "service_empty" })
		if i < 0 {
			return fmt.Errorf("it has %+v", list.Incidents)
		}
		id = list.Incidents[i].ID

		return nil
	})

	return id
}
