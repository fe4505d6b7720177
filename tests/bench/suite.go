package main

import (
	"fmt"
	"slices"
	"time"

	"github.com/meshd/meshd/tests/bench/load"
)

// A suite is a set of rows that are measured together, and have their own section in docs/benchmarks.md.
// The zero value is the proxy suite.
type suite string

// loadSuite covers overload, bursts, idle sessions, capture and the gateway. Its name is its subcommand.
const loadSuite suite = "load"

const (
	burstSize  = 200
	burstPause = time.Second
	poolSize   = 200
)

// suiteDefaults are the flag defaults that depend on the suite.
type suiteDefaults struct {
	json              string
	total, idleWindow time.Duration
	idleConns         int
	idleFor           time.Duration
}

func (s suite) defaults() suiteDefaults {
	if s == loadSuite {
		return suiteDefaults{
			json:  "bin/bench-load.json",
			total: 21*time.Minute + 30*time.Second, idleWindow: 150 * time.Second, idleConns: 8000,
			idleFor: 35 * time.Second, // mesh-proxy collects for the last time about 25 s after the sessions go idle
		}
	}

	return suiteDefaults{
		json:  "bin/bench.json",
		total: 45 * time.Minute, idleWindow: 2 * time.Minute, idleConns: 1000,
		idleFor: 25 * time.Second,
	}
}

// rows returns the suite's rows that take samples. A run that is too short loses the last ones.
func (s suite) rows() []row {
	if s == loadSuite {
		return slices.Concat(stressRows(), captureRows(), shortGatewayRows())
	}
	return rows()
}

func stressRows() []row {
	peers := []string{baseName, haproxyName, envoyName}

	// Pools are limited per instance, so more instances would hide the limit.
	single := topology{oneInstance: true}

	burst := get1(load.SmallPath, load.SmallLength, burstSize)
	burst.Reconnect = true
	reset := get1(load.SmallPath, load.SmallLength, 16)
	reset.Reconnect, reset.Reset = true, true

	return slices.Concat(overloadRows(peers), []row{
		{name: "idle-sessions", peers: peers, section: idleSessionSection},
		{
			name: "bursts", peers: peers, section: tcpSection,
			workload: workload{
				title: fmt.Sprintf("recurring burst of %d", burstSize), scenario: stream, topology: single,
				job: burst, requests: burstSize, pause: burstPause, warmup: 1, rounds: 2,
			},
		},
		{
			name: "resets", peers: peers, section: tcpSection,
			workload: workload{
				title: "session that ends with a reset", scenario: stream, topology: single,
				job: reset, requests: 16, warmup: 3, rounds: 10,
			},
		},
	})
}

func captureRows() []row {
	peers := []string{baseName, uncapturedName}
	requests := func(title string) workload {
		job := get1(load.SmallPath, load.SmallLength, 16)
		return workload{title: title, job: job, requests: 160, prime: 24, warmup: 2, rounds: 12}
	}

	pool := get1(load.SmallPath, load.SmallLength, 1)
	pool.Reconnect, pool.Hold = true, true

	return []row{
		{
			name: "adopted-pool", peers: peers, section: captureSection, adopted: 1,
			workload: workload{
				title: fmt.Sprintf("filling a pool of %d", poolSize), job: pool, requests: 10, rounds: poolSize / 10,
			},
		},
		{
			name: "captured-20", peers: peers, section: captureSection, adopted: 20,
			workload: requests("request, 20 adopted services"),
		},
		{
			name: "captured", peers: peers, section: captureSection, adopted: 1,
			workload: requests("request, 1 adopted service"),
		},
	}
}

// shortGatewayRows returns all gateway rows of the proxy suite, with shorter samples.
func shortGatewayRows() []row {
	gateways := slices.DeleteFunc(rows(), func(r row) bool { return r.section != gatewaySection })
	for i := range gateways {
		gateways[i].extra = false
		gateways[i].rounds /= 3
	}

	return gateways
}
