// Package headline generates the README's Performance section from the tables of the two
// benchmark pages. The section lists every workload that another proxy wins, and quotes no
// difference that the control, a second copy of mesh-proxy, contradicts.
package headline

import (
	"cmp"
	"errors"
	"fmt"
	"regexp"
	"strings"

	"github.com/meshd/meshd/tests/bench/figure"
)

const (
	httpTable    = "HTTP and gRPC"
	tcpTable     = "TCP"
	latencyTable = "Latency"
	steady       = "HTTP/1.1 at 1,000 requests/s"
	mesh         = "mesh-proxy"
	control      = "control"
	ratioPrefix  = "÷ "
)

// measuredBuild finds the version of mesh-proxy in the header of the proxy page.
var measuredBuild = regexp.MustCompile(`(?m)^- mesh-proxy (\S+),`)

// Section returns the body of the section, given the Markdown of the proxy and server benchmark
// pages. It fails if a page lacks a result that the section quotes, or if the proxy page has an unknown table.
func Section(proxyPage, serverPage string) (string, error) {
	proxy, server := parsePage(proxyPage), parsePage(serverPage)

	var out strings.Builder
	out.WriteString("<!-- Generated from the benchmark pages by: go test ./tests/bench/headline -update -->\n\n")
	writeCPU(&out, proxy)
	losses := proxy.losses()
	writeLosses(&out, losses)
	writeInconclusive(&out, losses)
	writeLatency(&out, proxy)
	writeMemory(&out, server)
	writeServers(&out, server)

	if build := measuredBuild.FindStringSubmatch(proxyPage); build != nil {
		fmt.Fprintf(&out, "\nThe proxy figures were measured at `%s`, and don't reflect later changes.\n", build[1])
	}

	return out.String(), errors.Join(proxy.err, server.err)
}

// title returns the README's name for a workload, which defaults to its name on the proxy page.
func title(workload string) string {
	for suffix, variant := range map[string]string{", multiplexed": ", with `multiplex = true`", ", warm-up": ", during warm-up"} {
		if plain, ok := strings.CutSuffix(workload, suffix); ok {
			return title(plain) + variant
		}
	}

	titles := map[string]string{
		steady: "HTTP/1.1 request at 1,000 per second",

		"HTTP/1.1, 100 B":                   "HTTP/1.1 request at full load",
		"realistic, 50 instances":           "2 KiB POST with 15 headers and a 1 KiB response, 50 instances",
		"gRPC unary, 100 B":                 "gRPC unary call at full load",
		"Redis, 50 connections":             "Redis GET, 50 connections",
		"bulk transfer":                     "Bulk TCP",
		"new connection, warm":              "New TCP connection, warm",
		"new connection, cold":              "New TCP connection, cold",
		"very first connection":             "Very first TCP connection to a service",
		"new connection, in a burst of 100": "Burst of 100 connections",
		"burst of 100 with no link":         "Burst of 100 connections to a new service",

		"next to two downloads":               "Requests next to two downloads at full speed",
		"next to downloads at equal rates":    "Requests next to downloads at a fixed rate",
		"1% loss and 20 ms of delay":          "Requests with 1% packet loss and 20 ms of delay",
		"instances: 1 of 3 fails immediately": "One of three instances fails",
		"instances: 1 of 2 fails immediately": "One of two instances fails",
	}

	return cmp.Or(titles[workload], workload)
}

// writeCPU writes the CPU time of a selection of common workloads.
func writeCPU(out *strings.Builder, proxy *page) {
	out.WriteString("This is the CPU time of two hops with mutual TLS, from the [proxy benchmarks](docs/benchmarks.md) on two cores. " +
		"Each peer is in its best comparable configuration, and responses are 100 bytes unless noted.\n" +
		"Ranges are 95% confidence intervals, and the [method](docs/benchmarks.md#method) checks each against a second copy of mesh-proxy.\n\n" +
		"| Traffic | mesh-proxy | vs. HAProxy | vs. Envoy |\n|---|---|---|---|\n")

	for _, w := range []struct {
		table, workload string
		// optional rows are quoted only if the page has them.
		optional bool
	}{
		{httpTable, "HTTP/1.1, 100 B", false},
		{httpTable, steady, false},
		{httpTable, "realistic, 50 instances", true},
		{httpTable, "gRPC unary, 100 B", false},
		{tcpTable, "Redis, 50 connections", true},
		{tcpTable, "Redis, 50 connections, multiplexed", true},
		{tcpTable, "bulk transfer", false},
		{tcpTable, "new connection, warm", false},
		{tcpTable, "new connection, cold", false},
		{tcpTable, "new connection, cold, multiplexed", true},
		{tcpTable, "very first connection", true},
	} {
		if _, ok := proxy.lookup(w.table, w.workload); !ok && w.optional {
			continue
		}

		r := proxy.row(w.table, w.workload)
		fmt.Fprintf(out, "| %s | %s | %s | %s |\n",
			title(w.workload), proxy.cell(r, mesh), proxy.describeCPU(r, "HAProxy"), proxy.describeCPU(r, "Envoy"))
	}

	out.WriteString("\nA warm connection follows one that just closed. " +
		"A cold one finds no idle link, and pays for a TLS handshake unless the service sets " +
		"[`multiplex = true`](docs/reference/connections.md#multiplexing). That mode is compared with HTTP/2 tunnels, and the default with dedicated connections.\n\n")
}

