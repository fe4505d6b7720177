package main

import (
	"fmt"
	"slices"

	"github.com/meshd/meshd/tests/bench/figure"
	"github.com/meshd/meshd/tests/bench/harness"
	"github.com/meshd/meshd/tests/bench/load"
)

const loadUsage = "```sh\n" +
	"make bench-load                                  # 22 minutes; regenerates this page\n" +
	"make bench-load BENCH_LOAD='-only resets -json=' # one row, without saving it\n" +
	"make bench-load BENCH_LOAD='-only overload -update docs/benchmarks-load.md' # replaces one table\n" +
	"```\n\n" +
	"The benchmark needs root, an idle machine with two CPUs, the cgroup CPU controller, and a limit of 20,000 " +
	"open files. `-mesh-proxy` and `-base` accept a binary that has `meshd` and `meshctl` next to it.\n" +
	"Results are saved in `bin/bench-load.json` during the run. `-update` needs all rows of a table.\n" +
	"Afterward, run `go test ./tests/bench/headline -update` to update the README.\n"

// loadPage is the load suite's report as documentation.
func (r *report) loadPage() harness.Page {
	return harness.Page{
		Title: "Load benchmarks",
		Intro: "This page shows how mesh-proxy handles overload, bursts and idle sessions, and what capture and the " +
			"gateway cost. For established traffic, see the [proxy benchmarks](benchmarks.md).",
		Date: r.Date, Facts: r.facts(), Method: r.loadMethod(), Usage: loadUsage,
		Tables: []harness.Table{
			r.overloadTable(),
			r.cpuTable(tcpSection, "Bursts and resets",
				"CPU time per TCP session, for two hops with mutual TLS. Each ratio is mesh-proxy's CPU time divided "+
					"by the other's, with a 95% confidence interval. Below 1, mesh-proxy wins. Losses are bold."),
			r.idleSessionTable(),
			r.captureTable(),
			r.gatewayTable(),
		},
	}
}

func (r *report) loadMethod() []string {
	spike := fullSpike(shortSpike)

	return []string{
		"**Contenders, turns and ratios** follow the [proxy benchmarks](benchmarks.md#method). *base* is the release " +
			"that is listed with the run, and *control* is a second copy of mesh-proxy. Every proxy gives a TCP " +
			"session a dedicated connection between the hops. HAProxy and Envoy resume TLS sessions.",
		fmt.Sprintf("**Capacity:** A cgroup limits the bottleneck to %d%% of a core, or an HTTP destination to %d%%, in "+
			"periods of 100 ms. Capacity "+
			"is the rate of successful calls that %d callers reach under that limit, calling back to back for %s "+
			"through warm proxies. Each call opens a connection, fetches 100 B, and times out after %s. The HTTP "+
			"service and the TCP service each have five instances. A faster proxy gets a larger spike.",
			bottleneckPercent, httpDestinationPercent, load.CapacityCallers, spike.Calibration, spike.Timeout),
		fmt.Sprintf("**Overload:** Calls start on schedule, whether or not earlier ones have finished. Goodput counts "+
			"only the calls that succeed before the spike ends. A proxy has recovered once %.0f%% of the calls that "+
			"start in each second succeed, for %s in a row. The measurement ends then, or if the recovery takes over "+
			"%.0fs. The contenders run at the same time. "+
			"*Client delay* is the p99 of how late calls started. Above %s, the result is inconclusive.",
			100*load.HealthyShare, spike.Stable, maxRecovery.Seconds(), maxClientDelay),
		fmt.Sprintf("**Load shedding:** mesh-proxy has its default settings. In the overload rows, HAProxy and Envoy "+
			"are tuned for this traffic, and queue calls beyond %d connections per instance. HAProxy queues them for "+
			"one second, with `abortonclose`. Envoy's circuit breakers allow %d queued requests, and as many TCP "+
			"sessions.", shedAbove, envoyCalls),
		fmt.Sprintf("**Bursts** open all their connections, fetch 100 B on each, close them, and recur after at least "+
			"%s. The first isn't measured: see [TCP](benchmarks.md#tcp) for a first burst. "+
			"**Resets** come from a client that sets `SO_LINGER` to 0. Both call one instance.", burstPause),
		fmt.Sprintf("**Idle sessions** have each carried one request. All contenders idle at the same time. After %s, "+
			"their CPU usage is measured for %s, and then their memory. CPU usage excludes the kernel's keepalive timers. "+
			"Latency is measured separately, one contender at a time, with %d HTTP requests at %d per second. "+
			"They start after %s for mesh-proxy's garbage collection, or %s for HAProxy and Envoy.",
			r.Parameters.IdleFor, r.Parameters.IdleWindow, probeRequests, probeRate, r.Parameters.IdleFor, peerIdleFor),
		fmt.Sprintf("**Capture:** Each contender has a real server and two hosts with agents, in network namespaces "+
			"on a bridge. The adopted services run on the destination host. Up to %d are enforced, including the one "+
			"that is called, and the rest are closed. Requests fetch 100 B on 16 connections at full load. A pool "+
			"opens one connection at a time, and sends one request on each. Only the proxies restart between "+
			"samples. HAProxy and Envoy are absent, because they don't set up capture themselves.", enforcedServices),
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
		Intro: fmt.Sprintf("One proxy is short of CPU. Traffic rises from %.1f to %.1f times the contender's own "+
			"measured capacity, and then drops back. These are single measurements, so compare mesh-proxy "+
			"with its control to see the noise.", load.NormalLoad, load.SpikeLoad),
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
		Intro: "CPU time per HTTP request, or per connection of a pool, to an adopted address. *uncaptured* is the " +
			"same build with capture off, called through an explicit upstream. The *whole path* adds the client, the " +
			"application and the agents, because firewall rules run in the process that sends a packet.",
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
