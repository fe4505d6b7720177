package main

import (
	"fmt"
	"slices"
	"strconv"
	"strings"

	"github.com/meshd/meshd/tests/bench/figure"
	"github.com/meshd/meshd/tests/bench/harness"
)

// tables returns the tables of the documentation page.
func (r *report) tables() []harness.Table {
	return []harness.Table{
		r.cpuTable(httpSection, "HTTP and gRPC",
			"CPU time per request in the steady state, for two hops with mutual TLS. Rows without a rate run at full load. "+
				"Each ratio is mesh-proxy's CPU time divided by the other's, with a 95% confidence interval. Below 1, mesh-proxy wins. Losses are bold.\n\n"+
				"A *realistic* request is an HTTP/1.1 POST of 2 KiB with 15 headers, including a 1 KiB token, and gets a 1 KiB response. "+
				"In *unpinned* rows, the proxies, the client and the backend share all CPUs."),
		r.cpuTable(warmupSection, "Warm-up",
			"CPU time per request for the first requests through new proxies, including the TLS handshakes that fill their connection pools."),
		r.handshakeTable(),
		r.balanceTable(),
		r.cpuTable(tcpSection, "TCP",
			"CPU time for two hops with mutual TLS. Each Redis connection keeps one `GET` of 100 B in flight to a single real server. "+
				"A new connection fetches 100 B from one of five instances. "+
				"By default, each session has a dedicated connection between the hops, as with HAProxy and Envoy. "+
				"In *multiplexed* rows, the service sets [`multiplex = true`](reference/traffic.md#multiplexing), which compares with Envoy-h2's HTTP/2 tunnels. "+
				"Every proxy gets the same warm-up:\n\n"+
				"- *Warm* connections follow others that have just closed.\n"+
				"- *Cold* connections and *bursts* are measured once a link exists. "+
				fmt.Sprintf("First, the client opens %d connections one by one (%d per instance on average), and sends one request on each. ", linkWarmup, linkWarmup/endpoints)+
				"These and all later connections stay open, so no link is idle. Every proxy therefore starts with a TLS session ticket, and resumes sessions.\n"+
				"- The *very first connection* and the burst with *no link* go to a service that the running proxy has never called, "+
				"so they start without a link or a ticket. Later connections of that burst may resume."),
		r.latencyTable(),
		r.gatewayTable(),
		r.featureTable(), r.memoryTable(), r.idleHostTable(), r.outlierTable(),
	}
}

func (r *report) gatewayTable() harness.Table {
	return r.cpuTable(gatewaySection, "Ingress gateway",
		"CPU time of a gateway that terminates TLS 1.3, sets `X-Forwarded-For`, and forwards over mutual TLS. "+
			"It excludes the second hop. "+
			"Per-client limits and compression are off. Clients use X25519, and don't resume TLS sessions unless a row says so. "+
			"In a *resumed* row, every gateway issues session tickets, and the client verifies that each connection resumed.")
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
	out := harness.Table{
		Title: "Latency", Columns: append([]string{"traffic", "figure"}, names...),
		Intro: "Latency of a request for 100 B through two hops, in ms. A ratio is mesh-proxy's figure divided by the other's. " +
			"*Added* latency is the difference from a direct call. Downloads are 8 MiB each, and *two downloads* repeat as fast as they can, so a faster proxy carries more. " +
			"At *equal rates*, one download starts with every 80th request, which is about 0.1 GB/s for every proxy. " +
			"Loss and delay apply to each direction between the hops, at 2,000 requests/s.",
	}
	for _, result := range results {
		addLine := func(title string, cell func(name string) string) {
			line := []string{result.row.title, title}
			for _, name := range names {
				line = append(line, cell(name))
			}
			out.Rows = append(out.Rows, line)
		}

		for _, m := range result.row.latencyMetrics() {
			addLine(m.name, func(name string) string { return result.medianText(name, m.value, "%.2f") })
			addLine("ratio of "+strings.Replace(m.name, "median", "medians", 1), func(name string) string {
				if name == meshName || name == directName {
					return figure.Missing
				}
				return result.compare(name, m).cell()
			})
		}
		if result.row.added {
			addLine("client's own delay, p99", func(name string) string { return result.medianText(name, clientDelay, "%.2f") })
		}
	}
	return out
}

func (r *report) featureTable() harness.Table {
	results, names := r.choose(func(w row) bool { return w.section == featureSection })
	names = slices.DeleteFunc(names, func(name string) bool { return name == meshName })
	out := harness.Table{
		Title: "Optional features", Columns: append([]string{"traffic"}, names...),
		Intro: "CPU time with a feature, divided by the CPU time without it.\n\n- " + routedNote + "\n- " + tracedNote + "\n- " + limitedNote,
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
		Intro: fmt.Sprintf("Private memory (`Pss_Anon` plus `Pss_Shmem`) of configured proxies after %s without traffic. "+
			"The last column is the average over %d mutual TLS connections that served one request and then sat idle.", r.Parameters.IdleFor, r.Parameters.IdleConns),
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

// ratioTable has every ratio, including the inconclusive ones. It is printed, but not published.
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

// detailTable has every contender's own figures. It is printed, but not published.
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
