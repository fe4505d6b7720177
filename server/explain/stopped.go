package explain

import (
	"slices"
	"time"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/proxy/flow"
)

const (
	// historyWindow and historyStep select the history that shows how regular a caller is.
	historyWindow, historyStep = 290 * time.Second, 10 * time.Second
	// leastSilence exceeds the time that hosts take to count a call.
	leastSilence = 10 * time.Second
	// Traffic is steady if it has leastSteadyCalls over leastSteadyTime, and has stopped after missedCalls intervals.
	leastSteadyCalls, leastSteadyTime, missedCalls = 5, 4 * time.Second, 3
	// A caller that has resumed after leastPauses similar pauses runs on a schedule.
	leastPauses = 2
)

// HistoryQueries returns the queries for Observations.History. There are none unless the recent calls have paused.
func (s Scope) HistoryQueries(calls flow.Report) (all []flow.Window) {
	if silenceOf(s.rowsOf(calls), s.question.Now) == 0 {
		return nil
	}

	window := s.CallsQuery()
	window.By, window.Step, window.Since = flow.ByTime, catalog.Duration(historyStep), s.question.Now.Add(-historyWindow)

	for _, destination := range s.Destinations {
		window.Destination = destination.String()
		all = append(all, window)
	}

	return all
}

// silenceOf returns the time since the last call. It is 0 if that is too short to matter, if there were no calls,
// or if a connection is still open, because that needs no new calls to work.
func silenceOf(rows []flow.Flow, now time.Time) time.Duration {
	var last time.Time

	for i := range rows {
		if rows[i].Open > 0 {
			return 0
		}
		if rows[i].Last.After(last) {
			last = rows[i].Last
		}
	}

	if last.IsZero() || now.Sub(last) < leastSilence {
		return 0
	}

	return now.Sub(last).Truncate(time.Second)
}

// hasStopped reports whether the calls in a time series were steady, so that a silence is not one of their pauses.
func hasStopped(history []flow.Flow, silence time.Duration) bool {
	steps := slices.DeleteFunc(slices.Clone(history), func(step flow.Flow) bool { return step.Calls() == 0 })
	slices.SortFunc(steps, func(a, b flow.Flow) int { return a.First.Compare(b.First) })

	var (
		start, end time.Time // of the latest run of calls
		calls      uint64
		pauses     int
	)

	for i := range steps {
		gap := steps[i].First.Sub(end)
		if gap > silence/missedCalls {
			start, calls = steps[i].First, 0
		}
		if i > 0 && gap > silence-leastSilence/2 {
			pauses++
		}

		calls += steps[i].Calls()
		if steps[i].Last.After(end) {
			end = steps[i].Last
		}
	}

	return pauses < leastPauses && calls >= leastSteadyCalls && end.Sub(start) >= leastSteadyTime
}