// describeCPU compares mesh-proxy with the peer's configuration that uses the least CPU time. Losses are bold.
func (p *page) describeCPU(r row, peer string) string {
	ratio, overHTTP2 := p.cell(r, ratioPrefix+peer), r.get(ratioPrefix+peer+"-h2")
	if ratio == figure.Inconclusive || overHTTP2 == figure.Inconclusive {
		return figure.Inconclusive
	}
	if ratio == figure.Missing || (overHTTP2 != figure.Missing && p.number(overHTTP2) > p.number(ratio)) {
		ratio = overHTTP2
	}
	if ratio == figure.Missing {
		return ratio
	}

	low, high := p.interval(ratio)

	switch p.compareRatio(ratio, lowerIsBetter) {
	case won:
		return fmt.Sprintf("%.0f–%.0f%% less", 100*(1-high), 100*(1-low))
	case lost:
		return fmt.Sprintf("**%.0f–%.0f%% more**", 100*(low-1), 100*(high-1))
	default:
		return "tie"
	}
}

// writeLatency writes the added median of the slower copy of mesh-proxy, and HAProxy's if it differs.
func writeLatency(out *strings.Builder, proxy *page) {
	added := proxy.row(latencyTable, steady, "added median")
	if added.get(mesh) == figure.Missing {
		return
	}

	slower := max(proxy.number(added.get(mesh)), proxy.number(added.get(control)))
	fmt.Fprintf(out, "At 1,000 requests per second, the two hops add %.2f ms to the median latency", slower)

	ratios := proxy.row(latencyTable, steady, "ratio of added medians")
	if v := proxy.compareRatio(ratios.get("HAProxy"), lowerIsBetter); v == won || v == lost {
		fmt.Fprintf(out, " (HAProxy: %s ms)", added.get("HAProxy"))
	}

	out.WriteString(".\n")
}

// writeMemory writes the memory of an agent and its proxy. The sizing table repeats one real host's
// measurement in every column, and labels it as extrapolated only because that host's mesh is smaller.
func writeMemory(out *strings.Builder, server *page) {
	busy := server.row("Sizing", "per host: agent and proxy private memory, MiB")
	fmt.Fprintf(out, "With that load, 20 services and a changing mesh, "+
		"a host's agent and proxy together use [%.0f MiB](docs/benchmarks-server.md#sizing) of private memory.\n",
		server.number(server.cell(busy, "20 hosts")))
}

// writeServers compares the servers' writes with etcd's.
func writeServers(out *strings.Builder, server *page) {
	const rate, cpu = "writes/s", "CPU µs per write"

	ours, etcd := server.row("Writes", "16", "meshd"), server.row("Writes", "16", "etcd")
	conclusions := map[verdict]string{won: "so meshd is faster", lost: "so etcd is faster", tied: "which is a tie"}
	fmt.Fprintf(out, "In the [server benchmarks](docs/benchmarks-server.md) with 16 clients, meshd handles %.0f writes per second and etcd %.0f, %s.",
		server.number(ours.get(rate)), server.number(etcd.get(rate)),
		conclusions[server.compareIntervals(ours.get(rate), etcd.get(rate), higherIsBetter)])

	if server.compareIntervals(ours.get(cpu), etcd.get(cpu), lowerIsBetter) == lost {
		fmt.Fprintf(out, " meshd uses %.0f%% more CPU per write.", 100*(server.number(ours.get(cpu))/server.number(etcd.get(cpu))-1))
	}

	out.WriteString("\n")
}
