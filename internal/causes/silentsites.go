package causes

import (
	"slices"

	"github.com/meshd/meshd/catalog"
)

// maxSilentSites limits the SiteSilent warnings that the servers add to a node's status.
const maxSilentSites = 4

// isServerWarning reports whether the servers added a problem. A 0.7.0 gateway reports its own, without a reason.
func isServerWarning(p catalog.Problem) bool {
	return p.Code == GatewayWarning && p.Kind == SiteSilent && p.Reason != ""
}

// SilentSites returns the SiteSilent warnings that the servers have added to a node's problems.
func SilentSites(problems []catalog.Problem) []catalog.Problem {
	return slices.DeleteFunc(slices.Clone(problems), func(p catalog.Problem) bool { return !isServerWarning(p) })
}

// WithSilentSites returns the problems that a node has reported, followed by the servers' SiteSilent warnings. It
// omits a warning if the node reports an outage that explains it, or the same warning.
func WithSilentSites(problems, warnings []catalog.Problem) []catalog.Problem {
	reported := slices.DeleteFunc(slices.Clone(problems), isServerWarning)

	warnings = slices.DeleteFunc(slices.Clone(warnings), func(warning catalog.Problem) bool {
		return slices.ContainsFunc(reported, func(p catalog.Problem) bool {
			outage := p.Code == GatewayRejecting && p.Severity != catalog.SeverityWarning
			return p.Service == warning.Service && p.Subject == warning.Subject && (outage || p.Kind == SiteSilent)
		})
	})

	room := min(maxSilentSites, max(catalog.MaxProblems-len(reported), 0))

	return append(reported, warnings[:min(len(warnings), room)]...)
}
