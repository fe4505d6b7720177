package alert

import (
	"fmt"
	"maps"
	"slices"
	"time"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/explain"
	"github.com/meshd/meshd/server/internal/lifecycle"
	"github.com/meshd/meshd/server/state"
)

const (
	codeFlapping = "flapping"
	// flapMemory is how far back an instance's failures are counted.
	flapMemory = 30 * time.Minute
	// maxFlapPause is the longest time between two failures of a flapping instance. Routine deploys are further apart.
	maxFlapPause = 3 * time.Minute
)

// crashes reports whether an event is an instance becoming critical while it was meant to serve.
func crashes(e *client.TimelineEvent) bool {
	return e.Kind == client.TimelineHealth && e.Health == catalog.HealthCritical && !e.Drained
}

// flappingInstances reports the services with an instance that keeps failing its health checks and recovering. events are sorted newest
// first.
func flappingInstances(s *state.Snapshot, events []client.TimelineEvent, now time.Time) (all []finding) {
	rhythms := map[catalog.InstanceKey]*lifecycle.Rhythm{}
	for _, e := range slices.Backward(events) {
		if name, err := catalog.ParseName(e.Service); err == nil && crashes(&e) {
			at(rhythms, catalog.InstanceKey{Service: name, Node: e.Node, ID: e.Instance}).Add(e.Time, maxFlapPause)
		}
	}

	flapping := map[catalog.Name][]catalog.InstanceKey{}
	for _, key := range slices.SortedFunc(maps.Keys(rhythms), catalog.InstanceKey.Compare) {
		if rhythms[key].Active(now) && !outOfService(s, key) {
			flapping[key.Service] = append(flapping[key.Service], key)
		}
	}

	for _, name := range slices.SortedFunc(maps.Keys(flapping), catalog.Name.Compare) {
		keys := flapping[name]
		first, r := keys[0], rhythms[keys[0]]

		f := finding{lasting: true, explains: []condition{is(serviceFlaps, name.String()), is(serviceDown, name.String())}}
		f.Alert = identified(client.Alert{
			Code: codeFlapping, Severity: client.FactWarn, Service: name.String(), Since: r.First, Command: instanceDetails(name),
			Summary: fmt.Sprintf("service %s: instance %s on %s keeps crashing or failing its health checks", name.Short(), first.ID, first.Node),
			Cause:   fmt.Sprintf("it became unhealthy %d times in %s", r.Count, r.Last.Sub(r.First).Round(time.Second)),
			Remedy:  "check the instance's logs and memory limit",
		})
		f.dueTo = []condition{is(nodeDown, first.Node)}

		if len(keys) > 1 {
			f.Cause += fmt.Sprintf("; %d instances are affected", len(keys))
		} else if explain.ServiceStatus(s, name).Instances > 1 {
			f.node = first.Node
		}

		all = append(all, f)
	}

	return all
}
