package main

import (
	"time"

	"github.com/meshd/meshd/tests/bench/load"
)

// The rows that don't take turns.
const (
	memoryRow   = "memory"
	idleHostRow = "idle-host"
	outliersRow = "outliers"
)

// A section is the table that shows a row's CPU time.
type section int

const (
	noSection section = iota
	httpSection
	warmupSection
	tcpSection
	gatewaySection
	featureSection
	idleSection
	overloadSection
	idleSessionSection
	captureSection
)

// row is a workload, and how the benchmark measures and shows it.
type row struct {
	// name is what -only takes.
	name string
	workload
	// peers take part in addition to mesh-proxy and its control.
	peers []string
	// extra rows run only if -only names them.
	extra bool
	// key rows have a performance target, so they are sampled first and more often.
	key     bool
	section section
	// latency shows the row in the table of latencies.
	latency bool
	// added also shows how much the proxies add to the latency of a direct call.
	added bool
	// bulk rows show their CPU time per GB.
	bulk bool
	// lossy rows have a cable between the hops.
	lossy bool
	// unpinned rows let every process use every CPU, whatever -cpus says.
	unpinned bool
	// bottleneck is the role of the proxy whose CPU time an overload row limits.
	bottleneck string
	// spike is how long an overload row overloads that proxy.
	spike time.Duration
	// adopted is how many services the destination host of a capture row has.
	adopted int
}

// single reports whether the row takes so long that it is measured only once.
func (r row) single() bool { return r.section == overloadSection || r.section == idleSessionSection }

func (r row) needsRoot() bool {
	return r.lossy || r.section == idleSection || r.section == overloadSection || r.section == captureSection
}

// countsSyscalls reports whether the row gets a separate pass for system calls. Pauses would make that too slow.
func (r row) countsSyscalls() bool {
	return r.section != noSection && r.section != warmupSection && r.section != captureSection && r.pause == 0
}

// onAllCPUs returns the unpinned variant of a row.
func (r row) onAllCPUs(peers ...string) row {
	r.name += "-unpinned"
	r.title += ", unpinned"
	r.unpinned = true
	r.key = false
	r.peers = peers
	return r
}

// duringWarmup returns the variant of a row that measures the first rounds through new proxies.
func (r row) duringWarmup(rounds int) row {
	r.name += "-warmup"
	r.title += ", warm-up"
	r.section = warmupSection
	r.key = false
	r.prime, r.warmup, r.rounds = 0, 0, rounds
	return r
}

func (r row) asKey() row {
	r.key = true
	return r
}

func (r row) asExtra() row {
	r.extra = true
	return r
}

// linkWarmup is how many open connections precede cold connections and bursts.
// With multiplexing, each of the first 8 connections to an instance gets its own link.
const linkWarmup = 8 * endpoints

// rows returns the rows that take samples, in the order of the report.
//
// A turn takes 10 to 50 ms where the traffic allows it, because the machine's speed drifts within
// a second. A sample has just enough rounds to outweigh the time that a restart takes.
func rows() []row {
	all := append(httpRows(), tcpRows()...)
	small := get1(load.SmallPath, load.SmallLength, 64)
	multiplexed, fresh := call2(load.CallGet, load.SmallPath, load.SmallLength), get1(load.SmallPath, load.SmallLength, 16)
	fresh.Reconnect = true
	gateways := []string{baseName, haproxyName, envoyName, nginxName}
	return append(all,
		row{
			name: "gateway", extra: true, peers: gateways, section: gatewaySection,
			workload: workload{title: "HTTP/1.1, 100 B", scenario: ingress, job: small, requests: 128, warmup: 3, rounds: 24, prime: 96},
		},
		row{
			name: "gateway-h2", extra: true, peers: gateways, section: gatewaySection,
			workload: workload{title: "HTTP/2, 100 B", scenario: ingress, job: multiplexed, requests: 256, warmup: 6, rounds: 16, prime: 160},
		},
		row{
			name: "gateway-resumed", extra: true, peers: gateways, section: gatewaySection,
			workload: workload{
				title: "new connection, RSA 2048, resumed", scenario: ingress,
				topology: topology{rsa: true, gatewayTickets: true},
				job:      fresh, requests: 16, warmup: 3, rounds: 24, prime: 32,
			},
		},
		row{
			name: "gateway-connect", extra: true, peers: gateways, section: gatewaySection,
			workload: workload{title: "new connection, P-256", scenario: ingress, job: fresh, requests: 16, warmup: 3, rounds: 24, prime: 32},
		},
		row{
			name: "gateway-rsa", extra: true, peers: gateways, section: gatewaySection,
			workload: workload{
				title: "new connection, RSA 2048", scenario: ingress, topology: topology{rsa: true},
				job: fresh, requests: 16, warmup: 2, rounds: 16, prime: 32,
			},
		},
		row{
			name: "features", peers: []string{routedName, tracedName, limitedName}, section: featureSection,
			workload: workload{title: "HTTP/1.1, 100 B", scenario: mutual, job: small, requests: 192, warmup: 3, rounds: 24, prime: 96},
		},
		row{name: idleHostRow, peers: []string{baseName}, key: true, section: idleSection})
}

