package main

import (
	"fmt"
	"slices"
	"strconv"

	"github.com/meshd/meshd/tests/bench/figure"
	"github.com/meshd/meshd/tests/bench/harness"
)

// tables returns the tables that the manual publishes, and those that are only printed.
func (r *report) tables() (published, others []harness.Table) {
	others = []harness.Table{r.detailTable(), r.ratioTable()}
	if r.Suite == loadSuite {
		return r.loadTables(), others
	}

	published = []harness.Table{
		r.cpuTable(httpSection, "HTTP and gRPC",
			"CPU time per request in the steady state, at full load unless a row has a rate. "+
				"A *realistic* request is an HTTP/1.1 POST of 2 KiB with 15 headers, and gets a 1 KiB response."),
		r.cpuTable(warmupSection, "Warm-up",
			"CPU time for the first requests through new proxies, including the TLS handshakes that fill their connection pools."),
		r.cpuTable(tcpSection, "TCP",
			"CPU time per Redis `GET`, connection or gigabyte. *Multiplexed* rows set [`multiplex = true`](reference/traffic.md#multiplexing). "+
				"A *warm* connection follows one that has just closed. *Cold* connections and bursts find no idle link between the proxies, but can resume a TLS session. "+
				"The *very first connection* and the burst with *no link* go to a service that the proxy has never called."),
		r.latencyTable(), r.featureTable(), r.memoryTable(), r.outlierTable(),
	}

	// The load suite publishes the gateway, and the server benchmark an idle host.
	return published, append([]harness.Table{
		r.handshakeTable(), r.balanceTable(), r.latencyDetailTable(), r.gatewayTable(), r.idleHostTable(),
	}, others...)
}

func (r *report) gatewayTable() harness.Table {
	return r.cpuTable(gatewaySection, "Ingress gateway",
		"CPU time of a gateway that terminates TLS 1.3 and forwards over mutual TLS, without the second hop. "+
			"Per-client limits and compression are off. Clients resume TLS sessions only where a row says so.")
}

// choose returns the rows that match, and their contenders.
func (r *report) choose(match func(row) bool) (results []*rowResult, names []string) {
	results = slices.DeleteFunc(slices.Clone(r.Rows), func(result *rowResult) bool { return !match(result.row) })
	return results, slices.DeleteFunc(columns(), func(name string) bool {
		return !slices.ContainsFunc(results, func(result *rowResult) bool { return result.has(name) })
	})
}

// cpuText returns a contender's CPU time with its unit.
func (r *rowResult) cpuText(name string) string {
	if !r.has(name) {
		return figure.Missing
	}
	if r.row.section == idleSection {
		return r.medianText(name, cpuTime, "%.3f%%")
	}

	micros := r.estimate(name, cpuTime).Median
	if r.row.bulk {
		return fmt.Sprintf("%.2f s/GB", micros*1e3/float64(r.row.job.Length))
	}
	return fmt.Sprintf("%.1f µs", micros)
}

func (r *rowResult) samplesText() string { return strconv.Itoa(len(r.used())) }

func countText(n *float64, format string) string {
	if n == nil {
		return figure.Missing
	}
	return fmt.Sprintf(format, *n)
}

func (r *report) cpuTable(s section, title, intro string) harness.Table {
	results, names := r.choose(func(w row) bool { return w.section == s })
	names = slices.DeleteFunc(names, func(name string) bool { return name == meshName || name == directName })
	out := harness.Table{Title: title, Intro: intro, Columns: []string{"traffic", "samples", meshName, "system calls"}}
	for _, name := range names {
		out.Columns = append(out.Columns, "÷ "+name)
	}
	for _, result := range results {
		line := []string{result.row.title, result.samplesText(), result.cpuText(meshName), countText(result.Counts[meshName].Syscalls, "%.1f")}
		for _, name := range names {
			line = append(line, result.compare(name, cpuMetric()).cell())
		}
		out.Rows = append(out.Rows, line)
	}
	return out
}

