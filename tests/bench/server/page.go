package main

import (
	"fmt"

	"github.com/meshd/meshd/tests/bench/harness"
)

// notes explain the method.
func (r *report) notes() []string {
	o := r.options
	return []string{
		fmt.Sprintf("**Machine:** the %d servers of each store and the clients run on one machine and use one disk. All stores are faster if each server has its own machine. All have their default settings.", o.servers),
		fmt.Sprintf("**Writes:** each client has one connection and writes to %d keys of its own. The clients are spread evenly over the servers. A write fails if the key has changed since the client last saw it. A client sends the next write when it has the response. A write counts when the store acknowledges it. Each store does this after a majority has synced the write to disk.", o.keys),
		"**meshd** gets the writes through its HTTPS API (`PUT /v1/nodes/NAME?revision=N`) with a token. This includes authentication, authorization, validation and the audit log.",
		"**etcd** gets the writes through its gRPC API, as a transaction with one comparison and one put. It uses TLS, but no user authentication. The client is leaner than etcd's own.",
		"**Bare hashicorp/raft** shows the cost of Raft and the disk alone. It is a map with plain TCP and no authentication, and its clients know the leader.",
		"**Rounds:** each round measures every store once, in rotating order. The other stores run, but are idle. Confidence intervals are order statistics. With fewer than nine rounds, they are the whole range.",
		"**CPU** is the user and system time of the servers, divided by the number of acknowledged writes.",
		fmt.Sprintf("**Leader failure:** one client for each of the other servers is already connected and writes new keys. It tries again %s after an error, or after %s without a response. The time is from the signal to the first acknowledged write. The failed server is back before the next run. Both stores have the same Raft timeouts: %s (heartbeat), %s (election) and %s (leader lease).",
			tryPause, tryTimeout, raftHeartbeat, raftElection, raftLease),
		"**Large mesh:** each agent joins with a token, registers its instances, and has its own certificate and TLS connection. All agents run in one process without proxies, and spread over the servers. That process collects its garbage between changes; the servers do so when they like. The mesh with more agents has new servers, none of which is killed, and its agents connect 100 at a time. Memory is measured with all agents connected, 15 s after the last change. A restart ends when the server answers a linearizable read. Each change affects every agent, and its time begins with the request to the API.",
		"**Reconnection:** all agents are connected to one server, which isn't the leader. This server is killed, and a change is written immediately. The time ends when the last agent has the change.",
		r.idleNote(),
	}
}

// page is the report as documentation.
func (r *report) page() harness.Page {
	return harness.Page{
		Title: "Benchmarks of the servers",
		Intro: "This page compares a cluster of meshd servers with etcd and with plain Raft, and shows what a large mesh and an idle host cost. Don't compare figures from\ndifferent machines or runs. The [method](#method) is below the tables.",
		Date:  r.Date, Facts: r.head(), Tables: r.tables(), Method: r.notes(),
		Usage: "```sh\nmake bench-server                                       # about ten minutes; writes this page\nmake bench-server BENCH_SERVER=-quick                   # about four minutes, and writes nothing\nmake bench-server BENCH_SERVER='-only writes -rounds 3' # one part of it\n```\n\nAfter a run, `bin/bench-server.json` has every measurement. `-help` lists all flags.\n",
	}
}
