package tally_test

import (
	"testing"
	"time"

	"github.com/meshd/meshd/ca/spiffe"
	"github.com/meshd/meshd/proxy/flow"
	"github.com/meshd/meshd/proxy/flow/tally"
	"github.com/meshd/meshd/tests/testutil/check"
)

// A call to or from a peer mesh is counted by only one of this mesh's proxies, and a local call by two.
func TestTimeSeriesCountsCallsBetweenMeshes(t *testing.T) {
	now := time.Unix(36_000, 0)
	web, api := spiffe.Service("home.test", "default", "web"), spiffe.Service("home.test", "default", "api")
	far := spiffe.Service("far.test", "default", "db")

	for _, view := range []flow.View{flow.ByEdge, flow.ByTime} {
		q := tally.Ask(flow.Window{By: view}, now)
		selected, table := check.Must(q.Selector()), tally.Table{}

		add := func(side tally.Side, source, destination spiffe.ID, requests uint64) {
			k, v := tally.Key{Side: side, Call: flow.Call{Source: source, Destination: destination}}, tally.Value{Counts: flow.Counts{Requests: requests}}
			if selected(&k, &v) {
				table.Add(&k, &v)
			}
		}
		add(tally.Sent, web, api, 100)
		add(tally.Received, web, api, 100)
		add(tally.Sent, api, far, 30)
		add(tally.Received, far, api, 20)

		if got := flow.Total(q.Report(table).Flows).Requests; got != 150 {
			t.Errorf("by %s: got %d requests, want 150", view, got)
		}
	}
}
