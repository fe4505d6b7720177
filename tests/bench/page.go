package main

import (
	"fmt"
	"strings"

	"github.com/meshd/meshd/tests/bench/harness"
)

// notes explain the method.
func (r *report) notes() []string {
	return []string{
		"**CPU time** is the user and system time of the proxy processes, divided by the number of requests or bytes. It doesn't include the client and the backend. Both run on the same machine and use one thread each, so they also limit the throughput.",
		"**Rounds:** each round measures every proxy once, in rotating order. The other proxies run, but are idle. The tables show the median of all rounds. Ratios are calculated within each round, so a disturbance affects both proxies.",
		"**Confidence intervals** are order statistics of the rounds. With nine rounds, the interval is from the second smallest to the second largest value, and contains the true median with a probability of 96 %. With fewer, it is the whole range.",
		"**Full load:** each connection sends the next request when it has the response. **Constant rate:** each request has a fixed start time. Latency counts from this time, even if the request had to wait for earlier ones.",
		"**CPUs:** each process can use all CPUs and has its default number of threads. In tables with \"pinned\", the proxies have one CPU, and the client and the backend have the other.",
		fmt.Sprintf("**Configuration:** each proxy has %d clusters with %d endpoints each, chooses the better of two endpoints, reuses connections, enforces %d access rules, adds `x-forwarded-client-cert`, and counts requests for Prometheus. Each rule allows one caller GET, HEAD and POST, except below `/admin/`. No proxy writes an access log. The benchmark first checks that the header arrives and that `/admin/` is denied.",
			clusters, endpoints, rules),
		routedNote,
		tracedNote,
		limitedNote,
		"**Mutual TLS:** both sides use P-256 certificates and TLS 1.3 with " + cipherSuite + ". HAProxy can't check the URI in a certificate, so it checks the common name, which has the same text.",
		"**One hop without TLS:** mesh-proxy always uses mutual TLS between hosts. In these tables, a test program takes its place. It has mesh-proxy's HTTP engine, policy, load balancer and counters, but no table of open connections. The other proxies check source addresses instead of certificates.",
		fmt.Sprintf("**HTTP/2 and gRPC:** %d connections with %d streams each, with HTTP/2 on both sides of the proxy. A unary call sends 100 B and gets a response of the given size. In streaming, each stream sends the next message when it has the response to the last one, and each such exchange counts as a request. Envoy's windows are 64 KiB and 1 MiB, as its documentation recommends for edge proxies.",
			connections2, streams2),
		"**Less work:** nghttpx has no access rules, no metrics and only one cluster. net/http is a proxy of a few lines.",
		fmt.Sprintf("**Slow streams:** each connection also has %d stream with an endless response that the client doesn't read. The tables say *stalls* if, in at least one round, the other streams of the connection got no response.", slow2),
		fmt.Sprintf("**Memory** is private memory (`Pss_Anon` and `Pss_Shmem` in `/proc/PID/smaps_rollup`), without the pages of the program file and libraries. It is measured %[1]s after one scrape, before any load. An idle connection has carried one request; the figure is the growth with %[2]d of them, %[1]s later. The %[3]s only waits for a signal.",
			r.options.idleFor, r.options.idleConns, emptyName),
	}
}

func (r *report) head() []string {
	out := append([]string{r.Machine}, r.Versions...)
	out = append(out, r.Absent...)
	for _, o := range r.Others {
		out = append(out, fmt.Sprintf("%s: other processes used %.0f %% of the CPUs, and the hypervisor %.0f %%",
			o.Setting, 100*o.Processes, 100*o.Stolen))
	}
	for _, what := range r.Failed {
		out = append(out, "failed: "+strings.ReplaceAll(what, "\n", " "))
	}
	return out
}

// page is the report as documentation.
func (r *report) page() harness.Page {
	return harness.Page{
		Title: "Benchmarks of the proxy",
		Intro: "This page compares mesh-proxy with other proxies that do the same work on the same machine. Don't compare figures from different machines or runs.\nThe [method](#method) is below the tables.",
		Date:  r.Date, Facts: append(r.head(), r.Setup, "all figures are from one run of "+r.Took.String()), Tables: r.tables(), Method: r.notes(),
		Usage: "```sh\nmake bench                              # at most 14 minutes; writes this page\nmake bench BENCH=-long                  # about two hours: longer measurements, and pinned\nmake bench BENCH=-quick                 # about five minutes\nmake bench BENCH='-only two-hops -v'    # and print every configuration\nmake bench BENCH='-only h2 -call unary -body 100 -load saturation'  # one row\nmake bench BENCH='-only outliers'       # slow and failing instances\nmake bench BENCH='-only edge'           # the gateway as an edge\n```\n\nAfter a run, `bin/bench.json` has every measurement and every configuration. To compare two builds of mesh-proxy in one run, use `-mesh-proxy` and `-versus`. `-help` lists all\nflags.\n\n" + guardNote,
	}
}
