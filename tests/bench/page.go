package main

import (
	"fmt"
	"slices"

	"github.com/meshd/meshd/tests/bench/harness"
)

// method explains how the figures are measured.
func (r *report) method() []string {
	out := []string{
		"**Contenders:** *base* is the release that is listed at the top. *control* is a second copy of mesh-proxy, so its distance from 1 shows the benchmark's own error. " +
			"*HAProxy* and *Envoy* use the application's protocol between the hops. *HAProxy-h2* and *Envoy-h2* convert HTTP/1.1 to HTTP/2 there, " +
			"and Envoy-h2 also tunnels TCP through HTTP/2 `CONNECT`. A dash means that a contender wasn't measured in that row.",
		"**Turns:** Because a machine's speed drifts, the contenders do the same work in random order, in turns of 10 to 50 ms (longer with HTTP/1.1 at full load, at a fixed rate and in bursts). " +
			"Turns add overhead, so the ratios are more meaningful than the absolute values.",
		fmt.Sprintf("**Samples:** All processes restart for every sample, because two processes of the same binary can differ by 3%%. "+
			"A sample is discarded if the hypervisor steals over %.0f%% of the CPU time, unless too few would remain. "+
			"Every row first gets %d samples. The remaining time goes to inconclusive rows, and then to wide intervals, regardless of who wins.", 100*maxStolen, minSamples),
		"**Ratios** are taken within each sample, from the geometric mean of mesh-proxy and its control. " +
			"The page shows their Hodges-Lehmann estimate and Wilcoxon signed-rank interval. An interval that includes 1 is a tie. " +
			"Intervals aren't adjusted for adaptive sampling or multiple comparisons, so expect about one in 20 to miss. Absolute figures are medians over the samples.",
		fmt.Sprintf("**Inconclusive:** A ratio needs %d samples, the fewest that give a 95%% interval, and a control that agrees on the same figure. "+
			"The control agrees if its interval comes within %.0f%% of 1, and its estimate is within %.0f%% for CPU time and throughput, %.0f%% for a median, or %.0f%% for p90 and p99. "+
			"The tables of memory and of failing instances are single measurements.",
			minSamples, 100*negligibleBias, 100*meanTolerance, 100*medianTolerance, 100*tailTolerance),
		fmt.Sprintf("**Steady state:** Before an HTTP/1.1 row is measured, each proxy gets bursts that fill its connection pools, "+
			"and then up to %d turns, until one opens no connection between the hops.", maxSettleTurns),
		"**CPU time** is the user and system time of the proxies on all hops. In pinned runs, the proxies share one CPU, and the client and backend share another. " +
			"System calls are counted in a separate pass, in the same unit as the CPU time or, for bulk transfers, per response.",
		"**Cores:** Performance on more than two cores is unmeasured. Unpinned, HAProxy and Envoy run one worker thread per CPU.",
		"**Load:** At full load, HTTP/1.1 uses 64 connections, and HTTP/2 uses 16 connections with 8 streams each. At a fixed rate, requests arrive as a Poisson process, " +
			"and latency counts from the scheduled time. The lossy link doesn't drop SYN segments. " +
			fmt.Sprintf("A row has a p99 only with at least %d requests per proxy in every sample, and otherwise a p90 with at least %d.", 100*minTail, 10*minTail),
		fmt.Sprintf("**Configuration:** Each proxy balances %d clusters of %d endpoints with the power of two choices, reuses connections, enforces %d access rules on caller, method and path, "+
			"adds `x-forwarded-client-cert`, and records Prometheus metrics. Access logs are off. nghttpx has one cluster, and no rules or metrics. "+
			"In the realistic rows, each instance has its own application port, and HAProxy's server weights are raised to even out its balancing. "+
			"HAProxy gets 64 KiB buffers for bulk transfers, and Envoy uses the HTTP/2 windows that it recommends for edge proxies.", clusters, endpoints, rules),
		fmt.Sprintf("**Mutual TLS** uses P-256 certificates and TLS 1.3 with %s. mesh-proxy and Envoy use the X25519MLKEM768 key exchange, and HAProxy uses its OpenSSL's default. "+
			"HAProxy checks the common name instead of the URI, once per connection.", cipherSuite),
	}
	if slices.ContainsFunc(r.Rows, func(result *rowResult) bool { return result.has(ztunnelName) }) {
		out = append(out, ztunnelNote)
	}
	return out
}

// page is the report as documentation.
func (r *report) page() harness.Page {
	if r.Suite == loadSuite {
		return r.loadPage()
	}

	overview := r.chart()

	return harness.Page{
		Title: "Proxy benchmarks",
		Intro: "This page compares mesh-proxy with other proxies under the same workload. Results are only comparable within a single run. See [Method](#method).\n\n" +
			fmt.Sprintf("![%s](%s)", overview.AltText, chartFile),
		Images: map[string][]byte{chartFile: overview.SVG()},
		Date:   r.Date, Facts: r.facts(), Tables: r.tables(), Method: r.method(),
		Usage: "```sh\n" +
			"make bench                                      # 45 minutes; regenerates this page and its chart\n" +
			"make bench BENCH='-only http1 -peers base'      # one row in a minute, against the latest release\n" +
			"make bench BENCH='-only bulk -base HEAD~1'      # against another commit or binary, and the other proxies\n" +
			"make bench BENCH='-only rate -cpus unpinned -v' # on all CPUs; prints every configuration\n" +
			"```\n\n" +
			"The benchmark needs an idle machine with two CPUs. System calls, packet loss and the idle host also need root. " +
			"`-help` lists more flags and rows. `-total` sets the duration of the whole run.\n" +
			"Every sample is saved in `bin/bench.json` right away, and `bin/bench -render bin/bench.json -write docs/benchmarks.md` regenerates this page from that file.\n" +
			"Afterward, run `go test ./tests/bench/headline -update` to update the README.\n\n" + guardNote,
	}
}
