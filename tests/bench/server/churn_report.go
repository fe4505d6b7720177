package main

import (
	"fmt"

	"github.com/meshd/meshd/tests/bench/figure"
	"github.com/meshd/meshd/tests/bench/harness"
)

// changeCosts returns one build's CPU milliseconds and written kilobytes for a change, by round.
func (r *report) changeCosts(build, change string) (cpu, written []float64) {
	for _, cost := range r.ChangeCosts {
		if cost.Build == build && cost.Change == change {
			cpu = append(cpu, millis(cost.CPU))
			written = append(written, float64(cost.Written)/1e3)
		}
	}
	return cpu, written
}

func (r *report) changeCostTable() harness.Table {
	table := harness.Table{
		Title: "Cost of a change",
		Intro: fmt.Sprintf("The combined cost of one change to a host's agent and proxy. The host runs %d services, "+
			"each of which calls %d services with %d instances. Each build has its own server and three real hosts, and *base* is the latest release by default. "+
			"The unrelated write creates an intention between two other services.\n\n"+
			"Each figure is the median of %d changes, with its interval. It covers the %s after the change, so it includes a heartbeat and idle usage, "+
			"but not a save that is delayed for longer. Written bytes include files, sockets and logs (`wchar`).",
			r.options.churn.callers, upstreamServices, upstreamInstances, r.options.churn.rounds, heartbeatWindow),
		Columns: []string{"change", "measurement", currentBuild, baseBuild, "ratio"},
	}

	for _, change := range []string{unrelatedWrite, drainedInstance} {
		cpu, written := r.changeCosts(currentBuild, change)
		if len(cpu) == 0 {
			continue
		}

		row := func(measurement string, current, base []float64) []string {
			ratio := figure.Of(figure.Ratios(current, base))
			return []string{change, measurement, figure.Of(current).Text("%.1f"), figure.Of(base).Text("%.1f"), ratio.Text("%.3f")}
		}
		baseCPU, baseWritten := r.changeCosts(baseBuild, change)
		table.Rows = append(table.Rows, row("CPU, ms", cpu, baseCPU), row("written, KB", written, baseWritten))
	}
	return table
}

// latencySeries holds the figures of one build in a quiet or changing mesh, by round. Times are in milliseconds.
type latencySeries struct {
	changeRate, p50, p99, sendDelay []float64
	cpuPercent, memoryMiB           []float64
}

func (r *report) latencySeries(build string, changing bool) latencySeries {
	var series latencySeries
	for _, round := range r.Latency {
		if round.Build != build || (round.ChangeRate > 0) != changing {
			continue
		}

		series.changeRate = append(series.changeRate, round.ChangeRate)
		series.p50 = append(series.p50, millis(round.P50))
		series.p99 = append(series.p99, millis(round.P99))
		series.sendDelay = append(series.sendDelay, millis(round.SendDelay))
		series.cpuPercent = append(series.cpuPercent, 100*round.Cores)
		series.memoryMiB = append(series.memoryMiB, mebibytes(round.Memory))
	}
	return series
}

// slowdown compares a build's p99 during changes with its quiet p99 in the same round.
func (r *report) slowdown(build string) figure.Estimate {
	return figure.Of(figure.Ratios(r.latencySeries(build, true).p99, r.latencySeries(build, false).p99))
}

func (r *report) latencyTable() harness.Table {
	table := harness.Table{
		Title:   "Latency during changes",
		Intro:   r.latencyMethod(),
		Columns: []string{"build", "changes/s", "p50 ms", "p99 ms", "p99 ÷ quiet", "send delay p99, ms", "agent and proxy CPU, %"},
	}

	for _, build := range []string{currentBuild, baseBuild} {
		for _, changing := range []bool{false, true} {
			series := r.latencySeries(build, changing)
			if len(series.p99) == 0 {
				continue
			}

			slowdown := figure.Missing
			if changing {
				slowdown = r.slowdown(build).Text("%.2f")
			}
			table.Rows = append(table.Rows, []string{
				build,
				fmt.Sprintf("%.1f", figure.Of(series.changeRate).Median),
				figure.Of(series.p50).Text("%.2f"),
				figure.Of(series.p99).Text("%.2f"),
				slowdown,
				fmt.Sprintf("%.2f", figure.Of(series.sendDelay).Median),
				fmt.Sprintf("%.1f", figure.Of(series.cpuPercent).Median),
			})
		}
	}
	return table
}

func (r *report) latencyMethod() string {
	return fmt.Sprintf("A host with %d services and one core sends %d small HTTP/1.1 requests per second through two proxies. "+
		"One of each second's %d changes drains or restores an instance that it calls.",
		r.options.churn.callers, requestsPerSecond, changesPerSecond)
}

func (r *report) churnBars() []bar {
	slowdown := r.slowdown(currentBuild)
	return []bar{{
		what: "changing mesh: request p99 ÷ quiet p99", format: "%.2f ×", limit: 1.5,
		known: slowdown.N > 0, value: slowdown.Median, note: fmt.Sprintf("%.2f to %.2f", slowdown.Low, slowdown.High),
	}}
}
