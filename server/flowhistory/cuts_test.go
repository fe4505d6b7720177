package flowhistory_test

import (
	"context"
	"slices"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"

	"github.com/meshd/meshd/ca/spiffe"
	"github.com/meshd/meshd/proxy/flow"
	"github.com/meshd/meshd/proxy/flow/tally"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/flowhistory"
	"github.com/meshd/meshd/server/internal/query"
	"github.com/meshd/meshd/tests/testutil/check"
)

// withCuts returns a history whose stand-in hosts have reported cuts, and the list of the events that it records.
func withCuts(t *testing.T) (*flowhistory.Memory, *[]string) {
	t.Helper()
	table, now := tally.Table{}, time.Now().Unix()
	add := func(source spiffe.ID, node, reason string) {
		k := tally.Key{Call: flow.Call{Source: source, Destination: api}, Side: tally.Ejection, Node: node, Reason: reason}
		table.Add(&k, &tally.Value{Counts: flow.Counts{Sessions: 2}, First: now, Last: now})
	}
	add(web, "vm-b", tally.CutReason(flow.Cut{Reason: "draining", By: flow.Destination, ReportedBy: flow.Destination}))
	add(web, "vm-a", tally.CutReason(flow.Cut{Reason: "draining", By: flow.Destination, ReportedBy: flow.Caller}))
	add(spiffe.Service("other.mesh", "default", "web"), "vm-b", tally.CutReason(flow.Cut{Reason: "idle", By: flow.Caller, ReportedBy: flow.Destination}))
	add(web, "vm-a", "cut/caller/caller/\x1b[2J")
	var events []string
	cfg := seen(stateWith(t, allow))
	cfg.Record = func(e client.TimelineEvent) {
		events = append(events, e.Kind+" "+e.Source+">"+e.Service+": "+e.Summary)
	}
	cfg.Recall = func(_ context.Context, q tally.Question) (query.Recalled, error) {
		selected, err := q.Selector()
		check.NoError(t, err)
		got := query.Recalled{Table: tally.Table{}}
		return got, tally.Scan(table.Encode(), func(k *tally.Key, v *tally.Value) {
			if selected(k, v) {
				got.Table.Add(k, v)
			}
		})
	}
	return flowhistory.New(cfg), &events
}

func TestCutsBecomeEvents(t *testing.T) {
	history, events := withCuts(t)
	history.Ejections(t.Context())
	slices.Sort(*events)
	want := []string{
		"cut >default/api: sessions from spiffe://other.mesh/ns/default/svc/web to api were cut by the caller's proxy: idle",
		"cut default/web>default/api: sessions from web to api were cut by the destination's proxy on vm-b: draining",
	}
	if diff := cmp.Diff(want, *events); diff != "" {
		t.Errorf("events (-want +got):\n%s", diff)
	}
}

func TestCutsHaveTheirOwnView(t *testing.T) {
	history, _ := withCuts(t)
	nodes := func(reader flowhistory.Reader, by flow.View) (all []string) {
		report, err := history.ReportTo(t.Context(), reader, flow.Window{By: by})
		check.NoError(t, err)
		for _, f := range report.Flows {
			all = append(all, f.Node+" "+f.Cut.Reason)
		}
		slices.Sort(all)
		return all
	}
	ofWeb := flowhistory.Reader{Call: func(c *flow.Call) bool { return c.Source == web || c.Destination == web }}
	for name, test := range map[string]struct{ got, want []string }{
		"all cuts":          {nodes(flowhistory.Reader{}, flow.ByCut), []string{"vm-a draining", "vm-b draining", "vm-b idle"}},
		"the caller's team": {nodes(ofWeb, flow.ByCut), []string{"vm-a draining"}},
		"calls":             {nodes(flowhistory.Reader{}, flow.ByCall), nil},
	} {
		if diff := cmp.Diff(test.want, test.got); diff != "" {
			t.Errorf("%s (-want +got):\n%s", name, diff)
		}
	}
}
