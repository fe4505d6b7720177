package causes

import (
	"encoding/json"
	"strings"

	"github.com/meshd/meshd/catalog"
)

// advisoryPrefix precedes the code of an advisory from a 0.7.0 agent. The next release can drop it.
const advisoryPrefix = "advisory:"

// IsAdvisory reports whether a problem is one that check shows, but that raises no alert.
func IsAdvisory(p catalog.Problem) bool {
	return p.Advisory || isUnmarkedAdvisory(p)
}

// isUnmarkedAdvisory recognizes the advisories of 0.7.0, whose proxies and agents don't set Problem.Advisory, and whose
// agents and servers drop it. They rely on these codes, kinds and subjects, so don't rename them, and don't add any.
//
// Only for 0.7.0: the next release can drop this.
func isUnmarkedAdvisory(p catalog.Problem) bool {
	switch p.Code {
	case GatewayWarning:
		return true
	case catalog.ProblemPlan:
		return p.Kind == "traefik-canary"
	case catalog.ProblemDNS:
		return p.Subject == "never-worked"
	case catalog.ProblemBypass:
		return p.Kind == "port-open"
	default:
		return false
	}
}

// DecodeReport returns the valid problems in an agent's report. An unreadable report has none.
func DecodeReport(report []byte) []catalog.Problem {
	var problems []catalog.Problem
	if json.Unmarshal(report, &problems) != nil || len(problems) == 0 {
		return nil
	}

	for i, p := range problems {
		problems[i].Code = catalog.ProblemCode(strings.TrimPrefix(string(p.Code), advisoryPrefix))
	}

	return catalog.TrimProblems(problems)
}
