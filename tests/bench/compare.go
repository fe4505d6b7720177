package main

import (
	"math"

	"github.com/meshd/meshd/tests/bench/figure"
)

const (
	// minSamples is the fewest samples that give a 95% confidence interval.
	minSamples = 6
	// minTail is how many requests of each sample must be slower than a published tail percentile.
	minTail = 10

	// negligibleBias is how far the control's whole interval may be from 1.
	negligibleBias = 0.01
	// The tolerances are how far the control's estimate may be from 1.
	meanTolerance   = 0.05
	medianTolerance = 0.10
	tailTolerance   = 0.20
)

// metric is a quantity that is published as a ratio. Each metric of a row has its own verdict.
type metric struct {
	name           string
	value          quantity
	tolerance      float64
	higherIsBetter bool
}

func cpuMetric() metric { return metric{name: "CPU", value: cpuTime, tolerance: meanTolerance} }

// metrics returns everything that the page compares in a row.
func (r row) metrics() []metric {
	if r.section == captureSection {
		return []metric{
			{name: "proxies", value: cpuTime, tolerance: meanTolerance},
			{name: "whole path", value: pathCPU, tolerance: meanTolerance},
		}
	}
	if r.section == noSection || r.single() {
		return r.latencyMetrics()
	}

	return append([]metric{cpuMetric()}, r.latencyMetrics()...)
}

// latencyMetrics returns the row's lines in the latency table. The tail is the highest percentile that a sample can estimate.
func (r row) latencyMetrics() []metric {
	if !r.latency {
		return nil
	}

	requests := r.rounds * (r.requests - r.job.Lead)
	hasP90, hasP99 := requests >= 10*minTail, requests >= 100*minTail
	all := []metric{{name: "median", value: medianLatency, tolerance: medianTolerance}}
	if r.added {
		all = append(all, metric{name: "added median", value: addedLatency, tolerance: medianTolerance})
	}

	// A lost packet delays its own request on any link. A shared link also stalls other requests, which shows at p90.
	if hasP90 && (r.lossy || !hasP99) {
		all = append(all, metric{name: "p90", value: p90Latency, tolerance: tailTolerance})
	}
	if hasP99 {
		all = append(all, metric{name: "p99", value: p99Latency, tolerance: tailTolerance})
	}
	if r.job.Downloads > 0 && r.steady() {
		all = append(all, metric{name: "download GB/s", value: gigabyteRate, tolerance: meanTolerance, higherIsBetter: true})
	}

	return all
}

// ratio divides mesh-proxy's value by another contender's, within each sample.
//
// Except against the control, mesh-proxy's value is the geometric mean of both copies. That mean is
// uncorrelated with the copies' ratio, so sampling until the control agrees favors neither side.
func (r *rowResult) ratio(name string, q quantity) figure.Estimate {
	var ratios []float64
	for _, s := range r.used() {
		ours, second, theirs := q(s, meshName), q(s, controlName), q(s, name)
		if min(ours, second, theirs) <= 0 {
			continue
		}

		if name != controlName {
			ours = math.Sqrt(ours * second)
		}
		ratios = append(ratios, ours/theirs)
	}

	return figure.OfRatios(ratios)
}

// controlAgrees reports whether the two copies of mesh-proxy measure the same. The interval detects
// a systematic error. A noisy row would pass that test too easily, so the estimate must also be close to 1.
func (r *rowResult) controlAgrees(m metric) bool {
	control := r.ratio(controlName, m.value)
	if control.N < minSamples {
		return false
	}

	unbiased := control.Low <= 1+negligibleBias && control.High >= 1-negligibleBias
	return unbiased && max(control.Median, 1/control.Median) <= 1+m.tolerance
}

// outcome is how mesh-proxy compares with another contender.
type outcome string

const (
	win          outcome = "win"
	tie          outcome = "tie"
	loss         outcome = "loss"
	inconclusive outcome = figure.Inconclusive
)

// comparison is the ratio of mesh-proxy to another contender, and what it shows.
type comparison struct {
	other   string
	ratio   figure.Estimate
	outcome outcome
}

func (r *rowResult) compare(name string, m metric) comparison {
	c := comparison{other: name, ratio: r.ratio(name, m.value)}
	lower, higher := c.ratio.High < 1, c.ratio.Low > 1

	switch {
	case c.ratio.N < minSamples:
		c.outcome = inconclusive
	case name == controlName:
		c.outcome = tie // it is shown even if it disagrees, to explain the other cells
	case !r.controlAgrees(m):
		c.outcome = inconclusive
	case !lower && !higher:
		c.outcome = tie
	case higher == m.higherIsBetter:
		c.outcome = win
	default:
		c.outcome = loss
	}

	return c
}

// compareWithBest compares mesh-proxy with the other proxy that has the lowest value, if the row has one.
func (r *rowResult) compareWithBest(m metric) (best comparison, found bool) {
	for _, name := range r.row.peers {
		if isMesh(name) || name == directName || !r.has(name) {
			continue
		}

		c := r.compare(name, m)
		if !found || c.ratio.Median > best.ratio.Median {
			best, found = c, true
		}
	}

	return best, found
}

// cell returns the comparison as Markdown. A loss is bold.
func (c comparison) cell() string {
	switch {
	case c.ratio.N == 0:
		return figure.Missing
	case c.outcome == inconclusive:
		return figure.Inconclusive
	case c.outcome == loss:
		return "**" + c.ratio.Text("%.3f") + "**"
	default:
		return c.ratio.Text("%.3f")
	}
}
