package restore_test

import (
	"encoding/json"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/intentions"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/internal/restore"
	"github.com/meshd/meshd/server/state"
	"github.com/meshd/meshd/server/store"
	"github.com/meshd/meshd/tests/testutil/check"
)

// withIntentions returns a state that has the service db and some intentions.
func withIntentions(all []intentions.Intention) *state.Snapshot {
	db := catalog.Service{Name: "db"}
	pairs := []store.Pair{{Key: state.Services.Path(db.Ref()), Value: check.Must(json.Marshal(db))}}

	for _, intention := range all {
		pairs = append(pairs, store.Pair{Key: state.Intentions.Path(check.Must(intention.Key())), Value: check.Must(json.Marshal(intention))})
	}

	return state.Load(pairs)
}

func TestReopened(t *testing.T) {
	t.Parallel()

	type list = []intentions.Intention

	now := time.Now()
	later := now.Add(time.Hour).UTC()

	allow := intentions.Intention{Source: "web", Destination: "db", Action: intentions.Allow}
	deny := intentions.Intention{Source: "web", Destination: "db", Action: intentions.Deny}
	allowAll := intentions.Intention{Source: "*", Destination: "*", Action: intentions.Allow}
	denyAll := intentions.Intention{Source: "*", Destination: "db", Action: intentions.Deny}
	readOnly := intentions.Intention{Source: "web", Destination: "db", Rules: []intentions.Rule{{Action: intentions.Allow, Methods: []string{"GET"}}}}
	temporary := intentions.Intention{Source: "web", Destination: "db", Action: intentions.Allow, Expires: &later}
	onPorts := func(ports ...string) intentions.Intention {
		return intentions.Intention{Source: "web", Destination: "db", Action: intentions.Allow, Ports: ports}
	}

	for name, row := range map[string]struct {
		live, restored list
		want           client.ReopenedCall
	}{
		"unchanged":           {live: list{allow}, restored: list{allow}},
		"closed":              {live: list{allow}, restored: list{deny}},
		"narrowed":            {live: list{allow}, restored: list{readOnly}},
		"deny without effect": {live: list{deny}},
		"already allowed":     {live: list{allowAll}, restored: list{allowAll, allow}},
		"replaced by a deny":  {list{deny}, list{allow}, client.ReopenedCall{Source: "web"}},
		"deleted allow":       {nil, list{allow}, client.ReopenedCall{Source: "web"}},
		"exception":           {list{allowAll, deny}, list{allowAll}, client.ReopenedCall{Source: "web"}},
		"baseline":            {list{allowAll, denyAll, allow}, list{allowAll}, client.ReopenedCall{Source: "*"}},
		"rules":               {list{readOnly}, list{allow}, client.ReopenedCall{Source: "web", Conditional: true}},
		"expiry":              {list{temporary}, list{allow}, client.ReopenedCall{Source: "web", From: later}},
		"one more port": {
			list{onPorts("sql")}, list{onPorts("sql", "admin")}, client.ReopenedCall{Source: "web", Ports: []string{"admin"}},
		},
	} {
		want := []client.ReopenedCall{}
		if row.want.Source != "" {
			row.want.Destination = "db"
			want = append(want, row.want)
		}

		got := restore.Reopened(withIntentions(row.live), withIntentions(row.restored), "mesh.test", now)
		if diff := cmp.Diff(want, got.Calls); diff != "" {
			t.Errorf("%s (-want +got):\n%s", name, diff)
		}
	}
}
