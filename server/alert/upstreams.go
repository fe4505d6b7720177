package alert

import (
	"regexp"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/explain"
	"github.com/meshd/meshd/server/state"
)

// missingUpstream matches an agent's report of an upstream without a service. Agents send it only as text.
var missingUpstream = regexp.MustCompile(`: service (\S+) (?:has no instances|does not exist):`)

// withMissingUpstreams gives the hosts' reports of a missing upstream a common cause. Otherwise, removing one service would raise an alert
// for each host that calls it.
func withMissingUpstreams(s *state.Snapshot, findings []finding) []finding {
	checked := map[catalog.Name]bool{}
	for i, f := range findings {
		if f.Code != string(catalog.ProblemPlan) {
			continue
		}
		match := missingUpstream.FindStringSubmatch(f.Cause)
		if match == nil {
			continue
		}
		name, err := catalog.ParseName(match[1])
		if err != nil {
			continue
		}
		gone := is(serviceGone, name.String())
		findings[i].dueTo, findings[i].lingers = append(f.dueTo, gone), true
		if checked[name] {
			continue
		}
		if checked[name] = true; explain.ServiceStatus(s, name).Instances == 0 {
			findings = append(findings, finding{certainty: minor, explains: []condition{gone, is(serviceDown, gone.of)}, Alert: identified(client.Alert{
				Code: "service_empty", Severity: client.FactWarn, Service: gone.of, Summary: "service " + name.Short() + " has no instances",
				Cause: "it is not registered, but other services have it as an upstream", Remedy: "start the service, or remove those upstreams",
			})})
		}
	}
	return findings
}
