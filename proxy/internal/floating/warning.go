package floating

import (
	"cmp"
	"fmt"
	"log/slog"
	"slices"

	"github.com/meshd/meshd/catalog"
)

const problemCode catalog.ProblemCode = "adopted_address"

// publishWarnings reports the addresses that don't have exactly one claimant. Tracker.mu must be held.
func (t *Tracker) publishWarnings() {
	var warnings []catalog.Problem

	for key, g := range t.groups {
		for _, a := range g.addresses {
			if a.doubt != noDoubt {
				warnings = append(warnings, a.warning(serviceName(key)))
			}
		}
	}

	slices.SortFunc(warnings, func(a, b catalog.Problem) int { return cmp.Compare(a.Text, b.Text) })
	warnings = slices.Compact(warnings) // several callers and ports share an address

	if slices.Equal(warnings, t.warnings) {
		return
	}

	for _, warning := range warnings {
		if !slices.Contains(t.warnings, warning) {
			t.cfg.Log.Warn("adopted address has no single holder", slog.String("address", warning.Subject), slog.String("reason", string(warning.Kind)))
		}
	}

	t.warnings = warnings
	t.cfg.Warn(slices.Clone(warnings))
}

func (a *address) warning(service catalog.Name) catalog.Problem {
	summary := "no instance of %s has the adopted address %s: %s"
	remedy := "this is expected behind NAT; otherwise, its current host needs a running, up-to-date proxy and an accepted instance"

	if a.doubt == conflict {
		summary = "several instances of %s have the adopted address %s: %s"
		remedy = "check the software that moves the address for a split brain"
	}

	effect := "calls go to the recorded instance on node " + a.recorded.Node
	if a.recorded == (Instance{}) {
		effect = "calls fail, because the recorded instance is gone"
	}

	return catalog.Problem{
		Code: problemCode, Kind: catalog.ProblemKind(a.doubt), Subject: a.ip.String(), Severity: catalog.SeverityWarning,
		Service: service.String(), Text: fmt.Sprintf(summary, service.Short(), a.ip, effect) + " → " + remedy,
	}
}

func serviceName(key Key) catalog.Name {
	return catalog.Name{Namespace: key.Service.Namespace, Name: key.Service.Name}
}
