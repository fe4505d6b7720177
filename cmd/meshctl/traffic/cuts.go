package traffic

import (
	"context"
	"maps"
	"slices"
	"strconv"
	"strings"

	"github.com/meshd/meshd/cmd/meshctl/cli"
	"github.com/meshd/meshd/proxy/flow"
)

// cutTable formats a report for --by cut.
func cutTable(names cli.Peers, report flow.Report, exact bool) cli.Table {
	t := cli.Table{Columns: []string{"SOURCE", "DESTINATION", "INSTANCE", "REASON", "CUT BY", "REPORTED BY", "NODE", "CUTS", "LAST", "FIRST"}, Wide: 9}
	for i := range report.Flows {
		f := &report.Flows[i]
		call := CallCells(names, f.Call)
		t.Add(call[0]+" → "+call[1], call[0], call[1], f.Instance, f.Cut.Reason, string(f.Cut.By), string(f.Cut.ReportedBy), f.Node,
			strconv.FormatUint(f.Sessions, 10), TimeCell(f.Last, exact), TimeCell(f.First, exact))
	}
	return t
}

// noteCuts prints the reasons of the cuts in a window, which the other views don't show. It ignores errors, because the note
// is only a hint.
func noteCuts(ctx context.Context, a *cli.App, query func(context.Context, flow.Window) (flow.Report, error), w flow.Window) {
	w.By, w.Limit = flow.ByCut, 0
	report, err := query(ctx, w)
	if err != nil {
		return
	}
	reasons := map[string]bool{}
	for i := range report.Flows {
		if reason := report.Flows[i].Cut.Reason; reason != "" {
			reasons[reason] = true
		}
	}
	if len(reasons) > 0 {
		a.Note("the mesh cut sessions in this time range (%s); use --by cut for details", strings.Join(slices.Sorted(maps.Keys(reasons)), ", "))
	}
}
