package share

import (
	"log/slog"
	"runtime/metrics"
	"time"

	"github.com/meshd/meshd/catalog"
)

const (
	// The process is short of CPU time if at least one in delayedShare of its goroutines waits for longDelay before it runs.
	longDelay    = 20 * time.Millisecond
	delayedShare = 10
	// minDelayed keeps a few late timers in a quiet process from counting.
	minDelayed = 3
	// shortChecks is by how many the checks that find a shortage must outnumber the others, so that a burst raises no warning.
	shortChecks = 5
)

// SchedulerDelays returns how many of the runtime's samples of scheduling latency were long, and how many it has taken. Unlike CPU
// usage, this reveals a quota and busy neighbors as well as the proxy's own load.
func SchedulerDelays() (delayed, total uint64) {
	sample := []metrics.Sample{{Name: "/sched/latencies:seconds"}}
	metrics.Read(sample)

	histogram := sample[0].Value.Float64Histogram()
	for i, count := range histogram.Counts {
		total += count
		if histogram.Buckets[i] >= longDelay.Seconds() {
			delayed += count
		}
	}

	return delayed, total
}

// CPUWatch warns while a proxy is short of CPU time. It is not safe for concurrent use.
type CPUWatch struct {
	Log *slog.Logger
	// Delays is SchedulerDelays, or nil to turn the watch off.
	Delays func() (delayed, total uint64)

	delayed, total uint64
	score          int
	warnUntil      time.Time
}

// Problems checks for a shortage, and returns the warning, if any. Call it about once a second.
func (w *CPUWatch) Problems(now time.Time) []catalog.Problem {
	if w.Delays == nil {
		return nil
	}

	if w.shortSinceLastCheck() {
		w.score = min(w.score+1, shortChecks)
	} else {
		w.score = max(w.score-1, 0)
	}

	_, remedy := CPU.describe()

	if w.score == shortChecks {
		if !now.Before(w.warnUntil) {
			w.Log.Warn("calls are delayed because the proxy is low on CPU time", slog.String("remedy", remedy))
		}

		w.warnUntil = now.Add(clearAfter)
	}

	if !now.Before(w.warnUntil) {
		return nil
	}

	return []catalog.Problem{{
		Code: headroomCode, Kind: catalog.ProblemKind(CPU), Severity: catalog.SeverityWarning,
		Text: "mesh-proxy is low on CPU time: calls through it are delayed, and may time out → " + remedy,
	}}
}

func (w *CPUWatch) shortSinceLastCheck() bool {
	delayed, total := w.Delays()
	newDelayed, newTotal := delayed-w.delayed, total-w.total
	w.delayed, w.total = delayed, total

	return newDelayed >= minDelayed && newDelayed*delayedShare >= newTotal
}
