package main

import (
	"fmt"
	"slices"
	"strconv"

	"github.com/meshd/meshd/tests/bench/figure"
	"github.com/meshd/meshd/tests/bench/harness"
)

// tables returns the tables of the documentation page.
func (r *report) tables() []harness.Table {
	return []harness.Table{
		r.cpuTable(httpSection, "HTTP and gRPC",
			"CPU time per request, for two hops with mutual TLS. Rows without a rate run at full load. "+
				"Each ratio is mesh-proxy's CPU time divided by the other's, with a 95% confidence interval. Below 1, mesh-proxy wins. Losses are bold.\n\n"+
				"A *realistic* request is an HTTP/1.1 POST of 2 KiB with 15 headers, including a 1 KiB token, and gets a 1 KiB response. "+
				"In *unpinned* rows, the proxies, the client and the backend share all CPUs."),
		r.balanceTable(),
		r.cpuTable(tcpSection, "TCP",
			"CPU time for two hops with mutual TLS. Each Redis connection keeps one `GET` of 100 B in flight to a single real server. "+
				"A new connection fetches 100 B from one of five instances. "+
				"In *multiplexed* rows, the service sets [`multiplex = true`](reference/connections.md#multiplexing), which was the default in 0.4.0. "+
				"Every proxy gets the same warm-up:\n\n"+
				"- *Warm* connections follow others that have just closed.\n"+
				"- *Cold* connections and *bursts* are measured once a link exists. "+
				fmt.Sprintf("First, the client opens %d connections one by one (%d per instance on average), and sends one request on each. ", linkWarmup, linkWarmup/endpoints)+
				"These and all later connections stay open, so no link is idle. HAProxy and Envoy resume TLS sessions.\n"+
				"- The *very first connection* and the burst with *no link* go to a service that the running proxy has never called, "+
				"so they start without a link or a TLS session."),
		r.latencyTable(),
		r.cpuTable(gatewaySection, "Ingress gateway",
			"CPU time of a gateway that terminates TLS 1.3, sets `X-Forwarded-For`, and forwards over mutual TLS. It excludes the second hop. Per-client limits are off."),
		r.featureTable(), r.memoryTable(), r.idleHostTable(), r.outlierTable(),
	}
}

// choose returns the rows that match and have samples, and their contenders.
func (r *report) choose(match func(row) bool) (results []*rowResult, names []string) {
	results = slices.DeleteFunc(slices.Clone(r.Rows), func(result *rowResult) bool { return !match(result.row) || len(result.Samples) == 0 })
	return results, slices.DeleteFunc(columns(), func(name string) bool {
		return !slices.ContainsFunc(results, func(result *rowResult) bool { return result.has(name) })
	})
}

// cpuText returns a contender's CPU time with its unit.
func (r *rowResult) cpuText(name string) string {
	micros := r.estimate(name, cpuTime).Median
	if r.row.bulk {
		return fmt.Sprintf("%.2f s/GB", micros*1e3/float64(r.row.job.Length))
	}
	return fmt.Sprintf("%.1f µs", micros)
}

// ratioText returns the ratio of mesh-proxy's value to another contender's, in bold if it is a loss.
func (r *rowResult) ratioText(name string, q quantity) string {
	ratio := r.ratio(meshName, name, q)
	text := ratio.Text("%.3f")
	if ratio.Low > 1 && name != controlName {
		return "**" + text + "**"
	}
	return text
}

func countText(n *float64, format string) string {
	if n == nil {
		return figure.Missing
	}
	return fmt.Sprintf(format, *n)
}

func (r *report) cpuTable(s section, title, intro string) harness.Table {
	results, names := r.choose(func(w row) bool { return w.section == s })
	names = slices.DeleteFunc(names, func(name string) bool { return name == meshName || name == directName })
	out := harness.Table{Title: title, Intro: intro, Columns: []string{"traffic", meshName, "system calls"}}
	for _, name := range names {
		out.Columns = append(out.Columns, "÷ "+name)
	}
	for _, result := range results {
		line := []string{result.row.title, result.cpuText(meshName), countText(result.Counts[meshName].Syscalls, "%.1f")}
		for _, name := range names {
			line = append(line, result.ratioText(name, cpuTime))
		}
		out.Rows = append(out.Rows, line)
	}
	return out
}

func (r *report) balanceTable() harness.Table {
	results, names := r.choose(func(w row) bool { return w.topology.instances > 0 })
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
		Intro: "Latency of a request for 100 B through two hops, in ms. A ratio is mesh-proxy's latency divided by the other's. " +
			"*Added* latency is the difference from a direct call. Downloads are 8 MiB each, and *two downloads* repeat as fast as they can, so a faster proxy carries more. " +
			"At *equal rates*, one download starts with every 80th request, which is about 0.1 GB/s for every proxy. " +
			"Loss and delay apply to each direction between the hops, at 2,000 requests/s.",
	}
	for _, result := range results {
		for _, f := range result.latencyFigures() {
			line := []string{result.row.title, f.title}
			for _, name := range names {
				cell := figure.Missing
				if result.has(name) {
					cell = f.cell(name)
				}
				line = append(line, cell)
			}
			out.Rows = append(out.Rows, line)
		}
	}
	return out
}

// latencyFigure is a line of the latency table.
type latencyFigure struct {
	title string
	cell  func(name string) string
}

