package alert

import (
	"context"
	"maps"
	"slices"
	"time"

	"github.com/meshd/meshd/ca/spiffe"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/proxy/flow"
	"github.com/meshd/meshd/proxy/flow/tally"
	"github.com/meshd/meshd/server/state"
)

// A slowGroup is a version or an instance that is far slower than the rest of its service.
type slowGroup struct {
	name, cause string
	latency     time.Duration
	// attempts holds the group's share of slow calls in each step. It is fetched only if the service's totals don't
	// show that the problem lasts.
	attempts [steps]fraction
}

// findSlowGroups sets the slow group of each service that has one. start and now are the survey's times.
func findSlowGroups(ctx context.Context, hosts Hosts, g *callGraph, snapshot *state.Snapshot, start, now time.Time) {
	suspects := map[catalog.Name]*service{}

	for _, s := range g.services {
		if !s.local || len(s.attempts) < 2 {
			continue
		}
		if !anyBad(s.attempts, slowMargin) && !anyBad(s.recent, slowMargin) {
			continue
		}

		recent := groupsOf(snapshot, s.recent)
		name, latency, cause := slow(groupsOf(snapshot, s.attempts), recent)
		if name == "" {
			continue
		}

		s.slow = &slowGroup{name: name, cause: cause, latency: latency}

		// The steps of a group with only a slow tail would confirm nothing, so they aren't worth a query.
		lately, _ := split(recent, latency/2, name)
		if !mostlyFast(lately) && s.slowSteps().extent() < confirmSteps && len(suspects) < maxSuspects {
			suspects[s.name] = s
		}
	}

	if len(suspects) > 0 {
		fetchSlowAttempts(ctx, hosts, snapshot, suspects, start, now)
	}
}

// mostlyFast reports whether there were calls, and at least half of them weren't slow.
func mostlyFast(slow fraction) bool { return slow.calls > 0 && slow.rate() <= 0.5 }

// fetchSlowAttempts fills in the attempts of the suspects' slow groups. An instance that load balancers avoid, or one
// among many, may have fewer slow calls than the service's usual tail.
func fetchSlowAttempts(
	ctx context.Context, hosts Hosts, snapshot *state.Snapshot, suspects map[catalog.Name]*service, start, now time.Time,
) {
	groups := map[catalog.InstanceKey]*slowGroup{}
	for _, s := range suspects {
		for key := range s.attempts {
			instance, version := groupNames(snapshot, key)
			if s.slow.name == instance || s.slow.name == version {
				groups[key] = s.slow
			}
		}
	}

	q := tally.Ask(flow.Window{By: flow.ByInstance}, now)
	q.Since, q.Step = start, catalog.Duration(stepLength)
	q.Services = slices.Collect(maps.Keys(suspects))

	addRow := func(k *tally.Key, v *tally.Value) {
		group := groups[catalog.InstanceKey{Service: flow.Service(k.Destination), Node: k.Node, ID: k.Instance}]
		step := (k.Time - start.Unix()) / int64(stepLength/time.Second)

		if group != nil && step >= 0 && step < steps {
			group.attempts[step] = group.attempts[step].plus(slowShare(v.Latency, group.latency/2))
		}
	}

	// On error, the hosts that responded still count.
	_, _ = hosts.Scan(ctx, q, func(_, _ spiffe.ID) tally.RowFunc { return addRow })
}

// slowSteps returns the steps in which the slow group showed, in the service's totals or in its own calls.
func (s *service) slowSteps() streak {
	limit := s.slow.latency / 2

	// The service's usual slow calls must not make a spike look lasting. A large share of them comes from the slow
	// instance itself.
	unusual := min(10*s.usual.share(limit).rate(), 2*unusualShare)

	var r streak
	for _, i := range wholeWindow() {
		if s.inbound[i].share(limit).rate() > unusual {
			r = append(r, i)
		}
	}

	if own := s.slow.slowSteps(); own.extent() > r.extent() {
		return own
	}

	return r
}

// slowSteps returns the steps with slow calls since the group was last fast. Separate spikes don't add up to a lasting
// problem.
func (g *slowGroup) slowSteps() streak {
	var r streak
	for _, i := range wholeWindow() {
		if mostlyFast(g.attempts[i]) {
			break
		}
		if g.attempts[i].bad > 0 {
			r = append(r, i)
		}
	}

	return r
}
