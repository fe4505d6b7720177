package traffic

import (
	"cmp"
	"context"
	"slices"
	"strconv"
	"time"

	"github.com/spf13/cobra"

	"github.com/meshd/meshd/ca/spiffe"
	"github.com/meshd/meshd/cmd/meshctl/cli"
	"github.com/meshd/meshd/proxy/flow"
)

// period holds the --since and --until flags.
type period struct{ since, until string }

func (p *period) define(c *cobra.Command, since string) {
	c.Flags().StringVar(&p.since, "since", since, "start of the time range: a duration ago (10m, 7d) or a time (2026-03-01T09:00:00Z)")
	c.Flags().StringVar(&p.until, "until", "", "end of the time range, in the same form as --since (default: now)")
}

func (p *period) read() (since, until time.Time, err error) {
	now := time.Now()
	if since, err = cli.ParseSince(p.since, now); err != nil {
		return since, until, err
	}
	if until, err = flow.ParseTime(p.until, now); err != nil {
		return since, until, cli.Usage("--until %v", err)
	}
	if !until.IsZero() && since.After(until) {
		return since, until, cli.Usage("--until %s is before --since %s: specify an earlier --since", p.until, p.since)
	}
	return since, until, nil
}

// FlowsCommand returns the flows command.
func FlowsCommand(a *cli.App) *cobra.Command {
	var w flow.Window
	c := windowCommand(a, &w, "1h", &cobra.Command{
		Use: "flows", Short: "Query traffic history by service, endpoint, status, or time",
		Long: `Show past calls with their method, path, result, and latency, by default for the
last hour. Hosts keep 24 hours of traffic history and count each request once. A
longer --since also lists calls from up to 90 days ago, without counts. RATE starts
at a row's first call. In CSV, JSON, and YAML, it covers the whole time range.

Paths are shown as templates: {n}, {uuid}, and {id} stand for one segment, and
{rest} for the rest of the path. Use --by instance to see each attempt from the
callers' side, --by time for a time series, or --by cut for the sessions and requests
that a proxy closed while they were in progress, and why.

Use --by endpoint for the totals of each method and path, or --by status for those of
each status code. These views and the --status, --method, and --path filters cover
only HTTP and gRPC requests. A gRPC status counts as its HTTP equivalent.

If there is TCP traffic, the table also shows the sessions that are open now, the
bytes transferred, and the response time (RESP): the time from a client's last write
to the first byte of the response. Sessions count even while they are still open.

WAITING is the number of fully sent HTTP and gRPC requests that have been waiting
for their response headers for a second or more, and OLDEST is the longest wait.
They aren't counted as calls or errors until they end.

Calls that an ingress gateway rejected are listed below the table. Use --by site for
all of each site's results.

If hosts have discovery turned on, another table lists the calls outside the mesh.

The default view (--by call), --by endpoint, --method, and --path require the
service:tap permission. Everything else requires service:read.

Related commands:
  meshctl dependencies     Which services call each other, over 90 days
  meshctl events           Configuration changes and other events
  meshctl egress observe   Calls to hosts outside the mesh`,
		Example: `  meshctl flows --dst api
  meshctl flows --dst api --by endpoint --sort errors
  meshctl flows --dst api --status 401 --by edge
  meshctl flows --dst api --by instance --since 5m
  meshctl flows --src web --by time --since 3h --until 2h`,
	})
	c.Flags().StringVar((*string)(&w.By), "by", string(flow.ByCall), "group by call, edge (caller and destination), service, endpoint, status, instance, site, time, or cut")
	defineRequestFilters(c, &w)
	cli.DurationVar(c, &w.Step, "step", "minimum interval for --by time")
	return c
}

// EdgesCommand returns the dependencies command, also known as edges.
func EdgesCommand(a *cli.App) *cobra.Command {
	return windowCommand(a, &flow.Window{By: flow.ByEdge}, "90d", &cobra.Command{
		Use: "dependencies", Aliases: []string{"edges"}, Short: "List dependencies between services",
		Long: `List each caller and destination, with the times of the first and last call. The
servers keep this service map for 90 days, even for hosts that no longer exist.
Call counts cover at most the last 24 hours.

Requires the service:read permission.`,
		Example: `  meshctl dependencies --dst api
  meshctl dependencies --sort last`,
	})
}