func (r *report) handshakeTable() harness.Table {
	results, names := r.choose(func(w row) bool { return w.scenario == mutual && w.section != featureSection })
	names = slices.DeleteFunc(names, func(name string) bool { return name == directName })
	out := harness.Table{
		Title: "Handshakes", Columns: append([]string{"traffic", "samples", "requests"}, names...),
		Intro: "New connections between the hops during the measured requests of a median sample. This shows how well the HTTP/1.1 rows separate the steady state from the warm-up.",
	}

	for _, result := range results {
		line := []string{result.row.title, result.samplesText(), strconv.Itoa(result.row.rounds * result.row.requests)}
		for _, name := range names {
			line = append(line, result.medianText(name, newLinks, "%.0f"))
		}
		out.Rows = append(out.Rows, line)
	}
	return out
}

func (r *report) balanceTable() harness.Table {
	results, names := r.choose(func(w row) bool { return w.topology.instances > 0 && w.steady() })
	out := harness.Table{
		Title: "Load distribution", Columns: append([]string{"traffic", "requests"}, names...),
		Intro: "A proxy could save CPU time by favoring a few instances. This is the busiest instance's share of the requests in a separate pass, and its multiple of an even share.",
	}
	for _, result := range results {
		line := []string{result.row.title, strconv.Itoa(result.row.rounds * result.row.requests)}
		for _, name := range names {
			cell := figure.Missing
			busiest := result.Counts[name].Busiest
			if busiest != nil {
				share := *busiest / float64(result.row.topology.instances)
				cell = fmt.Sprintf("%.1f%% (%.2f×)", 100*share, *busiest)
			}
			line = append(line, cell)
		}
		out.Rows = append(out.Rows, line)
	}
	return out
}

func (r *report) latencyTable() harness.Table {
	results, names := r.choose(func(w row) bool { return w.latency })
	names = slices.DeleteFunc(names, func(name string) bool { return name == meshName || name == directName })
	out := harness.Table{
		Title: "Latency", Columns: []string{"traffic", "figure", meshName},
		Intro: "Latency of a request for 100 B, in ms. *Added* latency is the difference from a direct call. " +
			"Downloads are 8 MiB each: *two downloads* repeat as fast as they can, and *equal rates* are about 0.1 GB/s for every proxy. " +
			"Loss and delay apply to each direction between the hops.",
	}
	for _, name := range names {
		out.Columns = append(out.Columns, "÷ "+name)
	}

	for _, result := range results {
		for _, m := range result.row.latencyMetrics() {
			line := []string{result.row.title, m.name, result.medianText(meshName, m.value, "%.2f")}
			for _, name := range names {
				line = append(line, result.compare(name, m).cell())
			}
			out.Rows = append(out.Rows, line)
		}
	}
	return out
}

// latencyDetailTable has every contender's own latency.
func (r *report) latencyDetailTable() harness.Table {
	results, names := r.choose(func(w row) bool { return w.latency })
	out := harness.Table{Title: "Latency by contender, in ms", Columns: append([]string{"traffic", "figure"}, names...)}
	for _, result := range results {
		metrics := result.row.latencyMetrics()
		if result.row.added {
			metrics = append(metrics, metric{name: "client's own delay, p99", value: clientDelay})
		}

		for _, m := range metrics {
			line := []string{result.row.title, m.name}
			for _, name := range names {
				line = append(line, result.medianText(name, m.value, "%.2f"))
			}
			out.Rows = append(out.Rows, line)
		}
	}
	return out
}

func (r *report) featureTable() harness.Table {
	results, names := r.choose(func(w row) bool { return w.section == featureSection })
	names = slices.DeleteFunc(names, func(name string) bool { return name == meshName })
	out := harness.Table{
		Title: "Optional features", Columns: append([]string{"traffic"}, names...),
		Intro: "The proxies' CPU time with a feature, divided by their CPU time without it: a five-rule route with subsets and retries, " +
			"the default `tracing` settings, or three rate limits that are never reached.",
	}

	// These ratios have mesh-proxy as the divisor.
	inverse := cpuMetric()
	inverse.value = func(s sample, name string) float64 {
		if cpu := cpuTime(s, name); cpu > 0 {
			return 1 / cpu
		}
		return 0
	}

	for _, result := range results {
		line := []string{result.row.title}
		for _, name := range names {
			line = append(line, result.compare(name, inverse).cell())
		}
		out.Rows = append(out.Rows, line)
	}
	return out
}

