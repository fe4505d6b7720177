package traffic

import (
	"context"
	"fmt"
	"io"
	"iter"
	"os"
	"slices"
	"strconv"
	"strings"
	"sync/atomic"
	"time"

	"github.com/spf13/cobra"
	"golang.org/x/term"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/cmd/meshctl/cli"
	"github.com/meshd/meshd/internal/abbrev"
	"github.com/meshd/meshd/internal/terminal"
	"github.com/meshd/meshd/proxy/flow"
	"github.com/meshd/meshd/server/client"
)

// topOptions controls what top shows.
type topOptions struct {
	interval time.Duration
	once     bool
	edges    bool
	limit    int
	past     period
	human    bool
}

// TopCommand returns the top command.
func TopCommand(a *cli.App) *cobra.Command {
	f := observerFlags{withSites: true}
	var opt topOptions
	c := &cobra.Command{
		Use: "top", Short: "Show live request rates, success rates, and latency", Args: cli.NoArgs,
		Long: `Show live traffic metrics for each service, or for each caller and destination with
--edges: requests per second, success rate, latency, denials, and TCP connections.
Ejected instances are listed below the table, with the callers and the reason.

While an ingress gateway rejects calls, the table has an extra row for it, which
doesn't count toward --limit, and lists the reasons below. Rejected calls never add
rows to the other output formats. In JSON and YAML, a service's "rejected" field
has those for its sites. For all of them, use meshctl flows --by site.

Each request is counted once, with the result that its caller saw after all
retries. If some callers don't report, for example because they are in a peer
mesh, the destination's counts are used instead.

SUCCESS excludes requests that were denied or rate limited, or that received a 5xx
status or no response. LIMITED/S appears while a rate limit is rejecting requests.
Latency runs from the first byte of the request to the last byte of the response,
excludes rejected requests, and is accurate to within 12.5%. With -o json, each
interval is one line.

While there is TCP traffic, the table also shows byte rates and the response time
(RESP): the time from a client's last write to the first byte of the response. It
rises if a database is slow, but not if its callers are.

On tcp ports, the mesh sees only connections. TCP FAILED/S appears while some can't
be established. WAITING and OLDEST appear while HTTP or gRPC requests have been
waiting for their response headers for a second or more. SUCCESS shows ? if there
is no evidence that calls work, "4xx" if that is the status of most responses, and
"stalled" if a fast endpoint has stopped responding for a minute.

With --since, top prints one table of averages for a period in the last 24 hours.

Requires the service:read permission.

Related commands:
  meshctl dependencies   Which services call each other, over 90 days
  meshctl denials        Recently denied requests`,
		Example: `  meshctl top
  meshctl top --edges --dst api
  meshctl top --once -o json
  meshctl top --since 1h`,
		RunE: func(cmd *cobra.Command, _ []string) error {
			if opt.human = a.Human(); opt.past != (period{}) {
				return f.pastTop(cmd.Context(), a, opt)
			}
			o, err := f.observe(a)
			if err != nil {
				return err
			}
			q := flow.Query{Want: flow.Edges, Interval: catalog.Duration(opt.interval)}
			q.Source, q.Destination = f.sides(cmd.Context(), a)
			if err := q.Validate(); err != nil {
				return cli.Usage("%v", err)
			}
			return o.top(cmd.Context(), q, opt)
		},
	}
	f.define(c)
	opt.past.define(c, "")
	c.Flags().DurationVar(&opt.interval, "interval", 2*time.Second, "refresh interval, from 500ms to 1m")
	c.Flags().BoolVar(&opt.once, "once", false, "print one table and exit")
	c.Flags().BoolVar(&opt.edges, "edges", false, "show one row for each source and destination")
	c.Flags().IntVar(&opt.limit, "limit", 0, "maximum number of rows to show")
	return cli.Reads(c)
}

func (f *observerFlags) pastTop(ctx context.Context, a *cli.App, opt topOptions) error {
	w := flow.Window{By: flow.ByService, Limit: opt.limit}
	if opt.edges {
		w.By = flow.ByEdge
	}
	report, err := f.report(ctx, a, w, opt.past, false)
	if err != nil {
		return err
	}
	rows := opt.withGateways(pastRows(report.Report, opt.human), report.sites)
	if a.Human() {
		noteBlindSpots(a, report.Flows)
	}
	return showRows(a, rows, opt)
}

// withGateways applies the limit, and adds the calls that ingress gateways rejected. Any client can cause a rejection,
// so rejections add rows only to the human-readable table, and never displace one.
func (opt topOptions) withGateways(rows []boardRow, sites flow.Report) []boardRow {
	if opt.limit > 0 && len(rows) > opt.limit {
		rows = rows[:opt.limit]
	}

	if opt.human {
		return append(gatewayRows(sites), rows...)
	}

	for _, rejected := range rejections(sites.Flows) {
		for i, row := range rows {
			sameSource := !opt.edges || row.Source == rejected.Source
			if sameSource && row.Destination == rejected.Destination && !row.Destination.IsZero() {
				rows[i].Rejected = append(row.Rejected, rejected)
			}
		}
	}

	return rows
}

