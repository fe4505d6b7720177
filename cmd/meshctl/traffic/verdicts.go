package traffic

import (
	"cmp"
	"fmt"
	"slices"
	"strconv"

	"github.com/meshd/meshd/ca/spiffe"
	"github.com/meshd/meshd/cmd/meshctl/cli"
	"github.com/meshd/meshd/proxy/flow"
)

// maxNamedServices limits the notes about individual services below a table.
const maxNamedServices = 5

const tcpCaveat = "on tcp ports, the mesh sees only connections, not the errors inside them"

var waitingColumns = []string{"WAITING", "OLDEST"}

// waitingCells returns the cells for waitingColumns. They are empty instead of 0, because Envoy doesn't report waiting requests.
func waitingCells(w flow.Waiting) []string {
	if w.Count == 0 {
		return []string{"", ""}
	}

	return []string{strconv.FormatUint(w.Count, 10), w.Oldest().String()}
}

// successCell formats a row's success rate. For people, it never shows 100% unless every request is known to have succeeded.
func successCell(r *flow.Row, human bool) string {
	switch {
	case human && r.Waiting.Stalled():
		return "stalled"
	case human && r.Waiting.Overdue > 0 && (r.Success == nil || *r.Success == 1):
		return "?"
	case r.Success == nil:
		return ""
	case human && r.Requests == 0 && *r.Success == 1: // an established connection may still have failed
		return "?"
	case human && 2*r.ClientErrors > r.Requests && *r.Success > 0.99:
		return "4xx"
	case human && *r.Success < 1:
		return fmt.Sprintf("%.1f%%", min(*r.Success*100, 99.9))
	default:
		return fmt.Sprintf("%.1f%%", *r.Success*100)
	}
}

// totalsByDestination returns the total of each destination, in the order of the flows.
func totalsByDestination(flows []flow.Flow) []flow.Flow {
	var order []spiffe.ID
	rows := map[spiffe.ID][]flow.Flow{}
	for _, f := range flows {
		if rows[f.Destination] == nil {
			order = append(order, f.Destination)
		}
		rows[f.Destination] = append(rows[f.Destination], f)
	}

	totals := make([]flow.Flow, len(order))
	for i, destination := range order {
		totals[i] = flow.Total(rows[destination])
		totals[i].Destination = destination
	}

	return totals
}

// noteBlindSpots prints what a table's error counts leave out.
func noteBlindSpots(a *cli.App, flows []flow.Flow) {
	stalled := slices.DeleteFunc(totalsByDestination(flows), func(f flow.Flow) bool { return !f.Waiting.Stalled() })
	for _, f := range stalled[:min(len(stalled), maxNamedServices)] {
		a.Note("✗ %s: %s", other(a.Peers.Short(f.Destination, "")), f.Evidence)
	}

	if slices.ContainsFunc(flows, func(f flow.Flow) bool { return f.Sessions > 0 || !f.Empty() }) {
		a.Note(tcpCaveat)
	}
}

// coverageCaveat qualifies the share of protected pairs, which says where calls go and not whether they work.
func coverageCaveat(names cli.Peers, flows []flow.Flow) string {
	totals := totalsByDestination(flows)
	if len(totals) == 0 {
		return ", but no call through the mesh completed in this time range"
	}

	var unproven string
	for _, f := range totals {
		name := other(names.Short(f.Destination, ""))

		switch f.Verdict {
		case flow.Bad:
			return fmt.Sprintf(", but calls to %s have problems: %s", name, f.Evidence)
		case flow.NoEvidence:
			unproven = cmp.Or(unproven, fmt.Sprintf(", but there is no evidence that calls to %s work: %s", name, f.Evidence))
		case flow.Good:
		}
	}

	return cmp.Or(unproven, "; calls that never reach a proxy aren't counted")
}
