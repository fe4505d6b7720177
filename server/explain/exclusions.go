package explain

import (
	"fmt"
	"maps"
	"slices"
	"strings"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/shell"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/shape"
	"github.com/meshd/meshd/server/state"
)

// OnlyExcluded returns an alert, without an ID, if all of a service's instances are excluded because another namespace owns its name.
// The alert has no command to run blindly, because the owner may only be restarting.
func OnlyExcluded(s *state.Snapshot, service catalog.Name) (client.Alert, bool) {
	owner, owned := state.ServiceOwners.Get(s, service)
	if !owned {
		return client.Alert{}, false
	}

	jobs := map[string]string{} // Nomad namespace to mesh namespace

	for _, instance := range state.RegisteredInstances(s, service) {
		tenancy := instance.Value.Tenancy
		if !tenancy.Excluded || tenancy.Namespace == owner.Value.Namespace { // the owner's instances are about to register again
			return client.Alert{}, false
		}

		jobs[tenancy.NomadNamespace] = tenancy.Namespace
	}

	// An egress rule's service isn't meant to be run by jobs, and can't be deleted.
	if len(jobs) == 0 || s.DirectEgress(service) != nil || len(egressGateways(s, service)) > 0 {
		return client.Alert{}, false
	}

	return client.Alert{
		Code:     "service_empty",
		Severity: client.FactWarn,
		Service:  service.String(),
		Summary:  "service " + service.Short() + " has only excluded instances",
		Cause:    fmt.Sprintf("they run in %s, but the name belongs to namespace %s", describeNamespaces(jobs), owner.Value.Namespace),
		Remedy:   handoverRemedy(s, service, jobs),
	}, true
}

func describeNamespaces(jobs map[string]string) string {
	var names []string

	for _, name := range slices.Sorted(maps.Keys(jobs)) {
		if name == catalog.UnknownNamespace {
			names = append(names, "an unidentified Nomad namespace")
		} else {
			names = append(names, "Nomad namespace "+name)
		}
	}

	return strings.Join(names, " and ")
}

// handoverRemedy describes how to give a service's name to the excluded jobs.
func handoverRemedy(s *state.Snapshot, service catalog.Name, jobs map[string]string) string {
	claimants := slices.Compact(slices.Sorted(maps.Values(jobs)))
	if slices.Equal(claimants, []string{catalog.UnknownNamespace}) {
		return "check that their agents can reach Nomad and read the job"
	}

	remedy := "start the owner's instances or, to hand the name over, "
	if len(claimants) > 1 {
		remedy += "stop the jobs that shouldn't get it and " // the first to register would win
	}

	if shape.IsBackend(s, service) {
		remedy += "temporarily remove it from other services' routes and failover lists and "
	}

	remedy += "run " + shell.Command("meshctl delete service %s", service.Short())
	if !shape.IsImplicit(s, service) {
		remedy += "; then apply the service's declaration again"
	}

	return remedy
}

// addExclusion reports whether a service has only excluded instances. If so, it adds a fact and a next step, once.
func (e *explanation) addExclusion(mark string, service catalog.Name) bool {
	alert, excluded := OnlyExcluded(e.State, service)

	switch {
	case !excluded || slices.Contains(e.Next, alert.Remedy):
	case !e.mayInspect(service):
		if fact := (client.Fact{Mark: mark, Text: alert.Summary}); !slices.Contains(e.Facts, fact) {
			e.fact(mark, "%s", alert.Summary)
		}
	default:
		e.fact(mark, "%s: %s", alert.Summary, alert.Cause)
		e.Next = append(e.Next, alert.Remedy)
	}

	return excluded
}
