package traffic

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"strconv"
	"time"

	"github.com/meshd/meshd/ca/spiffe"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/cmd/meshctl/cli"
	"github.com/meshd/meshd/internal/abbrev"
	"github.com/meshd/meshd/proxy/flow"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/diagnosis"
)

const (
	// defaultDirectRows limits the table of direct calls without --limit, because a public port can have thousands of clients.
	defaultDirectRows = 50
	maxUnknownHosts   = 10
)

// flowsResult is the traffic history of a time range, along with the calls outside the mesh.
type flowsResult struct {
	flow.Report
	Direct []directRow `json:"direct,omitempty"`
	// Rejected holds the calls that ingress gateways rejected.
	Rejected []flow.Flow `json:"rejected,omitempty"`

	sites     flow.Report
	discovery client.Discovery
}

type directRow struct {
	client.DirectCall
	State diagnosis.DirectState `json:"state"`
}

// addDirect fetches the direct calls that a window selects. A failure never fails the command.
func (r *flowsResult) addDirect(ctx context.Context, o *observer, w flow.Window) {
	if o.local || w.By != flow.ByCall && w.By != flow.ByEdge {
		return
	}
	for _, side := range []string{w.Source, w.Destination} {
		if _, err := spiffe.Parse(side); err == nil { // direct calls have no SPIFFE ID
			return
		}
	}

	found, err := o.api.Discovery(ctx, cmp.Or(w.Destination, w.Source), client.OnlyOptedIn())
	if err != nil {
		o.app.Note("calls outside the mesh are unknown: %s", cli.FirstLine(err))
		return
	}

	r.discovery = found
	r.Direct = selectDirect(found, w, time.Now())
}

// selectDirect returns the calls that match a valid window, starting with the ones that are still direct. Hosts record only the
// time of the latest connection, so the end of the window doesn't apply.
func selectDirect(found client.Discovery, w flow.Window, now time.Time) []directRow {
	source, _ := flow.ParseServices(w.Source)
	destination, _ := flow.ParseServices(w.Destination)

	var rows []directRow
	for i, state := range diagnosis.DirectStates(found) {
		call := found.Calls[i]
		recent := call.Open > 0 || !now.Add(-call.Idle.Std()).Before(w.Since)

		if recent && diagnosis.MatchesService(source, call.Source.Service) && diagnosis.MatchesService(destination, call.Destination.Service) {
			rows = append(rows, directRow{call, state})
		}
	}

	slices.SortStableFunc(rows, func(a, b directRow) int {
		return cmp.Or(cmp.Compare(a.State, b.State), cmp.Compare(a.unnamedEnds(), b.unnamedEnds()))
	})

	return rows
}

func (r directRow) unnamedEnds() int {
	count := 0
	for _, service := range []catalog.Name{r.Source.Service, r.Destination.Service} {
		if service.IsZero() {
			count++
		}
	}
	return count
}

// show prints the table of the mesh's flows, followed by the direct calls. CSV and name output keep only the flows.
func (r *flowsResult) show(a *cli.App, flows cli.Table, limit int) error {
	if a.Human() && len(flows.Rows) == 0 && len(r.Direct)+len(r.Rejected) > 0 {
		a.Note("no calls went through the mesh")
	} else if err := a.Show(flows, r); err != nil {
		return err
	}

	if err := r.showRejected(a); err != nil {
		return err
	}

	if a.Human() {
		noteBlindSpots(a, r.Flows)
	}
	if len(r.Direct) > 0 && (a.Format == "csv" || a.Format == "name") {
		a.Note("this format omits the calls outside the mesh (%d)", len(r.Direct))
	}
	if !a.Human() || len(r.discovery.Hosts) == 0 {
		return nil
	}

	if err := r.showDirect(a, cmp.Or(limit, defaultDirectRows)); err != nil {
		return err
	}

	coverage := diagnosis.CoverageLine(r.discovery)
	if r.discovery.Coverage.Protected > 0 {
		coverage += coverageCaveat(a.Peers, r.Flows)
	}

	a.Note("%s", coverage)
	noteUnknownHosts(a, r.discovery.Hosts)

	return nil
}

func (r *flowsResult) showDirect(a *cli.App, limit int) error {
	if len(r.Direct) == 0 {
		return nil
	}

	table := cli.Table{
		Columns: []string{"SOURCE", "FROM", "PROCESS", "DESTINATION", "ADDRESS", "NOW", "CONNECTIONS", "OPEN", "LAST", "REFUSED", "NODE"},
		Wide:    9,
	}
	for _, row := range r.Direct[:min(len(r.Direct), limit)] {
		from := row.Source.Node
		if from == "" && row.From.IsValid() {
			from = row.From.String()
		}

		table.Add("", cmp.Or(serviceCell(row.Source), "(unknown)"), from, diagnosis.Process(row.Source),
			cmp.Or(serviceCell(row.Destination), diagnosis.Process(row.Destination)), row.To.String(), string(row.State),
			strconv.FormatUint(row.Connections, 10), strconv.Itoa(row.Open), row.Idle.Std().Round(time.Second).String()+" ago",
			strconv.FormatUint(row.Refused, 10), row.Destination.Node)
	}

	if _, err := fmt.Fprintf(a.Out, "\n%s\n", a.Paint(cli.Caution, "Calls outside the mesh (no mTLS, no intentions):")); err != nil {
		return err
	}
	if err := a.WriteTable(a.Out, table); err != nil {
		return err
	}
	if len(r.Direct) > limit {
		a.Note("showing %d of %d calls outside the mesh", limit, len(r.Direct))
	}

	return nil
}

func serviceCell(endpoint client.DirectEndpoint) string {
	switch {
	case endpoint.Service.IsZero():
		return ""
	case endpoint.Proposed:
		return endpoint.Service.Short() + " (proposed)"
	default:
		return endpoint.Service.Short()
	}
}

func noteUnknownHosts(a *cli.App, hosts []client.DiscoveryHost) {
	var names []string
	for _, host := range hosts {
		if host.Unknown != "" {
			names = append(names, cmp.Or(host.Node, "other hosts")+" ("+host.Unknown+")")
		}
	}

	if len(names) > 0 {
		a.Note("calls outside the mesh are unknown on %s", abbrev.List(names, maxUnknownHosts))
	}
}