// windowCommand makes c a command that shows a traffic report for a time window.
func windowCommand(a *cli.App, w *flow.Window, since string, c *cobra.Command) *cobra.Command {
	f := observerFlags{withSites: c.Name() == "flows"}
	var p period
	c.Args = cli.NoArgs
	c.RunE = func(cmd *cobra.Command, _ []string) error {
		if w.By == flow.ByInstance {
			w.Step = 0 // the table has one row per instance, not a time series
		}
		result, err := f.report(cmd.Context(), a, *w, p, true)
		if err != nil {
			return err
		}
		report := result.Report
		if w.By == flow.ByCut {
			return a.Show(cutTable(a.Peers, report, a.Format == "csv"), report)
		}
		if w.By == flow.BySite {
			return a.Show(siteTable(a.Peers, report.Flows, a.Format == "csv"), report)
		}
		if w.By == flow.ByTime && f.dst != "" && f.src == "" && a.Human() && !slices.ContainsFunc(report.Flows, hasTraffic) {
			a.Note("%s received no matching calls; if it only makes calls, as an ingress gateway does, filter by source instead", f.dst)
		}
		result.Rejected = rejections(result.sites.Flows)
		t := flowTable(a.Peers, report, cmp.Or(w.By, flow.ByEdge), a.Format == "csv")
		// Machine-readable output keeps a fixed column order, and the dependencies table is too wide for more default columns.
		if a.Human() && cmd.Name() != "dependencies" {
			showIf(&t, slices.ContainsFunc(report.Flows, func(f flow.Flow) bool { return !f.TCPCounts.Empty() }), tcpColumns...)
		}
		if a.Human() {
			showIf(&t, slices.ContainsFunc(report.Flows, func(f flow.Flow) bool { return f.Waiting.Count > 0 }), waitingColumns...)
		}
		return result.show(a, t, w.Limit)
	}
	f.define(c)
	p.define(c, since)
	c.Flags().StringVar(&w.Sort, "sort", "calls", "sort by calls, errors, or latency (highest first), or by last (least recently used first)")
	c.Flags().IntVar(&w.Limit, "limit", 0, "maximum number of rows to show")
	return cli.Reads(c)
}

func hasTraffic(f flow.Flow) bool { return f.Calls() > 0 || !f.TCPCounts.Empty() }

// report queries a time window, and prints notes about any missing data. withDirect adds the calls outside the mesh.
func (f *observerFlags) report(ctx context.Context, a *cli.App, w flow.Window, p period, withDirect bool) (report flowsResult, err error) {
	w.Source, w.Destination = f.sides(ctx, a)
	if w.Since, w.Until, err = p.read(); err != nil {
		return report, err
	}
	if err := w.Validate(); err != nil {
		return report, cli.Usage("%v", err)
	}
	o, err := f.observe(a)
	if err != nil {
		return report, err
	}
	defer a.Progress("Collecting traffic history")()
	sites := f.querySites(ctx, o.api, w)
	if report.Report, err = o.api.Flows(ctx, w); err != nil && o.fallBack(err) {
		sites = f.querySites(ctx, o.api, w)
		report.Report, err = o.api.Flows(ctx, w)
	}
	if err != nil {
		return report, err
	}
	if withDirect && !w.FiltersRequests() { // nothing is known about the requests in direct connections
		report.addDirect(ctx, o, w)
	}
	report.sites = <-sites
	NoteCoverage(a, report.Coverage)
	if w.By == flow.ByCall && !w.FiltersRequests() && a.Human() {
		noteCuts(ctx, a, o.api.Flows, w)
	}
	if !w.Since.IsZero() && report.Since.Sub(w.Since) > time.Minute && a.Human() {
		a.Note("counts cover only the last 24 hours")
	}
	if report.Total > len(report.Flows) {
		a.Note("showing %d of %d", len(report.Flows), report.Total)
	}
	return report, nil
}