func (r *rowResult) latencyFigures() []latencyFigure {
	pooled := func(name string, percent float64) float64 {
		latencies, _ := r.pooled(name)
		return percentile(latencies, percent)
	}
	absolute := func(percent float64) func(string) string {
		return func(name string) string { return fmt.Sprintf("%.2f", pooled(name, percent)) }
	}
	added := func(percent float64) func(string) string {
		return func(name string) string {
			return fmt.Sprintf("%.2f", pooled(name, percent)-pooled(directName, percent))
		}
	}
	ratio := func(q quantity) func(string) string {
		return func(name string) string {
			if name == meshName || name == directName {
				return figure.Missing
			}
			return r.ratioText(name, q)
		}
	}
	out := []latencyFigure{{"median", absolute(50)}, {"p99", absolute(99)}}
	switch {
	case r.row.job.Downloads > 0:
		throughput := func(name string) string { return fmt.Sprintf("%.2f", r.estimate(name, gigabyteRate).Median) }
		return append(out, latencyFigure{"ratio of medians", ratio(medianLatency)}, latencyFigure{"ratio of p99", ratio(tailLatency)},
			latencyFigure{"downloads, GB/s", throughput})
	case r.has(directName):
		late := func(name string) string {
			_, lateness := r.pooled(name)
			return fmt.Sprintf("%.2f", percentile(lateness, 99))
		}
		return append(out, latencyFigure{"added median", added(50)}, latencyFigure{"added p99", added(99)},
			latencyFigure{"ratio of added medians", ratio(addedLatency)}, latencyFigure{"client's own delay, p99", late})
	case r.row.lossy:
		// A request that loses a packet waits for the retransmission on any link. A shared link also stalls its neighbors, which shows at p90.
		out = slices.Insert(out, 1, latencyFigure{"p90", absolute(90)})
	}
	return append(out, latencyFigure{"ratio of p99", ratio(tailLatency)})
}

func (r *report) featureTable() harness.Table {
	results, names := r.choose(func(w row) bool { return w.section == featureSection })
	names = slices.DeleteFunc(names, func(name string) bool { return name == meshName })
	out := harness.Table{
		Title: "Optional features", Columns: append([]string{"traffic"}, names...),
		Intro: "CPU time with a feature, divided by the CPU time without it.\n\n- " + routedNote + "\n- " + tracedNote + "\n- " + limitedNote,
	}
	for _, result := range results {
		line := []string{result.row.title}
		for _, name := range names {
			line = append(line, result.ratio(name, meshName, cpuTime).Text("%.3f"))
		}
		out.Rows = append(out.Rows, line)
	}
	return out
}

func (r *report) memoryTable() harness.Table {
	out := harness.Table{
		Title: "Memory", Columns: []string{"proxy", "caller's proxy", "destination's proxy", "per idle connection"},
		Intro: fmt.Sprintf("Private memory (`Pss_Anon` plus `Pss_Shmem`) of configured proxies after %s without traffic. "+
			"The last column is the average over %d mutual TLS connections that served one request and then sat idle.", r.options.idleFor, r.options.idleConns),
	}
	mebibytes := func(n uint64) string { return fmt.Sprintf("%.1f MiB", float64(n)/(1<<20)) }
	for _, m := range r.Memory {
		out.Rows = append(out.Rows, []string{m.Name, mebibytes(m.Near), mebibytes(m.Far), fmt.Sprintf("%.1f KiB", m.PerConnection/(1<<10))})
	}
	return out
}

func (r *report) idleHostTable() harness.Table {
	out := harness.Table{
		Title: "Idle host", Columns: []string{"build", "agent", "proxy", "total"},
		Intro: fmt.Sprintf("CPU usage of a host with %d services and no traffic, as a percentage of one core over %s.", idleServices, r.options.idleFor),
	}
	percent := func(share float64) string { return fmt.Sprintf("%.3f%%", 100*share) }
	for _, h := range r.IdleHosts {
		out.Rows = append(out.Rows, []string{h.Name, percent(h.Agent), percent(h.Proxy), percent(h.Agent + h.Proxy)})
	}
	return out
}

// detailTable has every contender's own figures. It is printed, but not published.
func (r *report) detailTable() harness.Table {
	out := harness.Table{
		Title:   "Details",
		Columns: []string{"row", "proxy", "samples", "latencies", "CPU time", "requests/s", "GB/s", "system calls", "allocations", "memory, MiB", "mesh-proxy's memory ÷ this"},
	}
	for _, result := range r.Rows {
		for _, name := range columns() {
			if !result.has(name) {
				continue
			}
			median := func(q quantity, format string) string { return fmt.Sprintf(format, result.estimate(name, q).Median) }
			latencies, _ := result.pooled(name)
			out.Rows = append(out.Rows, []string{
				result.Name, name, strconv.Itoa(result.estimate(name, cpuTime).N), strconv.Itoa(len(latencies)), result.cpuText(name),
				median(requestRate, "%.0f"), median(gigabyteRate, "%.2f"),
				countText(result.Counts[name].Syscalls, "%.1f"), countText(result.Counts[name].Allocations, "%.2f"),
				median(mebibytesInUse, "%.1f"), result.ratio(meshName, name, mebibytesInUse).Text("%.2f"),
			})
		}
	}
	return out
}