func (r *report) memoryTable() harness.Table {
	out := harness.Table{
		Title: "Memory", Columns: []string{"proxy", "caller's proxy", "destination's proxy", "per idle connection"},
		Intro: fmt.Sprintf("Private memory after %s without traffic, and the average over %d idle connections. These are single measurements.",
			r.Parameters.IdleFor, r.Parameters.IdleConns),
	}
	mebibytes := func(n uint64) string { return fmt.Sprintf("%.1f MiB", float64(n)/(1<<20)) }
	for _, m := range r.Memory {
		out.Rows = append(out.Rows, []string{m.Name, mebibytes(m.Near), mebibytes(m.Far), fmt.Sprintf("%.1f KiB", m.PerConnection/(1<<10))})
	}
	return out
}

func (r *report) idleHostTable() harness.Table {
	results, names := r.choose(func(w row) bool { return w.section == idleSection })
	out := harness.Table{
		Title: "Idle host", Columns: []string{"build", "samples", "agent", "proxy", "total", "mesh-proxy ÷ this build"},
		Intro: fmt.Sprintf("CPU usage of a host with %d services and no traffic, as a percentage of one core. "+
			"Each sample is a new host that settles for %s, and is then measured for %s. "+
			"Two minutes cover whole cycles of the frequent timers and of Go's periodic garbage collection, but not rarer work such as certificate renewal. "+
			"%d hosts of each build run at the same time.", idleServices, r.Parameters.IdleFor, r.Parameters.IdleWindow, idleBatch),
	}

	for _, result := range results {
		for _, name := range names {
			ratio := figure.Missing
			if name != meshName {
				ratio = result.compare(name, cpuMetric()).cell()
			}

			agent, proxy := result.medianText(name, agentCPU, "%.3f%%"), result.medianText(name, proxyCPU, "%.3f%%")
			out.Rows = append(out.Rows, []string{name, result.samplesText(), agent, proxy, result.cpuText(name), ratio})
		}
	}
	return out
}

// ratioTable has every ratio, including the inconclusive ones.
func (r *report) ratioTable() harness.Table {
	out := harness.Table{Title: "All ratios", Columns: []string{"row", "figure", "mesh-proxy ÷", "samples", "ratio", "outcome"}}
	for _, result := range r.Rows {
		for _, m := range result.row.metrics() {
			for _, name := range append([]string{controlName}, result.row.peers...) {
				if name == directName || !result.has(name) {
					continue
				}

				c := result.compare(name, m)
				if !result.controlAgrees(m) {
					c.outcome = inconclusive
				}
				out.Rows = append(out.Rows, []string{result.Name, m.name, name, strconv.Itoa(c.ratio.N), c.ratio.Text("%.3f"), string(c.outcome)})
			}
		}
	}
	return out
}

// detailTable has every contender's own figures.
func (r *report) detailTable() harness.Table {
	out := harness.Table{
		Title:   "Details",
		Columns: []string{"row", "proxy", "samples", "new sockets", "CPU time", "requests/s", "GB/s", "system calls", "allocations", "memory, MiB", "mesh-proxy's memory ÷ this"},
	}
	for _, result := range r.Rows {
		for _, name := range columns() {
			if !result.has(name) || result.row.single() {
				continue
			}
			median := func(q quantity, format string) string { return result.medianText(name, q, format) }
			out.Rows = append(out.Rows, []string{
				result.Name, name, strconv.Itoa(result.estimate(name, cpuTime).N), median(newLinks, "%.0f"), result.cpuText(name),
				median(requestRate, "%.0f"), median(gigabyteRate, "%.2f"),
				countText(result.Counts[name].Syscalls, "%.1f"), countText(result.Counts[name].Allocations, "%.2f"),
				median(mebibytesInUse, "%.1f"), result.ratio(name, mebibytesInUse).Text("%.2f"),
			})
		}
	}
	return out
}
