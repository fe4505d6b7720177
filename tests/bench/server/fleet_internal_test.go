package main

import (
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"

	"github.com/meshd/meshd/tests/bench/agents"
)

// costOf returns ten seconds with one scan of two seconds, in which other work takes a tenth of a core.
func costOf(build string, hosts int, scanCPU time.Duration, counts agents.QueryCounts) fleetCost {
	scan := activity{QueryCounts: counts, Length: 2 * time.Second, CPU: scanCPU + 200*time.Millisecond}

	return fleetCost{
		Build: build, Hosts: hosts, PeakMemory: 400 << 20, Scans: []alertScan{{activity: scan}},
		Total: activity{Length: 10 * time.Second, CPU: scanCPU + time.Second},
	}
}

func TestBusyFleetReport(t *testing.T) {
	r := &report{Fleets: []fleetCost{
		costOf(baseBuild, 1000, 3*time.Second, agents.QueryCounts{Surveys: 1000, Rows: 400}),
		costOf(currentBuild, 1000, time.Second, agents.QueryCounts{Surveys: 1000, Rows: 400}),
		costOf(currentBuild, 2500, 4*time.Second, agents.QueryCounts{Surveys: 2500, Rows: 1000, Late: 1}),
	}}

	requireText(t, r.Page(), "| CPU time per alert scan, ms | 1000 | 4000 | 5000 |")
	requireText(t, printed(r),
		"| 0.33 × (1 of 1 scans",
		"| 2500 simulated hosts, this build | 5000 hosts, extrapolated in proportion from 1000 |",
		"| CPU time per alert scan, ms | 3000 | 1000 | 4000 | 5000 |",
		"| per host: server CPU time, µs/s | 400 | 200 | 200 | – |",
	)

	var got []string
	for _, target := range r.fleetBars() {
		got = append(got, target.what+": "+string(target.verdict()))
	}
	want := []string{
		"busy fleet: CPU time per scan ÷ base's: met",
		"busy fleet: incomplete scans, 1000 hosts, base: met",
		"busy fleet: incomplete scans, 1000 hosts, this build: met",
		"busy fleet: incomplete scans, 2500 hosts, this build: missed",
		"busy fleet: CPU time per host, 2500 ÷ 1000 hosts: not measured",
		"busy fleet: CPU time of a scan per host, 2500 ÷ 1000 hosts: missed",
		"busy fleet: CPU time between scans per host, 2500 ÷ 1000 hosts: not measured",
		"busy fleet: memory per host, 2500 ÷ 1000 hosts: not measured",
	}
	if diff := cmp.Diff(want, got); diff != "" {
		t.Errorf("targets (-want +got):\n%s", diff)
	}

	r.Fleets[1].Scans[0].Rows--
	if got := r.scanBar().verdict(); got != unmeasured {
		t.Errorf("with fewer rows than the base's, the target for scans is %s", got)
	}
}
