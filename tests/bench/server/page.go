package main

import (
	"fmt"

	"github.com/meshd/meshd/tests/bench/harness"
)

// notes explain the method.
func (r *report) notes() []string {
	o := r.options
	return []string{
		fmt.Sprintf("**Machine:** Each store runs %d servers with default settings. Servers and clients share one machine and one disk, so dedicated machines would be faster.",
			o.servers),
		fmt.Sprintf("**Writes:** Clients connect to the leader, or evenly to all meshd servers with an external store. Each sends sequential writes to its own %d keys over one connection. "+
			"A write is acknowledged once a quorum has synced it to disk. CPU is the servers' user and system time.",
			o.keys),
		"**meshd** receives `PUT /v1/nodes/NAME?revision=N` over HTTPS, so its results include authentication, authorization, validation and audit logging.",
		"**etcd** receives a compare-and-put transaction from a minimal gRPC client, with TLS but without user authentication.",
		"**Bare hashicorp/raft** shows the cost of Raft and the disk alone. Its clients connect directly to the leader over plain TCP.",
		"**Rounds:** Each round measures every store once, in rotating order. Confidence intervals are order statistics, or the whole range with fewer than nine rounds.",
		fmt.Sprintf("**Leader failover** is the time from the signal to the next acknowledged write. Clients on the remaining servers retry %s after an error, or after %s without a response. "+
			"Both stores use the same Raft timeouts: %s (heartbeat), %s (election) and %s (leader lease).",
			tryPause, tryTimeout, raftHeartbeat, raftElection, raftLease),
		"**Large mesh:** The agents run in one process, without proxies, and each has its own certificate and TLS connection. That process collects garbage between changes. " +
			"Propagation is timed from the API request, and memory is measured 15s after the last change. A restart is complete when the server can serve a linearizable read.",
		"**Reconnection:** All agents are connected to one follower. The benchmark kills it, immediately writes a change, and waits for the last agent to receive it.",
		r.idleNote(),
	}
}

// page is the report as documentation.
func (r *report) page() harness.Page {
	return harness.Page{
		Title: "Server benchmarks",
		Intro: "This page compares meshd servers with etcd and plain Raft, and shows what a mesh costs. Results are only comparable within a single run. See [Method](#method).",
		Date:  r.Date, Facts: r.head(), Tables: r.tables(), Method: r.notes(),
		Usage: "```sh\n" +
			"make bench-server                                       # about 30 minutes; regenerates this page\n" +
			"make bench-server BENCH_SERVER=-quick                   # about nine minutes; leaves this page unchanged\n" +
			"make bench-server BENCH_SERVER='-only writes -rounds 3' # a single benchmark\n" +
			"```\n\n" +
			"`-help` lists all flags, and `-only sizing -update docs/benchmarks-server.md` regenerates one section. Results are saved in `bin/bench-server.json`.\n" +
			"Afterward, run `go test ./tests/bench/headline -update` to update the README.\n",
	}
}
