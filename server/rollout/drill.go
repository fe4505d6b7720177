package rollout

import (
	"cmp"
	"context"
	"fmt"
	"maps"
	"reflect"
	"slices"
	"time"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/catalog/traffic"
	"github.com/meshd/meshd/internal/retry"
	"github.com/meshd/meshd/proxy/flow"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/state"
)

const (
	keptDrills = 5
	// maxCallers is how many callers get their own row in a report. The rest share otherCallers.
	maxCallers   = 24
	otherCallers = "*"
	maxMissing   = 8
	// drillInterval is the length of the intervals in which a drill is counted. Hosts keep per-second data only briefly, so a single query at
	// the end would blur the start of the drill.
	drillInterval = 10 * time.Second
	// silenceTimeout is how long an interval waits for an unresponsive host.
	silenceTimeout = 15 * time.Second
)

func unfinished(d state.Drill) bool { return !d.Final }

func running(drills []state.Drill, now time.Time) bool {
	return len(drills) > 0 && !drills[0].Stopped && !drills[0].Final && now.Before(drills[0].End)
}

// StartDrill starts a fault drill. It returns false if the same drill is already running, and an error that wraps ErrRefused if a different
// one is.
func StartDrill(tx *state.Tx, service catalog.Name, drill traffic.Drill, by string, now time.Time) (bool, error) {
	rec, _ := state.Drills.Get(tx, service)
	earlier := rec.Value[:min(len(rec.Value), keptDrills-1)]
	d := traffic.DrillReport{Number: 1, Injection: traffic.Injection{Drill: drill, End: now.Add(drill.Fault.For.Std()).UTC()}, Begun: now.UTC(), By: by}
	switch {
	case running(earlier, now) && reflect.DeepEqual(earlier[0].Fault, drill.Fault) && slices.Equal(earlier[0].From, drill.From):
		return false, nil
	case running(earlier, now):
		return false, fmt.Errorf("%w: %s is already running %q until %s", ErrRefused, earlier[0].By, earlier[0].Fault, earlier[0].End.Format(time.RFC3339))
	case len(earlier) > 0:
		d.Number += earlier[0].Number
	}
	return true, cmp.Or(state.Drills.Put(tx, service, append([]state.Drill{{DrillReport: d}}, earlier...)), state.Injections.Put(tx, service, d.Injection))
}

// StopDrill stops a service's fault drill. It returns false if none is running.
func StopDrill(tx *state.Tx, service catalog.Name, now time.Time) (bool, error) {
	state.Injections.Delete(tx, service) // unconditionally, because a host's clock may be behind
	rec, _ := state.Drills.Get(tx, service)
	if !running(rec.Value, now) {
		return false, nil
	}
	drills := slices.Clone(rec.Value)
	drills[0].End, drills[0].Stopped = now.UTC(), true
	return true, state.Drills.Put(tx, service, drills)
}

// countDrills completes a service's drill reports. Faults expire on their own, without it.
func (r *Runner) countDrills(ctx context.Context, service catalog.Name) {
	for answered := time.Now(); ctx.Err() == nil; retry.Sleep(ctx, scanInterval) {
		rec, _ := state.Drills.Get(r.cfg.State.Snapshot(), service)
		drills, i := slices.Clone(rec.Value), -1
		for n, d := range drills {
			if unfinished(d) {
				i = n // the oldest
			}
		}
		if i < 0 {
			return
		}
		d, begins := &drills[i], drills[i].Counted.IsZero()
		calm := d.Begun.Add(-time.Minute)
		if i+1 < len(drills) && drills[i+1].End.After(calm) {
			calm = drills[i+1].End
		}
		if !r.count(ctx, service, d, calm, time.Since(answered) < silenceTimeout) {
			continue
		}
		if answered = time.Now(); d.Counted.Equal(rec.Value[i].Counted) && !d.Final {
			continue
		}
		stored := r.update(ctx, service, func(tx *state.Tx) error {
			if now, _ := state.Drills.Get(tx, service); !slices.Equal(now.Raw, rec.Raw) {
				return errConcurrentChange
			}
			if i == 0 && d.Final {
				state.Injections.Delete(tx, service)
			}
			return state.Drills.Put(tx, service, drills)
		})
		if stored && (begins || d.Final) {
			r.notify(ctx, service, drillEvent(service, d.DrillReport))
		}
	}
}