// NoteCoverage prints the hosts whose data is missing from a response or is approximate.
func NoteCoverage(a *cli.App, c flow.Coverage) {
	note := func(what string, hosts []string) {
		const most = 10
		for _, host := range hosts[:min(len(hosts), most)] {
			a.Note("%s %s", what, host)
		}
		if len(hosts) > most {
			a.Note("%s %d more hosts", what, len(hosts)-most)
		}
	}
	note("traffic may be missing from", c.Silent)
	note("counts are approximate for", c.Inexact)
}

// CallCells returns the source, destination, port and request of a call, for a table.
func CallCells(names cli.Peers, c flow.Call) []string {
	request := "TCP"
	if c.Method != "" {
		request = c.Method + " " + c.Path
	}
	if c.Upgrade != "" {
		request += " (" + c.Upgrade + ")"
	}
	if c.Destination.IsZero() {
		request = ""
	}
	name := func(id spiffe.ID) string { return other(names.Short(id, c.Destination.TrustDomain)) }
	return []string{name(c.Source), name(c.Destination), c.Port, request}
}

// TimeCell formats a time for a table, in local time or, if exact is set, in machine-readable form.
func TimeCell(t time.Time, exact bool) string {
	switch {
	case t.IsZero():
		return ""
	case exact:
		return t.UTC().Format(time.RFC3339)
	default:
		return t.Local().Format(time.DateTime)
	}
}

var tcpColumns = []string{"TCP OPEN", "BYTES OUT", "BYTES IN", "RESP P50", "RESP P99"}

// tcpCells returns the cells for tcpColumns. With exact set, as for CSV, byte counts aren't abbreviated.
func tcpCells(f *flow.Flow, exact bool) []string {
	if f.TCPCounts.Empty() {
		return make([]string, len(tcpColumns))
	}
	size := func(n uint64) string {
		if exact || n < 1000 {
			return strconv.FormatUint(n, 10)
		}
		return byteSize(float64(n))
	}
	open := ""
	if f.Open > 0 { // 0 would be misleading for a time range in the past
		open = strconv.FormatUint(f.Open, 10)
	}
	return []string{open, size(f.Sent), size(f.Received), responseTime(f.ResponseP50), responseTime(f.ResponseP99)}
}

// rateCell formats a flow's rate over the time that it has data for or, with exact set, as for CSV, over the whole window.
func rateCell(f *flow.Flow, exact bool) string {
	if exact {
		return rate(f.Rate)
	}

	return rate(f.ActiveRate())
}

