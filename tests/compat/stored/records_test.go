package stored_test

import (
	"bytes"
	"encoding/json"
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
func checkRoundTrip[K comparable, V any](t *testing.T, snapshot *state.Snapshot, table *state.Table[K, V]) {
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

// checkIncident checks that a server reads the release's incident journal. Servers keep incidents
// for 30 days, so it checks nothing in an older archive.
func checkIncident(t *testing.T, api testServer, dir string) {
	t.Helper()

	var want client.Incident
	check.NoError(t, json.Unmarshal(read(t, dir, "expected", "incident.json"), &want))
	if time.Since(want.Start) > 29*24*time.Hour {
		return
	}

	got, err := client.NewIncidentClient(api.Client).Get(t.Context(), want.ID)
	check.NoError(t, err)
	if got.Cause.ID != want.Cause.ID || !got.Start.Equal(want.Start) {
		t.Errorf("the incident is %+v, want %+v", got, want)
	}
}