// count adds the next interval to a report, if one is due: first the time from calm until the drill, and then the drill's whole seconds. If
// patient is set, it returns false rather than omit another host.
func (r *Runner) count(ctx context.Context, service catalog.Name, d *state.Drill, calm time.Time, patient bool) bool {
	end, begins := d.End.Truncate(time.Second), d.Counted.IsZero()
	w := flow.Window{By: flow.ByEdge, Since: d.Counted, Until: end}
	if d.Fault.Status/100 == 4 || d.Fault.GRPCStatus != "" {
		w.By = flow.ByCall // such a status isn't an error by itself, so only the decision identifies it as injected
	}
	now := time.Now()
	settled := now.Add(-time.Second) // proxies have reported everything older
	if begins {
		w.Since, w.Until = aligned(now, now.Sub(calm)), d.Begun.Truncate(time.Second)
	} else if settled.Before(end) {
		w.Until = settled.Truncate(drillInterval)
	}
	if w.Until.After(w.Since) {
		report := r.ask(ctx, service, w)
		// A drill's start is reported immediately. If it is late, the servers were down and hosts are still reconnecting.
		prompt := begins && now.Sub(d.Begun) < 3*time.Second
		if !prompt && patient && len(d.Missing) < maxMissing && slices.ContainsFunc(report.Silent, func(s string) bool { return !slices.Contains(d.Missing, s) }) {
			return false
		}
		if !begins && report.Since.Before(w.Since) || report.Until.After(w.Until) {
			report.Silent = append(report.Silent, "the servers were unavailable: the statistics include some traffic from before or after the drill")
		}
		missing := slices.Compact(slices.Sorted(slices.Values(slices.Concat(d.Missing, report.Silent, report.Inexact))))
		d.Missing, d.Counted = missing[:min(len(missing), maxMissing)], w.Until.UTC()
		addFlows(d, report.Flows, begins)
	}
	if begins {
		d.Counted, d.Tallies = w.Until.Add(time.Second), nil
	} else if !settled.Before(end) {
		d.Final, d.Tallies = true, nil
	}
	return true
}

func addFlows(d *state.Drill, flows []flow.Flow, before bool) {
	tallies := map[string]state.Tally{}
	maps.Copy(tallies, d.Tallies)
	d.Tallies, d.Callers = tallies, slices.Clone(d.Callers)
	row := func(source string) int {
		return slices.IndexFunc(d.Callers, func(c traffic.Felt) bool { return c.Source == source })
	}
	for _, f := range flows {
		name := flow.Service(f.Source)
		if name.IsZero() || !d.Covers(name) || f.Requests == 0 || f.Source.TrustDomain != cmp.Or(f.Destination.TrustDomain, f.Source.TrustDomain) {
			continue
		}
		source := name.String()
		if row(source) < 0 && len(d.Callers) >= maxCallers {
			source = otherCallers
		}
		if row(source) < 0 {
			d.Callers = append(d.Callers, traffic.Felt{Source: source})
		}
		if f.Decision == flow.Failed {
			f.Errors = max(f.Errors, f.Injected)
		}
		tallies[source] = plus(tallies[source], f.Counts)
		if felt := &d.Callers[row(source)]; before {
			felt.Before = figures(tallies[source])
		} else {
			felt.Figures, felt.Injected, felt.Retries = figures(tallies[source]), felt.Injected+f.Injected, felt.Retries+f.Retries
		}
	}
	slices.SortFunc(d.Callers, func(a, b traffic.Felt) int { return cmp.Compare(a.Source, b.Source) })
}

func drillEvent(service catalog.Name, d traffic.DrillReport) client.TimelineEvent {
	e := client.TimelineEvent{ID: fmt.Sprint(d.Number), Time: d.Begun, Kind: client.TimelineDrill, By: d.By}
	e.Summary = fmt.Sprintf("drill %d of %s started: %s for %s", d.Number, service.Short(), d.Fault, d.Fault.For)
	if d.Final {
		var requests, failed uint64
		for _, c := range d.Callers {
			requests, failed = requests+c.Requests, failed+c.Errors
		}
		e.Time, e.Summary = d.End, fmt.Sprintf("drill %d of %s ended: callers saw %d of %d requests fail", d.Number, service.Short(), failed, requests)
		if requests == 0 {
			e.Summary = fmt.Sprintf("drill %d of %s ended with no evidence: no requests were recorded", d.Number, service.Short())
		}
	}
	return e
}