func flowTable(names cli.Peers, report flow.Report, by flow.View, exact bool) cli.Table {
	figures := []string{"CALLS", "RATE", "ERRORS", "DENIED", "LIMITED", "P50", "P99"}
	columns := map[flow.View][]string{
		flow.ByCall:     {"SOURCE", "DESTINATION", "PORT", "REQUEST", "RESULT", "CALLS", "P50", "P99", "LAST"},
		flow.ByEdge:     {"SOURCE", "DESTINATION", "CALLS", "ERRORS", "DENIED", "P99", "FIRST", "LAST"},
		flow.ByService:  slices.Concat([]string{"DESTINATION"}, figures),
		flow.ByInstance: {"DESTINATION", "NODE", "INSTANCE", "CALLS", "RATE", "ERRORS", "P50", "P99", "LAST"},
		flow.ByEndpoint: {"DESTINATION", "PORT", "REQUEST", "CALLS", "RATE", "ERRORS", "4XX", "DENIED", "P50", "P99"},
		flow.ByStatus:   {"DESTINATION", "STATUS", "CALLS", "RATE", "DENIED", "LIMITED", "P50", "P99"},
		flow.ByTime:     slices.Concat([]string{"TIME"}, figures),
	}[by]
	t := cli.Table{Columns: columns, Wide: len(columns)}
	for _, more := range slices.Concat(figures, []string{"RETRIES", "FIRST", "LAST"}) {
		if !slices.Contains(columns, more) {
			t.Columns = append(t.Columns, more)
		}
	}
	number := func(n uint64) string { return strconv.FormatUint(n, 10) }
	for _, f := range report.Flows {
		call := CallCells(names, f.Call)
		cells := map[string]string{
			"SOURCE": call[0], "DESTINATION": call[1], "PORT": call[2], "REQUEST": call[3], "RESULT": flowResult(&f), "NODE": f.Node, "INSTANCE": f.Instance,
			"CALLS": number(f.Calls()), "RATE": rateCell(&f, exact), "ERRORS": number(f.Errors),
			"DENIED": number(f.Denied), "LIMITED": number(f.Limited),
			"RETRIES": number(f.Retries), "P50": millis(f.P50), "P99": millis(f.P99),
			"STATUS": statusText(&f), "4XX": number(f.ClientErrors),
			"TIME": TimeCell(f.Time, exact), "FIRST": TimeCell(f.First, exact), "LAST": TimeCell(f.Last, exact),
		}
		row := make([]string, len(t.Columns))
		for i, column := range t.Columns {
			row[i] = cells[column]
		}
		name := row[0]
		switch by {
		case flow.ByCall, flow.ByEdge:
			name += " → " + row[1]
		case flow.ByEndpoint:
			name += " " + cells["REQUEST"]
		case flow.ByStatus:
			name += " " + cells["STATUS"]
		default:
		}
		t.Add(name, slices.Concat(row, tcpCells(&f, exact), waitingCells(f.Waiting))...)
	}
	t.Columns = slices.Concat(t.Columns, tcpColumns, waitingColumns)
	return t
}

func flowResult(f *flow.Flow) string {
	text := string(f.Decision)
	switch {
	case f.Decision == flow.Failed && f.Class == 3:
		text = "redirected"
	case f.Decision != flow.Passed:
	case f.Calls() == 0 && f.Waiting.Stalled():
		text = "stalled"
	case f.Calls() == 0 && f.Waiting.Count > 0:
		text = "waiting"
	case f.Sessions > 0 && f.Errors > 0:
		text = string(flow.Failed)
	case f.Class > 0 || f.Requests > 0:
		text = statusText(f)
	}
	if f.Decision != flow.Passed && f.Status > 0 {
		text += " (" + statusText(f) + ")"
	}
	if f.Observation.Would != "" {
		text += ", would " + f.Observation.Would
	}
	return text
}

// pastRows converts a report to rows for top. For people, a row's rates cover the time that it has data for.
func pastRows(report flow.Report, human bool) []boardRow {
	rows := []boardRow{}
	for _, f := range report.Flows {
		if f.Calls() == 0 && f.TCPCounts.Empty() && f.Waiting.Count == 0 {
			continue
		}

		callRate, seconds := f.Rate, max(report.Until.Sub(report.Since).Seconds(), 1)
		if human {
			callRate, seconds = f.ActiveRate(), cmp.Or(f.ActiveSeconds, seconds)
		}

		share := func(n uint64) float64 { return float64(n) / float64(max(f.Calls(), 1)) }
		row := flow.Row{
			Source: f.Source, Destination: f.Destination, P50: f.P50, P95: f.P95, P99: f.P99,
			Requests: callRate * share(f.Requests), Sessions: callRate * share(f.Sessions),
			Denied: callRate * share(f.Denied), Limited: callRate * share(f.Limited),
			Open: int64(f.Open), //nolint:gosec // a number of connections
			Sent: float64(f.Sent) / seconds, Received: float64(f.Received) / seconds, ResponseQuantiles: f.ResponseQuantiles,
			Waiting: f.Waiting, ClientErrors: callRate * share(f.ClientErrors),
		}
		if f.Requests == 0 {
			row.FailedSessions = callRate * share(f.Errors)
		}
		if f.Calls() > 0 {
			row.Success = new(1 - share(f.Unsuccessful()))
		}
		rows = append(rows, boardRow{Row: row})
	}
	return rows
}
