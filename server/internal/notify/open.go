package notify

import (
	"cmp"
	"fmt"
	"maps"
	"slices"

	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/diagnosis"
	"github.com/meshd/meshd/server/internal/incident"
	"github.com/meshd/meshd/server/internal/lifecycle"
)

const (
	overflowID = "more"
	// maxPerShare limits a team's open alerts of one severity at a receiver.
	maxPerShare = 100
	// maxOpen limits the open alerts across all teams, plus the headroom of fair.Admits.
	maxOpen = 1000
)

// openAlerts returns the alerts that should be open at the receiver: the sent ones that haven't resolved, and the firing ones that fit.
// An open alert keeps its highest severity. A silenced one neither opens nor escalates.
func (o *outbox) openAlerts(sent []client.Alert, scan lifecycle.Scan, teamOfNode func(string) string) (open []client.Alert) {
	current := map[string]client.Alert{}
	for _, a := range o.selected(scan.Alerts) {
		current[a.ID] = a
	}

	quota := incident.NewQuota(maxPerShare, maxOpen, teamOfNode)
	for _, a := range sent {
		if a.ID == overflowID || !scan.Blind && o.phase(scan.States[a.ID]) == lifecycle.Resolved {
			continue
		}

		latest := cmp.Or(current[a.ID], a)
		latest.Since = a.Since
		if a.Severity == client.FactFail || latest.Silenced != nil {
			latest.Severity = a.Severity
		}

		delete(current, a.ID)
		quota.Count(latest)
		open = append(open, latest)
	}

	var rest []client.Alert
	for _, a := range slices.SortedFunc(maps.Values(current), diagnosis.Compare) {
		switch s := scan.States[a.ID]; {
		case a.Silenced != nil || s.Starting || s.Phase != lifecycle.Firing || o.phase(s) != lifecycle.Firing:
		case quota.Admit(a):
			open = append(open, a)
		default:
			rest = append(rest, a)
		}
	}
	slices.SortFunc(open, diagnosis.Compare)

	if len(rest) > 0 {
		open = append(open, client.Alert{
			ID: overflowID, Code: overflowID, Severity: rest[0].Severity, Since: rest[0].Since,
			Summary: "some alerts were not sent individually", Command: "meshctl alerts",
			Cause: fmt.Sprintf("%d more are active; most severe: %s", len(rest), rest[0].Summary),
		})
	}

	return open
}

// phase returns the phase of an alert as far as it concerns the receiver.
func (o *outbox) phase(s lifecycle.State) lifecycle.Phase {
	switch {
	case slices.Contains(o.Ignore, s.Alert.Code):
		return lifecycle.Resolved
	case o.Severity == client.FactFail:
		return s.Failure.Phase
	default:
		return s.Phase
	}
}
