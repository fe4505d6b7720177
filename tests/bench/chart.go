package main

import (
	"fmt"

	"github.com/meshd/meshd/tests/bench/plot"
)

// chartFile is the name of the chart, which is written next to the page.
const chartFile = "benchmarks.svg"

// chart has the CPU time and latency of every published row in which another proxy takes part.
func (r *report) chart() plot.Chart {
	web := plot.Group{Title: "CPU time: HTTP and gRPC"}
	dedicated := plot.Group{Title: "CPU time: TCP on dedicated connections (default)"}
	multiplexed := plot.Group{Title: "CPU time: TCP with multiplex = true"}
	latency := plot.Group{Title: "Latency"}

	for _, result := range r.Rows {
		for _, m := range result.row.metrics() {
			best, found := result.compareWithBest(m)
			if !found || m.higherIsBetter || result.row.section == gatewaySection {
				continue
			}

			group, label := &web, result.row.title
			switch {
			case m.name != cpuMetric().name:
				group, label = &latency, label+": "+m.name
			case result.row.topology.multiplex:
				group = &multiplexed
			case result.row.section == tcpSection:
				group = &dedicated
			}
			line := plot.Line{Label: label, Peer: best.other, Outcome: string(best.outcome), Ratio: best.ratio}
			group.Lines = append(group.Lines, line)
		}
	}

	groups := []plot.Group{web, dedicated, multiplexed, latency}
	return plot.Chart{AltText: altText(groups), Groups: groups}
}

// altText summarizes the chart for readers who can't see it.
func altText(groups []plot.Group) string {
	count := map[outcome]int{}
	for _, group := range groups {
		for _, line := range group.Lines {
			count[outcome(line.Outcome)]++
		}
	}

	return fmt.Sprintf("Chart of CPU time and latency, relative to the best comparable proxy. "+
		"Wins: %d, losses: %d, ties: %d, inconclusive: %d. The tables on this page have the same figures.",
		count[win], count[loss], count[tie], count[inconclusive])
}
