package traffic

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"strconv"
	"time"

	"github.com/meshd/meshd/ca/spiffe"
	"github.com/meshd/meshd/cmd/meshctl/cli"
	"github.com/meshd/meshd/internal/terminal"
	"github.com/meshd/meshd/proxy/flow"
	"github.com/meshd/meshd/server/client"
)

// siteInterval is the minimum period of the ingress gateways' rates in top, which come from the traffic history.
const siteInterval = 5 * time.Second

// siteTable formats the flows of --by site. With exact set, as for CSV, it prints the API's values unchanged.
func siteTable(names cli.Peers, flows []flow.Flow, exact bool) cli.Table {
	t := cli.Table{Wide: 8, Columns: []string{
		"GATEWAY", "SITE", "RESULT", "CALLS", "RATE", "ERRORS", "4XX", "LAST", "FIRST", "DENIED", "LIMITED",
	}}
	number := func(n uint64) string { return strconv.FormatUint(n, 10) }
	rejectedByMesh := false

	for _, f := range flows {
		failures := f.Failures()
		if exact {
			failures = f.Errors
		}

		gateway := other(names.Short(f.Source, ""))
		t.Add(gateway+" "+f.Site.Name, gateway, f.Site.Name, siteResult(f.Site), number(f.Calls()),
			rateCell(&f, exact), number(failures), number(f.ClientErrors),
			TimeCell(f.Last, exact), TimeCell(f.First, exact), number(f.Denied), number(f.Limited))

		rejectedByMesh = rejectedByMesh || f.Site.Rejection == "" && f.Rejected() > 0
	}

	if !exact {
		showIf(&t, rejectedByMesh, "DENIED", "LIMITED")
	}

	return t
}

func siteResult(s flow.SiteResult) string {
	switch {
	case s.Rejection == "":
		return "accepted"
	case s.Regression:
		return "rejected (" + s.Rejection + "), used to succeed"
	default:
		return "rejected (" + s.Rejection + ")"
	}
}

// siteResults returns the ingress gateways' results in a window. It ignores errors, because the results only accompany
// another report.
func siteResults(ctx context.Context, api *client.Client, w flow.Window) flow.Report {
	w.By, w.Limit, w.Step = flow.BySite, 0, 0
	report, _ := api.Flows(ctx, w)

	return report
}

// querySites starts the query for the results that accompany a report, so that both wait for slow hosts together.
func (f *observerFlags) querySites(ctx context.Context, api *client.Client, w flow.Window) <-chan flow.Report {
	views := []flow.View{flow.ByCall, flow.ByEdge, flow.ByService, flow.ByStatus}
	result := make(chan flow.Report, 1)

	if f.withSites && slices.Contains(views, w.By) && !w.FiltersRequests() {
		go func() { result <- siteResults(ctx, api, w) }()
	} else {
		close(result)
	}

	return result
}

// watchSites sends the ingress gateways' recent results until ctx is done.
func watchSites(ctx context.Context, api func() *client.Client, q flow.Query, reports chan<- flow.Report) {
	interval := max(q.Interval.Std(), siteInterval)

	for {
		w := flow.Window{Source: q.Source, Destination: q.Destination, Since: time.Now().Add(-interval)}

		select {
		case reports <- siteResults(ctx, api(), w):
		case <-ctx.Done():
			return
		}

		select {
		case <-time.After(interval):
		case <-ctx.Done():
			return
		}
	}
}

func rejections(flows []flow.Flow) []flow.Flow {
	return slices.DeleteFunc(slices.Clone(flows), func(f flow.Flow) bool { return f.Site.Rejection == "" })
}

// showRejected prints the calls that ingress gateways rejected, below the table of flows.
func (r *flowsResult) showRejected(a *cli.App) error {
	if len(r.Rejected) == 0 || !a.Human() {
		return nil
	}

	if _, err := fmt.Fprint(a.Out, "\nRejected by ingress gateways:\n"); err != nil {
		return err
	}

	return a.WriteTable(a.Out, siteTable(a.Peers, r.Rejected, false))
}

// gatewayRows returns a row of top for each ingress gateway that has rejected calls. It covers all of its clients' calls.
func gatewayRows(sites flow.Report) []boardRow {
	byGateway := map[spiffe.ID][]flow.Flow{}
	for _, f := range sites.Flows {
		byGateway[f.Source] = append(byGateway[f.Source], f)
	}

	rows := []boardRow{}
	for gateway, flows := range byGateway {
		rejected := rejections(flows)
		if len(rejected) == 0 {
			continue
		}

		total := flow.Total(flows)
		total.Destination = gateway

		for _, row := range pastRows(flow.Report{Flows: []flow.Flow{total}}, true) {
			row.Rejected = rejected
			rows = append(rows, row)
		}
	}

	slices.SortFunc(rows, func(a, b boardRow) int { return cmp.Compare(a.Destination.String(), b.Destination.String()) })

	return rows
}

// rejectionLines returns the lines below the table of top that say why ingress gateways reject calls.
func rejectionLines(names cli.Peers, rows []boardRow) (lines []string) {
	for _, r := range rows {
		for _, f := range r.Rejected {
			where := "gateway " + names.Short(f.Source, "")
			if f.Site.Name != "" {
				where += ", site " + f.Site.Name
			}

			line := fmt.Sprintf("%s: %s/s %s", where, rate(f.ActiveRate()), siteResult(f.Site))
			lines = append(lines, terminal.Line(line)+"\n")
		}
	}

	if lines == nil {
		return nil
	}

	return slices.Insert(lines, 0, "\n")
}
