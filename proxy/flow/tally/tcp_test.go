package tally_test

import (
	"bytes"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"

	"github.com/meshd/meshd/proxy/flow"
	"github.com/meshd/meshd/proxy/flow/tally"
)

// TCP counts must not change the main table, which has a fixed number of columns.
func TestTCPCountsAreInTheirOwnTable(t *testing.T) {
	counts := flow.Counts{Sessions: 1}
	plain, with := tally.Table{{}: {Counts: counts}}, tally.Table{{}: {Counts: counts, TCP: flow.TCPCounts{Open: 1, Sent: 2}}}
	if !bytes.Equal(plain.Encode(), with.Encode()) || plain.EncodeTCP() != nil || !tally.IsTCP(with.EncodeTCP()) {
		t.Errorf("without TCP counts: %x and %x; with them: %x and %x", plain.Encode(), plain.EncodeTCP(), with.Encode(), with.EncodeTCP())
	}
}

func TestTCPTrafficCountsOnce(t *testing.T) {
	type tcp = flow.TCPCounts
	for name, row := range map[string]struct {
		sent, received, want tcp
		denied               uint64
	}{
		"both saw it":                 {sent: tcp{Open: 2, Sent: 101}, received: tcp{Open: 2, Sent: 100}, want: tcp{Open: 2, Sent: 100}},
		"an instance's proxy is old":  {sent: tcp{Open: 2, Sent: 100}, received: tcp{Open: 1, Sent: 50}, want: tcp{Open: 2, Sent: 100}},
		"the caller's proxy is old":   {received: tcp{Open: 1, Received: 50}, want: tcp{Open: 1, Received: 50}},
		"idle, to another mesh":       {sent: tcp{Open: 3}, want: tcp{Open: 3}},
		"denied, after a first write": {sent: tcp{Sent: 8}, denied: 1},
	} {
		for _, by := range []flow.View{flow.ByEdge, flow.ByCall} {
			table := tally.Table{
				{Side: tally.Sent}:     {Counts: flow.Counts{Sessions: 1}, TCP: row.sent},
				{Side: tally.Received}: {Counts: flow.Counts{Sessions: 1, Denied: row.denied}, TCP: row.received},
			}
			got := tally.Ask(flow.Window{By: by}, time.Now()).Report(table).Flows
			if len(got) != 1 || got[0].Sessions != 1 || !cmp.Equal(got[0].TCPCounts, row.want) {
				t.Errorf("%s, by %s: %+v", name, by, got)
			}
		}
	}
}

func TestOpenSessionsBelongToThePresent(t *testing.T) {
	now := time.Date(2026, 3, 1, 9, 0, 30, 0, time.UTC)
	past := tally.Ask(flow.Window{Until: now.Add(-time.Minute)}, now)
	q := tally.Ask(flow.Window{By: flow.ByTime}, now)
	if past.TCP, q.TCP = true, true; past.WantsOpenSessions() || !q.WantsOpenSessions() {
		t.Fatal("only the window that ends now should include open sessions")
	}
	table := tally.Table{}
	if err := q.AddOpenSessions(table, tally.Table{{}: {TCP: flow.TCPCounts{Open: 4}}}.EncodeTCP()); err != nil {
		t.Fatal(err)
	}
	report := q.Report(table)
	q.Rank(&report)
	if last := report.Flows[len(report.Flows)-1]; len(report.Flows) != 61 || last.Open != 4 || !last.Time.Equal(now.Truncate(time.Minute)) {
		t.Errorf("the last of %d steps is %+v", len(report.Flows), last)
	}
}

func TestARejectedSessionHidesNoFailure(t *testing.T) {
	request := flow.Call{Method: "GET", Path: "/"}

	for _, by := range []flow.View{flow.ByEdge, flow.ByCall} {
		q := tally.Ask(flow.Window{By: by}, time.Now())
		selected, _ := q.Selector()

		table := tally.Table{}
		for k, v := range (tally.Table{
			{Side: tally.Sent}: {Counts: flow.Counts{Sessions: 1}},
			{Side: tally.Received, Decision: flow.Denied}: {Counts: flow.Counts{Sessions: 1, Denied: 1}},
			{Side: tally.Sent, Call: request, Class: 5}:   {Counts: flow.Counts{Requests: 10, Errors: 10}},
		}) {
			if selected(&k, v) {
				table.Add(&k, v)
			}
		}

		want := flow.Counts{Requests: 10, Errors: 10, Sessions: 1, Denied: 1}
		if diff := cmp.Diff(want, flow.Total(q.Report(table).Flows).Counts); diff != "" {
			t.Errorf("by %s (-want +got):\n%s", by, diff)
		}
	}
}