func get1(path string, length, connections int) load.Job {
	return load.Job{Path: path, Length: length, Connections: connections}
}

func call2(call, path string, length int) load.Job {
	return load.Job{Call: call, Path: path, Length: length, Connections: 16, Streams: 8}
}

func httpRows() []row {
	// At the start and end of a turn, few connections are active. With 10 requests for each, most of the turn is at full load.
	const fullTurn = 640
	small := get1(load.SmallPath, load.SmallLength, 64)
	steady, crowded, distant := small, small, small
	steady.Rate, steady.Lead = 1000, 3
	crowded.Rate, crowded.Lead, crowded.Downloads = 1000, 10, 2
	distant.Rate, distant.Connections = 2000, 256 // enough requests in flight that a proxy would want to share connections
	slow := call2(load.CallGet, load.SmallPath, load.SmallLength)
	slow.Rate, slow.Lead, slow.Slow = 1000, 3, 1

	haproxies := []string{baseName, haproxyName, haproxyH2Name}
	multiplexers := []string{baseName, haproxyName, envoyName, nghttpxName}
	http1 := func(name, title string, job load.Job, requests, rounds, prime int, peers ...string) row {
		return row{
			name: name, peers: append(peers, haproxies...), section: httpSection, latency: job.Rate > 0,
			workload: workload{title: title, scenario: mutual, job: job, requests: requests, warmup: 2, rounds: rounds, prime: prime},
		}
	}
	http2 := func(name, title string, job load.Job, requests int) row {
		return row{
			name: name, peers: multiplexers, section: httpSection, latency: job.Rate > 0,
			workload: workload{title: title, scenario: mutual2, job: job, requests: requests, warmup: 4, rounds: 12},
		}
	}
	large := http1("large", "HTTP/1.1, 8 MiB", get1(load.HugePath, load.HugeLength, 2), 2, 10, 16)
	downloads := http1("downloads", "next to two downloads", crowded, 210, 5, 96, directName)
	lossy := http1("loss", "1% loss and 20 ms of delay", distant, 1000, 1, 160)
	downloads.warmup, lossy.warmup = 1, 0 // their turns are long, and filling the pools already ends with one
	stalled := http2("h2-slow", "HTTP/2 next to unread streams", slow, 50)
	large.bulk, lossy.lossy, downloads.section, lossy.section = true, true, noSection, noSection
	stalled.peers = []string{baseName, envoyName, nghttpxName} // HAProxy blocks the other streams

	paced := downloads
	paced.name, paced.title = "downloads-equal", "next to downloads at equal rates"
	paced.job.Lead, paced.job.DownloadEvery = 3, 80 // 0.1 GB/s, which the slowest contender can sustain
	paced.requests, paced.rounds = paced.job.DownloadEvery, 13

	order := load.Job{Request: load.RealisticRequest(), Length: load.OrderLength, Connections: 64}
	five := http1("realistic", "realistic, 5 instances", order, fullTurn, 4, 96, envoyName, envoyH2Name)
	five.topology.instances = 5
	fifty := http1("realistic-50", "realistic, 50 instances", order, fullTurn, 6, 200, envoyH2Name)
	fifty.topology.instances = 50

	rate := http1("rate", "HTTP/1.1 at 1,000 requests/s", steady, 53, 20, 24, directName, envoyName)
	rate.added = true

	return []row{
		http1("http1", "HTTP/1.1, 100 B", small, fullTurn, 4, 96, envoyName, envoyH2Name).asKey(),
		http1("http1-10k", "HTTP/1.1, 10 KiB", get1(load.LargePath, load.LargeLength, 64), fullTurn, 4, 96),
		five, fifty.asKey(), fifty.duringWarmup(1), fifty.onAllCPUs(haproxies...),
		rate, large, downloads.asKey(), paced.asKey(), paced.duringWarmup(2), lossy,
		http2("h2", "HTTP/2, 100 B", call2(load.CallGet, load.SmallPath, load.SmallLength), 384),
		http2("h2-10k", "HTTP/2, 10 KiB", call2(load.CallGet, load.LargePath, load.LargeLength), 256).asExtra(),
		stalled.asExtra(),
		http2("grpc", "gRPC unary, 100 B", call2(load.CallUnary, load.UnaryPath+load.SmallPath, load.MessageLength(load.SmallLength)), 384),
		http2("grpc-stream", "gRPC streaming, 100 B", call2(load.CallStreaming, load.StreamingPath+load.SmallPath, load.MessageLength(load.SmallLength)), 1024).asExtra(),
	}
}

