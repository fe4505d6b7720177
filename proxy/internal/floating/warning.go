package floating

import (
	"cmp"
	"fmt"
	"log/slog"
	"slices"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/shell"
)

// publishWarnings reports the addresses that don't have exactly one claimant. Tracker.mu must be held.
func (t *Tracker) publishWarnings() {
	var warnings []catalog.Problem

	for key, g := range t.groups {
		for _, a := range g.addresses {
			if a.doubt != noDoubt && len(g.members) > 0 { // a service without instances has its own alert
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
	problem := catalog.Problem{
		Code: catalog.ProblemAdoptedAddress, Kind: catalog.ProblemKind(a.doubt),
		Subject: a.ip.String(), Service: service.String(),
	}

	if a.doubt == vacant {
		problem.Severity, problem.Text = catalog.SeverityError, a.vacancyText(service)
	} else {
		problem.Severity, problem.Text = catalog.SeverityWarning, a.fallbackText(service)
	}

	return problem
}

func (a *address) vacancyText(service catalog.Name) string {
	// Proxies forget the claims when the record is cleared, so an unrecorded address has to be recorded first.
	otherwise := shell.Command("meshctl adopt %s --not-floating %s", service.Short(), a.ip.String())
	if !a.evidence.declared {
		otherwise = shell.Command("meshctl adopt %s --floating %s", service.Short(), a.ip.String()) + ", and then " + otherwise
	}

	return fmt.Sprintf("calls to %s at the floating address %s fail: no reachable instance has it → "+
		"bring it up on a host with an accepted instance and a running proxy; only if it is now a NAT address, run %s",
		service.Short(), a.ip, otherwise)
}

// fallbackText describes an address that leads to its recorded instance.
func (a *address) fallbackText(service catalog.Name) string {
	summary := "no instance of %s has the adopted address %s: %s"
	remedy := "this is expected behind NAT; otherwise, its current host needs a running, up-to-date proxy and an accepted instance"

	if a.doubt == conflict {
		summary = "several instances of %s have the adopted address %s: %s"
		remedy = "check the software that moves the address for a split brain; " +
			"meshd can't follow an address that every host has"
	}

	effect := "calls go to the recorded instance on node " + a.recorded.Node
	if a.recorded == (Instance{}) {
		effect = "calls fail, because the recorded instance is gone"
	}

	return fmt.Sprintf(summary, service.Short(), a.ip, effect) + " → " + remedy
}

func serviceName(key Key) catalog.Name {
	return catalog.Name{Namespace: key.Service.Namespace, Name: key.Service.Name}
}
