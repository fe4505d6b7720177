package alert

import (
	"fmt"
	"maps"
	"slices"
	"time"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/shell"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/state"
)

const (
	codeFlapping = "flapping"
	// flapMemory is how far back a service's failures are counted.
	flapMemory = 30 * time.Minute
)

// flappingServices reports the services whose instances keep crashing, or failing their health checks and recovering.
func flappingServices(s *state.Snapshot, changes changeLog, now time.Time) (all []finding) {
	for _, service := range slices.Sorted(maps.Keys(changes)) {
		events := changes[service]

		name, err := catalog.ParseName(service)
		if err != nil || !slices.ContainsFunc(events, isFailure) {
			continue
		}

		runs := slices.DeleteFunc(failureRuns(name, events), func(run *failureRun) bool {
			return !run.Active(now) || run.isSidelined(s)
		})
		if len(runs) > 0 {
			all = append(all, flappingFinding(s, name, runs, events))
		}
	}

	return all
}

// flappingFinding describes a service's active runs of failures. The first one provides the text.
func flappingFinding(s *state.Snapshot, name catalog.Name, runs []*failureRun, events []*client.TimelineEvent) finding {
	var failed, replacements []catalog.InstanceKey

	for _, run := range runs {
		for _, key := range run.instances {
			if !slices.Contains(failed, key) {
				failed = append(failed, key)
			}
		}

		if key, replaced := run.replacement(s, events); replaced {
			replacements = append(replacements, key)
		}
	}

	service, latest := name.String(), runs[0].latest()
	f := finding{
		Alert:     identified(describeFlapping(name, runs[0], len(failed))),
		lasting:   true,
		explains:  []condition{is(serviceFlaps, service), is(serviceDown, service)},
		dueTo:     []condition{is(nodeDown, latest.Node)},
		instances: slices.Concat(failed, replacements),
		impact:    impact{instances: failed, need: everyInstance},
	}

	elsewhere := func(key catalog.InstanceKey) bool { return key.Node != latest.Node }
	if !slices.ContainsFunc(failed, elsewhere) && slices.ContainsFunc(callableInstances(s, name), elsewhere) {
		f.node = latest.Node
	}

	return f
}

func describeFlapping(name catalog.Name, run *failureRun, affected int) client.Alert {
	instance := fmt.Sprintf("instance %s on %s", run.latest().ID, run.latest().Node)
	duration := run.Last.Sub(run.First).Round(time.Second)

	problem, verb := "keeps crashing or failing its health checks", "became unhealthy"
	if run.reported {
		problem, verb = "keeps crashing", "crashed"
	}

	a := client.Alert{
		Code: codeFlapping, Severity: client.FactWarn, Service: name.String(), Since: run.First,
		Summary: fmt.Sprintf("service %s: %s %s", name.Short(), instance, problem),
		Cause:   fmt.Sprintf("it %s %d times in %s", verb, run.failures, duration),
		Remedy:  "check the instance's logs and memory limit", Command: instanceDetails(name),
	}

	if len(run.instances) > 1 {
		a.Summary = fmt.Sprintf("service %s %s", name.Short(), problem)
		a.Cause = fmt.Sprintf("its instances %s %d times in %s, most recently %s", verb, run.failures, duration, instance)
	}
	if run.reported || len(run.instances) > 1 { // the instances may be gone, but their events remain
		a.Command = shell.Command("meshctl events --service %s", name.Short())
	}
	if affected > 1 {
		a.Cause += fmt.Sprintf("; %d instances are affected", affected)
	}

	return a
}
