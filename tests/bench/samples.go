package main

import (
	"cmp"
	"fmt"
	"os"
	"slices"
	"time"

	"github.com/meshd/meshd/tests/bench/figure"
)

// maxStolen is the share of CPU time that the hypervisor may take during a sample.
const maxStolen = 0.01

// sample is what the contenders did between two restarts.
type sample struct {
	// Stolen and Others are the shares of the machine's CPU time that the hypervisor and other processes took.
	Stolen  float64                `json:"stolen"`
	Others  float64                `json:"others"`
	Results map[string]measurement `json:"results"`
}

func (s sample) disturbed() bool { return s.Stolen > maxStolen }

// rowResult is all that was measured of a row.
type rowResult struct {
	row     row
	Name    string            `json:"name"`
	Samples []sample          `json:"samples"`
	Counts  map[string]counts `json:"counts"`
	Configs []config          `json:"configs,omitempty"`
	// Took is the time spent on the row, and lastTook is the time of its latest sample.
	Took     time.Duration `json:"took"`
	lastTook time.Duration
	// Failed describes the failed samples.
	Failed []string `json:"failed,omitempty"`
	// failures counts the failed samples by contender.
	failures map[string]int
}

func newRowResult(r row) *rowResult {
	return &rowResult{row: r, Name: r.name, Counts: map[string]counts{}, failures: map[string]int{}}
}

// fail records a failed sample. Without a culprit, it counts against mesh-proxy, without which the row ends.
func (r *rowResult) fail(culprit string, err error) {
	r.failures[cmp.Or(culprit, meshName)]++

	what := r.Name
	if culprit != "" {
		what += ", " + culprit
	}
	what += ": " + err.Error()
	fmt.Fprintln(os.Stderr, "bench: failed:", what)
	r.Failed = append(r.Failed, what)
}

// used returns the samples that the report is based on: the undisturbed ones, unless too few of them remain.
func (r *rowResult) used() []sample {
	clean := slices.DeleteFunc(slices.Clone(r.Samples), sample.disturbed)
	if len(clean) < minSamples {
		return r.Samples
	}
	return clean
}

// has reports whether a contender has a result.
func (r *rowResult) has(name string) bool { return r.estimate(name, cpuTime).N > 0 }

// A quantity derives one number from a contender's result in a sample.
type quantity func(s sample, name string) float64

func cpuTime(s sample, name string) float64       { return s.Results[name].CPU }
func pathCPU(s sample, name string) float64       { return cpuTime(s, name) + s.Results[name].OtherCPU }
func requestRate(s sample, name string) float64   { return s.Results[name].RequestsPerSecond }
func gigabyteRate(s sample, name string) float64  { return s.Results[name].BytesPerSecond / 1e9 }
func medianLatency(s sample, name string) float64 { return s.Results[name].P50 }
func agentCPU(s sample, name string) float64      { return s.Results[name].AgentCPU }
func proxyCPU(s sample, name string) float64      { return cpuTime(s, name) - agentCPU(s, name) }
func newLinks(s sample, name string) float64      { return float64(s.Results[name].NewLinks) }
func clientDelay(s sample, name string) float64   { return s.Results[name].ClientDelay }
func p90Latency(s sample, name string) float64    { return s.Results[name].P90 }
func p99Latency(s sample, name string) float64    { return s.Results[name].P99 }
func mebibytesInUse(s sample, name string) float64 {
	return float64(s.Results[name].Memory) / (1 << 20)
}

// addedLatency is the median latency minus the direct call's.
func addedLatency(s sample, name string) float64 {
	return s.Results[name].P50 - s.Results[directName].P50
}

// estimate returns the median of a contender's samples.
func (r *rowResult) estimate(name string, q quantity) figure.Estimate {
	var values []float64
	for _, s := range r.used() {
		if _, ok := s.Results[name]; ok {
			values = append(values, q(s, name))
		}
	}
	return figure.Of(values)
}

// medianText formats the median of a contender's samples.
func (r *rowResult) medianText(name string, q quantity, format string) string {
	if !r.has(name) {
		return figure.Missing
	}
	return fmt.Sprintf(format, r.estimate(name, q).Median)
}