func tcpRows() []row {
	peers := []string{baseName, haproxyName, envoyName}
	bulk := get1(load.BulkPath, load.BulkLength, 8)
	warm := get1(load.SmallPath, load.SmallLength, 16)
	warm.Reconnect = true
	// While all earlier connections stay open, a proxy has no idle link that it could reuse.
	cold, burst := warm, warm
	cold.Hold, cold.Connections = true, 1
	burst.Hold, burst.Connections = true, 100

	unused := topology{firstContact: true}
	redis := row{
		name: "redis", peers: peers, section: tcpSection,
		workload: workload{
			title: "Redis, 50 connections", scenario: stream, topology: topology{redis: true},
			job: redisGet(50), requests: 500, warmup: 2, rounds: 8,
		},
	}
	defaults := []row{
		redis, redis.onAllCPUs(peers...),
		{
			name: "connect", peers: peers, section: tcpSection,
			workload: workload{title: "new connection, warm", scenario: stream, job: warm, requests: 16, warmup: 16, rounds: 12},
		},
		{
			name: "connect-cold", key: true, peers: peers, section: tcpSection,
			workload: workload{title: "new connection, cold", scenario: stream, job: cold, requests: 4, held: linkWarmup, rounds: 32},
		},
		{
			name: "connect-burst", peers: peers, section: tcpSection, latency: true,
			workload: workload{title: "new connection, in a burst of 100", scenario: stream, job: burst, requests: 100, held: linkWarmup, rounds: 3},
		},
		{
			name: "first", peers: peers, section: tcpSection, latency: true,
			workload: workload{title: "very first connection", scenario: stream, topology: unused, job: cold, requests: 1, warmup: 1, rounds: 10},
		},
		{
			name: "first-burst", peers: peers, section: tcpSection, latency: true,
			workload: workload{title: "burst of 100 with no link", scenario: stream, topology: unused, job: burst, requests: 100, rounds: 2},
		},
		{
			name: "bulk", peers: peers, section: tcpSection, bulk: true,
			workload: workload{title: "bulk transfer", scenario: stream, job: bulk, requests: 8, warmup: 3, rounds: 20},
		},
		{
			name: "egress", extra: true, peers: peers, section: tcpSection, bulk: true,
			workload: workload{title: "bulk transfer, one hop without TLS", scenario: egress, job: bulk, requests: 16, warmup: 3, rounds: 20},
		},
	}

	var all []row
	for _, r := range defaults {
		all = append(all, r)
		if r.scenario == stream && !r.unpinned {
			all = append(all, r.multiplexed())
		}
	}

	return all
}

// multiplexed returns the variant of a TCP row for a service that sets multiplex = true. Only the peers that also multiplex take part.
func (r row) multiplexed() row {
	r.peers = []string{baseName, envoyH2Name}
	if r.topology == (topology{}) {
		r.peers = append(r.peers, ztunnelName) // it is configured only for the backend's one address
	}

	r.key = r.name == "first-burst"
	r.name += "-multiplexed"
	r.title += ", multiplexed"
	r.topology.multiplex = true
	return r
}