// liveBoard holds the latest samples, and the ingress gateways' latest results.
type liveBoard struct {
	flow.RateTable
	sites flow.Report
}

// top collects samples and shows the rate table once per interval.
func (o *observer) top(ctx context.Context, q flow.Query, opt topOptions) error {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	var api atomic.Pointer[client.Client] // the stream may fall back to the local agent
	answers, ended := o.background(ctx, func() iter.Seq2[flow.Answer, error] {
		api.Store(o.api)
		return o.api.Top(ctx, q)
	})
	var board liveBoard
	var sites chan flow.Report
	begun := time.Now()
	tick := time.NewTicker(opt.interval)
	defer tick.Stop()
	// timeout limits the wait for late responses.
	timeout := 2*opt.interval + 4*time.Second
	caught, hasSites, hosts := false, false, 0
	for {
		select {
		case answer := <-answers:
			if answer.Sample != nil {
				board.Add(*answer.Sample, time.Now())
			}
			if answer.Caught && answer.Sample == nil {
				caught, hosts = true, answer.Hosts
			}
			if sites == nil { // only now is it known whether the servers or the local agent respond
				sites = make(chan flow.Report)
				go watchSites(ctx, api.Load, q, sites)
			}
		case board.sites = <-sites:
			hasSites = true
		case now := <-tick.C:
			board.Forget(now.Add(-3*opt.interval - time.Second))
			if opt.once {
				if now.Sub(begun) > timeout {
					return showBoard(o.app, &board, opt)
				}
				continue
			}
			if err := refresh(o.app, &board, opt); err != nil {
				return err
			}
		case err := <-ended:
			return err
		}
		if nobody := caught && hosts == 0 && !o.local; opt.once && (caught && hasSites && board.Ready() || nobody) {
			return showBoard(o.app, &board, opt)
		}
	}
}

// refresh redraws the table, replacing the previous one on a terminal and appending to the output otherwise.
func refresh(a *cli.App, board *liveBoard, opt topOptions) error {
	if a.Format == "json" {
		return a.ShowLine(boardRows(board, opt))
	}
	rows, columns, isTerminal := terminalSize(terminal.Raw(a.Out))
	if !isTerminal || !a.Human() {
		return showBoard(a, board, opt)
	}
	shown := boardRows(board, opt)
	more, ejections := "", footerLines(a.Peers, shown)
	if room := rows - 3; room > 0 && len(shown)+len(ejections) > room {
		more = fmt.Sprintf(", %d more rows not shown", len(shown)+len(ejections)-room)
		ejections = ejections[:min(len(ejections), max(room/2, room-len(shown)))]
		shown = shown[:room-len(ejections)]
	}
	var b strings.Builder
	terminal.Fprintf(&b, "meshctl top, every %s, %s%s; press Ctrl-C to quit\n\n", opt.interval, time.Now().Format("15:04:05"), more)
	if err := a.WriteTable(&b, boardTable(a.Peers, shown, opt)); err != nil {
		return err
	}
	b.WriteString(strings.Join(ejections, ""))
	// Move the cursor home, and clear each line and the rest of the screen while writing, to avoid flicker (ECMA-48, 8.3.21, 8.3.41, 8.3.39).
	var screen strings.Builder
	screen.WriteString("\x1b[H")
	for line := range strings.Lines(b.String()) {
		screen.WriteString(clip(terminal.Line(strings.TrimRight(line, "\n")), columns) + "\x1b[K\n")
	}
	screen.WriteString("\x1b[J")
	_, err := fmt.Fprint(terminal.Raw(a.Out), screen.String())
	return err
}

func showBoard(a *cli.App, board *liveBoard, opt topOptions) error {
	return showRows(a, boardRows(board, opt), opt)
}

func footerLines(names cli.Peers, rows []boardRow) []string {
	return append(ejectionLines(names, rows), rejectionLines(names, rows)...)
}

func showRows(a *cli.App, rows []boardRow, opt topOptions) error {
	if err := a.Show(boardTable(a.Peers, rows, opt), rows); err != nil || !a.Human() {
		return err
	}
	_, err := io.WriteString(a.Out, strings.Join(footerLines(a.Peers, rows), ""))
	return err
}

// boardRow is a row with the instances that its callers have ejected.
type boardRow struct {
	flow.Row
	Ejected []flow.Ejection `json:"ejected,omitempty"`
	// Rejected holds a gateway's rejections in the table, and the rejections of a service's sites in the other formats.
	Rejected []flow.Flow `json:"rejected,omitempty"`
}

func boardRows(board *liveBoard, opt topOptions) []boardRow {
	rows, ejections := board.Rows(opt.edges), board.Ejections()
	out := make([]boardRow, len(rows))
	for i, r := range rows {
		out[i].Row = r
		for _, e := range ejections {
			if e.Destination == r.Destination && (!opt.edges || e.Source == r.Source) {
				out[i].Ejected = append(out[i].Ejected, e)
			}
		}
	}
	return opt.withGateways(out, board.sites)
}

