package tally_test

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"

	"github.com/meshd/meshd/ca/spiffe"
	"github.com/meshd/meshd/proxy/flow"
	"github.com/meshd/meshd/proxy/flow/tally"
)

// requestRow is a number of requests from web to api, as one side counted them.
type requestRow struct {
	side         tally.Side
	method, path string
	status       uint16
	requests     uint64
}

// reportOf returns the flows and caveats for a window. An old host ignores the filters, and knows no status codes.
func reportOf(t *testing.T, w flow.Window, oldHost bool, rows []requestRow) (flows []string, caveats string) {
	t.Helper()

	q := tally.Ask(w, time.Now())

	received := q
	if oldHost {
		received.Status, received.Method, received.Path, received.Group, received.Statuses = "", "", "", "", false
	}

	selected, err := received.Selector()
	if err != nil {
		t.Fatal(err)
	}

	table := tally.Table{}
	for _, row := range rows {
		call := flow.Call{Source: spiffe.Service("a.org", "x", "web"), Destination: spiffe.Service("a.org", "x", "api"), Method: row.method, Path: row.path}
		k := tally.Key{Call: call, Side: row.side, Decision: flow.Passed, Class: uint8(row.status / 100), Status: row.status}
		v := tally.Value{Counts: flow.Counts{Requests: row.requests}}

		if selected(&k, &v) {
			table.Add(&k, &v)
		}
	}

	table, err = reencode(table)
	if err != nil {
		t.Fatal(err)
	}

	report := q.Report(table)
	q.Rank(&report)

	for _, f := range report.Flows {
		flows = append(flows, strings.Join(strings.Fields(fmt.Sprintf("%s %s %d/%d: %d", f.Method, f.Path, f.Class, f.Status, f.Requests)), " "))
	}

	return flows, strings.Join(report.Inexact, "\n")
}

func TestRequestFiltersAndViews(t *testing.T) {
	rows := []requestRow{
		{tally.Sent, "GET", "/users/{n}", 200, 100},
		{tally.Sent, "GET", "/users/{n}", 404, 20},
		{tally.Sent, "POST", "/login", 401, 7},
		{tally.Sent, "POST", "/login", 500, 2},

		{tally.Received, "GET", "/users/{n}", 200, 100},
		{tally.Received, "GET", "/users/{n}", 404, 20},
		{tally.Received, "GET", "/users/{n}", 503, 1}, // a retry hid it
		{tally.Received, "POST", "/login", 401, 7},
		{tally.Received, "POST", "/login", 500, 2},
	}

	for name, test := range map[string]struct {
		window  flow.Window
		oldHost bool
		want    []string
		caveat  string
	}{
		"endpoints":           {window: flow.Window{By: flow.ByEndpoint}, want: []string{"GET /users/{n} 0/0: 120", "POST /login 0/0: 9"}},
		"status codes":        {window: flow.Window{By: flow.ByStatus, Method: "post"}, want: []string{"4/401: 7", "5/500: 2"}},
		"one code":            {window: flow.Window{Status: "401"}, want: []string{"0/0: 7"}},
		"calls of a class":    {window: flow.Window{By: flow.ByCall, Status: "5xx"}, want: []string{"POST /login 5/500: 2"}},
		"calls keep classes":  {window: flow.Window{By: flow.ByCall, Path: "/log"}, want: []string{"POST /login 4/0: 7", "POST /login 5/0: 2"}},
		"retried errors":      {window: flow.Window{Status: "503"}},
		"template":            {window: flow.Window{By: flow.ByService, Path: "/users/{n}"}, want: []string{"0/0: 120"}},
		"other word":          {window: flow.Window{Path: "/users/me"}},
		"path behind {n}":     {window: flow.Window{Path: "/users/42"}, caveat: "omits 120 requests"},
		"old host, endpoint":  {window: flow.Window{Method: "GET", Path: "/users/"}, oldHost: true, want: []string{"0/0: 120"}},
		"old host, class":     {window: flow.Window{Status: "4xx"}, oldHost: true, want: []string{"0/0: 27"}},
		"old host, one code":  {window: flow.Window{Status: "401"}, oldHost: true, caveat: "omits 27 requests that were recorded only as 4xx"},
		"old host, by status": {window: flow.Window{By: flow.ByStatus}, oldHost: true, want: []string{"2/0: 100", "4/0: 27", "5/0: 2"}},
	} {
		t.Run(name, func(t *testing.T) {
			got, caveats := reportOf(t, test.window, test.oldHost, rows)
			if diff := cmp.Diff(test.want, got); diff != "" {
				t.Error(diff)
			}

			if !strings.Contains(caveats, test.caveat) || test.caveat == "" && caveats != "" {
				t.Errorf("got the caveats %q, want %q", caveats, test.caveat)
			}
		})
	}
}

func TestFiltersReportOverflowRows(t *testing.T) {
	rows := []requestRow{{tally.Sent, tally.Any, tally.AnyPath, 200, 3}, {tally.Sent, "GET", "/a", 200, 1}}

	for _, w := range []flow.Window{{Method: "GET"}, {Path: "/a"}} {
		got, caveats := reportOf(t, w, false, rows)
		if !cmp.Equal(got, []string{"0/0: 1"}) || !strings.Contains(caveats, "omits 3 requests") {
			t.Errorf("%+v: got %q with the caveats %q", w, got, caveats)
		}
	}
}

func TestStatusCodesAreSentOnlyOnRequest(t *testing.T) {
	got, _ := reportOf(t, flow.Window{By: flow.ByCall}, false, []requestRow{{tally.Sent, "GET", "/", 401, 1}, {tally.Sent, "GET", "/", 404, 1}})
	if diff := cmp.Diff([]string{"GET / 4/0: 2"}, got); diff != "" {
		t.Error(diff)
	}
}
