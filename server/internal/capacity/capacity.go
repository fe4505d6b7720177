// Package capacity warns before a mesh reaches one of the fleet limits in docs/reference/limits.md, and before a token in use expires.
package capacity

import (
	"fmt"

	"github.com/meshd/meshd/server/client"
)

// warnPercent is the usage at which an alert fires.
const warnPercent = 80

// Usage is how much of one limit is in use.
type Usage struct {
	// ID identifies the limit and its subject, such as "instances/vm-a".
	ID string
	// Subject and Unit complete the sentence "SUBJECT is at or near its limit of 5 UNIT".
	Subject, Unit string
	Used, Limit   int
	// Effect is what happens beyond the limit, and Remedy is how to avoid that.
	Effect, Remedy string
}

// Near reports whether used is close enough to limit for an alert.
func Near(used, limit int) bool { return used > 0 && used*100 >= limit*warnPercent }

// Alerts returns a warning for each limit that is nearly or fully used. The alerts name no service or node, so they are visible only
// to operators, and are never mistaken for the cause of an incident.
func Alerts(all ...Usage) []client.Alert {
	var alerts []client.Alert
	for _, usage := range all {
		if !Near(usage.Used, usage.Limit) {
			continue
		}

		alerts = append(alerts, client.Alert{
			ID:       "capacity/" + usage.ID,
			Code:     "capacity",
			Severity: client.FactWarn,
			Summary:  fmt.Sprintf("%s is at or near its limit of %d %s", usage.Subject, usage.Limit, usage.Unit),
			Cause:    fmt.Sprintf("it has %d; beyond the limit, %s", usage.Used, usage.Effect),
			Remedy:   usage.Remedy,
		})
	}
	return alerts
}
