package main

import (
	"fmt"
	"slices"

	"github.com/meshd/meshd/tests/bench/figure"
	"github.com/meshd/meshd/tests/bench/harness"
	"github.com/meshd/meshd/tests/bench/load"
)

// loadTables returns the load suite's tables.
func (r *report) loadTables() []harness.Table {
	return []harness.Table{
		r.overloadTable(),
		r.cpuTable(tcpSection, "Bursts and resets", "CPU time per TCP session. For a first burst, see [TCP](#tcp)."),
		r.idleSessionTable(),
		r.captureTable(),
		r.gatewayTable(),
	}
}

// singleRows returns a table row for each contender in a section whose rows are measured once.
func (r *report) singleRows(s section, cells func(result *rowResult, name string, m measurement) []string) [][]string {
	var lines [][]string
	results, names := r.choose(func(w row) bool { return w.section == s })
	for _, result := range results {
		for _, name := range names {
			if result.has(name) {
				lines = append(lines, cells(result, name, result.Samples[0].Results[name]))
			}
		}
	}
	return lines
}

func (r *report) overloadTable() harness.Table {
	return harness.Table{
		Title: "Overload",
		Intro: fmt.Sprintf("One proxy is limited to %d%% of a core, or to %d%% as the destination of HTTP calls, and each call opens a connection. "+
			"Traffic rises from %.1f to %.1f times that proxy's own capacity, so a faster proxy gets a larger spike. "+
			"Goodput counts the calls that succeed during the spike, and recovery lasts until %.0f%% succeed again. "+
			"mesh-proxy has its defaults, while HAProxy and Envoy are tuned for this traffic. These are single, noisy measurements.",
			bottleneckPercent, httpDestinationPercent, load.NormalLoad, load.SpikeLoad, 100*load.HealthyShare),
		Columns: []string{
			"spike and bottleneck", "proxy", "capacity", "success before", "goodput", "÷ capacity", "recovery", "client delay",
		},
		Rows: r.singleRows(overloadSection, func(result *rowResult, name string, m measurement) []string {
			recovery := fmt.Sprintf("%.0f s", m.Spike.Recovery.Seconds())
			if m.Spike.Recovery > maxRecovery {
				recovery = fmt.Sprintf("over %.0f s", maxRecovery.Seconds())
			}

			share := quotientText(m.Spike.Goodput, m.Spike.Capacity)
			if m.Spike.Lateness > maxClientDelay {
				share, recovery = figure.Inconclusive, figure.Inconclusive
			}

			return []string{
				result.row.title, name,
				fmt.Sprintf("%.0f/s", m.Spike.Capacity),
				fmt.Sprintf("%.1f%%", 100*m.Spike.Before),
				fmt.Sprintf("%.0f/s", m.Spike.Goodput),
				share,
				recovery,
				fmt.Sprintf("%d ms", m.Spike.Lateness.Milliseconds()),
			}
		}),
	}
}

func (r *report) idleSessionTable() harness.Table {
	return harness.Table{
		Title: "Idle sessions",
		Intro: fmt.Sprintf("What %d idle TCP sessions cost both proxies together, and the p99 latency of other calls "+
			"without and with them. These are single measurements.", r.Parameters.IdleConns),
		Columns: []string{"proxy", "share of a core", "÷ base", "memory", "p99 without", "p99 with", "with ÷ without"},
		Rows: r.singleRows(idleSessionSection, func(result *rowResult, name string, m measurement) []string {
			return []string{
				name,
				fmt.Sprintf("%.2f%%", m.CPU),
				quotientText(m.CPU, cpuTime(result.Samples[0], baseName)),
				fmt.Sprintf("%d MiB", m.Memory>>20),
				fmt.Sprintf("%.2f ms", m.P99Alone),
				fmt.Sprintf("%.2f ms", m.P99),
				quotientText(m.P99, m.P99Alone),
			}
		}),
	}
}

func quotientText(dividend, divisor float64) string {
	if divisor == 0 {
		return figure.Missing
	}
	return fmt.Sprintf("%.2f", dividend/divisor)
}

func (r *report) captureTable() harness.Table {
	table := harness.Table{
		Title: "Capture",
		Intro: "CPU time per HTTP request or new connection to an adopted address, compared with an explicit upstream. " +
			"The *whole path* adds the client, the application and the agents, because firewall rules run in the process that sends a packet.",
		Columns: []string{"traffic", "CPU time of", "samples", meshName},
	}

	results, names := r.choose(func(w row) bool { return w.section == captureSection })
	others := slices.DeleteFunc(names, func(name string) bool { return name == meshName })
	for _, name := range others {
		table.Columns = append(table.Columns, "÷ "+name)
	}

	for _, result := range results {
		for _, m := range result.row.metrics() {
			ours := result.medianText(meshName, m.value, "%.1f µs")
			line := []string{result.row.title, m.name, result.samplesText(), ours}
			for _, name := range others {
				line = append(line, result.compare(name, m).cell())
			}
			table.Rows = append(table.Rows, line)
		}
	}
	return table
}