// namedHosts is the maximum number of hosts listed in a line about an ejection.
const namedHosts = 3

// ejectionLines returns the lines below the table that list ejected instances and the callers that ejected them.
func ejectionLines(names cli.Peers, rows []boardRow) (lines []string) {
	for _, r := range rows {
		for _, e := range r.Ejected {
			if lines == nil {
				lines = []string{"\n"}
			}
			hosts := abbrev.List(e.By, namedHosts)
			lines = append(lines, terminal.Line(fmt.Sprintf("%s: %s on %s is ejected (%s) by %d of %d hosts running %s: %s",
				names.Short(e.Destination, ""), e.Instance, e.Node, e.Reason, len(e.By), e.Callers, names.Short(e.Source, ""), hosts))+"\n")
		}
	}
	return lines
}

func boardTable(names cli.Peers, rows []boardRow, opt topOptions) cli.Table {
	t := cli.Table{Wide: 8, Columns: []string{
		"DESTINATION", "RPS", "SUCCESS", "P50", "P95", "P99", "DENIED/S", "TCP OPEN",
		"TCP/S", "BYTES/S OUT", "BYTES/S IN", "LIMITED/S", "RESP P50", "RESP P99", "TCP FAILED/S", "WAITING", "OLDEST",
	}}
	if opt.edges {
		t.Columns, t.Wide = append([]string{"SOURCE"}, t.Columns...), t.Wide+1
	} else {
		t.Columns[0] = "SERVICE"
	}
	for _, r := range rows {
		success := successCell(&r.Row, opt.human)
		name := other(names.Short(r.Destination, ""))
		cells := []string{
			name, rate(r.Requests), success, millis(r.P50), millis(r.P95), millis(r.P99), rate(r.Denied),
			strconv.FormatInt(r.Open, 10), rate(r.Sessions), byteSize(r.Sent), byteSize(r.Received), rate(r.Limited),
			responseTime(r.ResponseP50), responseTime(r.ResponseP99), rate(r.FailedSessions),
		}
		cells = append(cells, waitingCells(r.Waiting)...)
		if opt.past.until != "" { // traffic history doesn't record how many sessions were open
			cells[7] = ""
		}
		if opt.edges {
			source := other(names.Short(r.Source, ""))
			if opt.human && len(r.Rejected) > 0 {
				source = "(clients)"
			}
			cells, name = append([]string{source}, cells...), source+" → "+name
		}
		t.Add(name, cells...)
	}
	if !opt.human { // machine-readable output keeps a fixed column order
		return t
	}
	showIf(&t, slices.ContainsFunc(rows, func(r boardRow) bool { return r.Limited > 0 }), "LIMITED/S")
	if slices.ContainsFunc(rows, func(r boardRow) bool { return r.Open > 0 || r.Sent+r.Received > 0 }) {
		showIf(&t, true, "BYTES/S OUT", "BYTES/S IN")
	}
	showIf(&t, slices.ContainsFunc(rows, func(r boardRow) bool { return r.ResponseP50 != nil }), "RESP P50", "RESP P99")
	showIf(&t, slices.ContainsFunc(rows, func(r boardRow) bool { return r.FailedSessions > 0 }), "TCP FAILED/S")
	showIf(&t, slices.ContainsFunc(rows, func(r boardRow) bool { return r.Waiting.Count > 0 }), waitingColumns...)
	return t
}

// other returns the display name for a row. Services beyond the tracking limit are grouped under "other".
func other(name string) string {
	if name == "?" {
		return "other"
	}
	return name
}

func rate(v float64) string {
	switch {
	case v == 0:
		return "0"
	case v < 10:
		return strconv.FormatFloat(v, 'f', 1, 64)
	default:
		return strconv.FormatFloat(v, 'f', 0, 64)
	}
}

func byteSize(v float64) string {
	units := []string{"", "K", "M", "G"}
	n := 0
	for v >= 1000 && n < len(units)-1 {
		v, n = v/1000, n+1
	}
	return rate(v) + units[n]
}

func millis(v *float64) string {
	switch {
	case v == nil:
		return ""
	case *v >= 1000:
		return strconv.FormatFloat(*v/1000, 'f', 2, 64) + "s"
	default:
		return strconv.FormatFloat(*v, 'f', 1, 64) + "ms"
	}
}

// clip truncates a line to the terminal width. If columns is 0, there is no limit.
func clip(s string, columns int) string {
	if r := []rune(s); columns > 0 && len(r) > columns {
		return string(r[:columns])
	}
	return s
}

// terminalSize reports whether out is a terminal, and its size.
func terminalSize(out io.Writer) (rows, columns int, ok bool) {
	f, isFile := out.(*os.File)
	if !isFile {
		return 0, 0, false
	}
	columns, rows, err := term.GetSize(int(f.Fd()))
	return rows, columns, err == nil
}
