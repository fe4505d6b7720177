package alert

import (
	"maps"
	"slices"
	"time"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/internal/lifecycle"
	"github.com/meshd/meshd/server/state"
)

const (
	// maxFlapPause is the longest time between two failures in a run. Routine deploys are further apart.
	maxFlapPause = 3 * time.Minute
	// crashBurst is how close together several instances' crashes must be to count as one occurrence.
	crashBurst = 5 * time.Second
	// platformLag is how long after a health check a platform may notice an exit.
	platformLag = 5 * time.Second
)

// isFailure reports whether an event is an instance crashing or becoming critical while it was meant to serve.
func isFailure(e *client.TimelineEvent) bool {
	critical := e.Kind == client.TimelineHealth && e.Health == catalog.HealthCritical

	return critical && !e.Drained && e.Detail != client.EventStarting
}

// A failureRun is a series of related failures of a service's instances.
type failureRun struct {
	lifecycle.Rhythm
	// failures also includes those that are part of a burst.
	failures int
	// instances lists those that failed, ordered by their latest failure.
	instances []catalog.InstanceKey
	// reported is set if the failures are crashes that a platform reported, rather than failed health checks.
	reported bool
}

func (r *failureRun) add(key catalog.InstanceKey, at time.Time) {
	inBurst := r.reported && r.Count > 0 && key != r.latest() && at.Sub(r.Last) < crashBurst
	if !inBurst {
		r.Add(at, maxFlapPause)
	}
	if !inBurst && r.Count == 1 {
		r.failures, r.instances = 0, nil
	}

	r.failures++
	r.instances = slices.DeleteFunc(r.instances, func(other catalog.InstanceKey) bool { return other == key })
	r.instances = append(r.instances, key)
}

// latest returns the instance that failed last.
func (r *failureRun) latest() catalog.InstanceKey { return r.instances[len(r.instances)-1] }

// isSidelined reports whether the instance that failed last has been drained on purpose.
func (r *failureRun) isSidelined(s *state.Snapshot) bool {
	_, _, byOperator := s.Drained(r.latest())
	status, _ := state.InstanceStatuses.Get(s, r.latest())

	return byOperator || status.Value.Drain && !r.reported // platforms also drain an instance that has crashed
}

// replacement returns the instance that took over from the one that failed last. events are sorted newest first.
func (r *failureRun) replacement(s *state.Snapshot, events []*client.TimelineEvent) (catalog.InstanceKey, bool) {
	if _, registered := state.Instances.Get(s, r.latest()); registered {
		return catalog.InstanceKey{}, false
	}

	for _, e := range slices.Backward(events) {
		if e.Added && e.Time.After(r.Last) {
			return catalog.InstanceKey{Service: r.latest().Service, Node: e.Node, ID: e.Instance}, true
		}
	}

	return catalog.InstanceKey{}, false
}

// failureRuns returns the latest runs in a service's events, which are sorted newest first. The crashes that platforms
// report form one run, which comes first. A health check can see the same crashes, so the runs must not be added up.
func failureRuns(service catalog.Name, events []*client.TimelineEvent) []*failureRun {
	crashes := &failureRun{reported: true}
	checks := checkFailures{instances: map[catalog.InstanceKey]*instanceHealth{}}

	for _, e := range slices.Backward(events) {
		key := catalog.InstanceKey{Service: service, Node: e.Node, ID: e.Instance}

		switch {
		case e.Instance == "":
		case e.Detail != client.EventCrashed:
			checks.observe(key, e)
		case isFailure(e):
			crashes.add(key, e.Time)
		}
	}

	runs := []*failureRun{crashes}
	for _, key := range slices.SortedFunc(maps.Keys(checks.instances), catalog.InstanceKey.Compare) {
		runs = append(runs, &checks.instances[key].run)
	}

	return append(runs, checks.vacated...)
}

// checkFailures infers runs from failed health checks. A rolling deploy fails every instance's check once, so each
// instance has its own run, which passes to its replacement.
type checkFailures struct {
	instances map[catalog.InstanceKey]*instanceHealth
	// vacated holds the runs of removed instances, until a replacement fails too.
	vacated []*failureRun
}

// instanceHealth is what the events show about one registration of an instance.
type instanceHealth struct {
	// previous is the run before its latest failure.
	run, previous failureRun
	added         time.Time
	// down is set between a failure and the recovery from it. recovered is set once there has been one.
	down, recovered bool
}

func (c *checkFailures) observe(key catalog.InstanceKey, e *client.TimelineEvent) {
	instance := at(c.instances, key)

	switch {
	case e.Added:
		instance.added = e.Time
	case e.Detail == client.EventNewVersion:
		*instance = instanceHealth{}
	case e.Detail == client.EventRemoved:
		c.vacate(instance)
		delete(c.instances, key)
	case isFailure(e):
		c.inherit(instance)
		instance.previous = instance.run
		instance.run.instances = slices.Clone(instance.run.instances)
		instance.run.add(key, e.Time)
		instance.down = true
	case e.Drained && instance.down && e.Time.Sub(instance.run.Last) < platformLag: // it reports a crash by itself
		instance.run, instance.down = instance.previous, false
	case e.Kind == client.TimelineHealth && instance.down:
		instance.down, instance.recovered = false, true
	}
}

// vacate keeps the run of a removed instance if a scheduler may have given up on it. A deploy or a batch job also stops
// before it is deregistered, so that last failure extends the run, but doesn't count.
func (c *checkFailures) vacate(instance *instanceHealth) {
	if !instance.down || !instance.recovered || instance.run.Count < 2 {
		return
	}

	instance.run.Count--
	instance.run.failures--
	c.vacated = append(c.vacated, &instance.run)
}

// inherit gives an instance the newest run that ended before it was registered, unless it already has a run.
func (c *checkFailures) inherit(instance *instanceHealth) {
	if instance.run.Count > 0 {
		return
	}

	for i, run := range slices.Backward(c.vacated) {
		if run.Last.Before(instance.added) {
			instance.run = *run
			c.vacated = slices.Delete(c.vacated, i, i+1)

			return
		}
	}
}
