package stored_test

import (
	"bytes"
	"encoding/json"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"

	"github.com/meshd/meshd/ca"
	"github.com/meshd/meshd/server/backup"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/state"
	"github.com/meshd/meshd/tests/testutil/check"
)

// checkInternalRecords decodes the records that expire, or that no API lists. It reads the snapshot
// directly, because a running server would delete the expired ones.
func checkInternalRecords(t *testing.T, dir, keyFile string) {
	t.Helper()

	keys, err := ca.ReadClusterKeys(keyFile)
	check.NoError(t, err)
	cluster := backup.Cluster{TrustDomain: "mesh.test", Key: keys[0], OtherKeys: keys[1:]}
	contents, err := backup.Read(bytes.NewReader(read(t, dir, "snapshot")), cluster)
	check.NoError(t, err)
	snapshot := state.Load(contents.Pairs)

	checkRoundTrip(t, snapshot, state.Silences)
	checkRoundTrip(t, snapshot, state.Acknowledgments)
	checkRoundTrip(t, snapshot, state.OfflineInstances)
	checkRoundTrip(t, snapshot, state.PrunedNodes)
	checkRoundTrip(t, snapshot, state.NodeIdentities)
	checkRoundTrip(t, snapshot, state.NodeStatuses)

	if host, _ := state.HostOf(snapshot, "vm-offline"); host.Grant == nil {
		t.Error("vm-offline has no grant from its join rule")
	}
}

// checkRoundTrip checks that a table has records, and that decoding and encoding them changes nothing.
func checkRoundTrip[K comparable, V any](t *testing.T, snapshot *state.Snapshot, table state.Table[K, V]) {
	t.Helper()

	if len(table.Keys(snapshot)) == 0 {
		t.Errorf("the archive has no %s", table.Kind())
	}
	for key, record := range table.All(snapshot) {
		check.NoError(t, record.Err)

		var want, got any
		check.NoError(t, json.Unmarshal(record.Raw, &want))
		check.NoError(t, json.Unmarshal(check.Must(json.Marshal(record.Value)), &got))
		if diff := cmp.Diff(want, got); diff != "" {
			t.Errorf("%s %v (-want +got):\n%s", table.Kind(), key, diff)
		}
	}
}

// rejuvenateIncidents moves the times in the release's incident journal, and in the expected incident,
// to about a day ago. Otherwise, a server would drop the incidents once the archive is 30 days old.
func rejuvenateIncidents(t *testing.T, dir string) {
	t.Helper()

	const day = 24 * time.Hour

	shift := time.Since(expectedIncident(t, dir).Start).Truncate(day) - day
	date := regexp.MustCompile(`\d{4}-\d\d-\d\dT`)

	for _, name := range []string{"server/incidents.jsonl", "expected/incident.json"} {
		moved := date.ReplaceAllFunc(read(t, dir, name), func(text []byte) []byte {
			const layout = time.DateOnly + "T"
			return check.Must(time.Parse(layout, string(text))).Add(shift).AppendFormat(nil, layout)
		})
		check.NoError(t, os.WriteFile(filepath.Join(dir, name), moved, 0o600))
	}
}

func expectedIncident(t *testing.T, dir string) (incident client.Incident) {
	t.Helper()
	check.NoError(t, json.Unmarshal(read(t, dir, "expected", "incident.json"), &incident))

	return incident
}

// checkIncident checks that a server reads the release's incident journal.
func checkIncident(t *testing.T, api testServer, dir string) {
	t.Helper()

	want := expectedIncident(t, dir)

	got, err := api.Incidents(t.Context(), client.IncidentQuery{Since: want.Start})
	check.NoError(t, err)

	matches := func(i client.Incident) bool { return i.Cause.ID == want.Cause.ID && i.Start.Equal(want.Start) }
	if !slices.ContainsFunc(got.Incidents, matches) {
		t.Errorf("the incidents are %+v, want %+v among them", got, want)
	}
}
