package main

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"time"

	"github.com/meshd/meshd/tests/bench/load"
	"github.com/meshd/meshd/tests/bench/turns"
)

// workload is the traffic of one sample, which the contenders carry in turns.
type workload struct {
	title    string
	scenario scenario
	topology topology
	// job lacks the address.
	job load.Job
	// requests is how many requests make a turn.
	requests int
	// Each contender has one turn per round. The warmup rounds aren't measured.
	warmup, rounds int
	// prime is how many connections first send requests at once, to fill the proxies' connection pools
	// beyond what the job needs. Otherwise, the pools keep growing, and a handshake costs as much as 40 requests.
	prime int
	// held is how many connections are first opened one by one. Each sends one request, and stays open until the end.
	held int
	// pause, if set, closes the connections after each turn, and is the least time until the contender's next one.
	pause time.Duration
}

// shrunk returns the smallest workload that still uses every part of this one.
func (w workload) shrunk() workload {
	w.requests, w.warmup, w.rounds = min(w.requests, 16), 0, 1
	w.prime, w.job.Connections = min(w.prime, 4), min(w.job.Connections, 4)
	w.held = min(w.held, 4)
	return w
}

// client sends a workload's requests to one contender. See [load.Session].
type client interface {
	Run(requests int) error
	Take() load.Result
	Close() error
}

// measurement is one contender's result in one sample.
type measurement struct {
	// CPU is the CPU time of the proxies per request, in µs. For idle hosts and sessions, it is
	// a percentage of one core, and includes AgentCPU.
	CPU      float64 `json:"cpu"`
	AgentCPU float64 `json:"agent_cpu,omitempty"`
	// OtherCPU is the CPU time per request of the client, the backend and the agents in a capture row, in µs.
	OtherCPU float64 `json:"other_cpu,omitempty"`
	// The throughput is measured during the contender's turns.
	RequestsPerSecond float64 `json:"requests_per_second"`
	BytesPerSecond    float64 `json:"bytes_per_second"`
	// The percentiles of the latency are in ms.
	P50 float64 `json:"p50"`
	P90 float64 `json:"p90"`
	P99 float64 `json:"p99"`
	// P99Alone is the p99 before the idle sessions were opened.
	P99Alone float64 `json:"p99_alone,omitempty"`
	// ClientDelay is the p99 of how late the client sent its requests, in ms.
	ClientDelay float64 `json:"client_delay"`
	// NewLinks is the result of [linksOpened] for the measured turns.
	NewLinks int `json:"new_links"`
	// Memory is the private memory of the proxies at the end, in bytes.
	Memory uint64 `json:"memory"`
	// Spike is the only result of an overload row.
	Spike load.SpikeResult `json:"spike,omitzero"`
}

func (w workload) open(ctx context.Context, l lane) (client, error) {
	if err := ctx.Err(); err != nil {
		return nil, err
	}
	job := w.job
	job.Address, job.Greet = l.address, l.greet
	if w.scenario == ingress {
		resume := w.topology.gatewayTickets && job.Reconnect // the connections that fill the pools don't reconnect
		return newGatewayClient(ctx, job, resume)
	}
	if w.topology.firstContact {
		return &firstContactClient{job: job, unused: l.spares}, nil
	}
	if w.pause > 0 {
		return &burstClient{job: job, pause: w.pause}, nil
	}
	if l.deployment != nil {
		return newHostClient(l.deployment, job)
	}
	return job.Open()
}

// holdConnections opens the connections of workload.held. The caller must close the client.
func (w workload) holdConnections(ctx context.Context, l lane) (client, error) {
	w.job.Connections, w.job.Reconnect, w.job.Hold = 1, true, true
	c, err := w.open(ctx, l)
	if err != nil {
		return nil, err
	}

	if err := c.Run(w.held); err != nil {
		return nil, errors.Join(err, c.Close())
	}
	return c, nil
}

// measure lets the lanes take turns, and returns their results by name.
// Afterward, it calls then, unless that is nil, for each lane with its client still connected.
func (w workload) measure(ctx context.Context, lanes []lane, then func(lane, client) error) (results map[string]measurement, err error) {
	order := rand.Perm(len(lanes))
	for _, i := range order {
		if w.held == 0 {
			continue
		}

		holder, failed := w.holdConnections(ctx, lanes[i])
		if failed != nil {
			return nil, blame(lanes[i].name, fmt.Errorf("%s: %w", lanes[i].name, failed))
		}
		defer func() { err = errors.Join(err, holder.Close()) }()
	}
	w.job.Seed = rand.Uint64() // all contenders get the same arrivals
	clients, running := make([]client, len(lanes)), make([]turns.Contender, len(lanes))
	for _, i := range order {
		c, failed := w.open(ctx, lanes[i])
		if failed != nil {
			return nil, blame(lanes[i].name, fmt.Errorf("%s: %w", lanes[i].name, failed))
		}
		defer func() { err = errors.Join(err, c.Close()) }()
		clients[i], running[i] = c, w.player(lanes[i], c)

		if err := w.fillPools(ctx, lanes[i], c); err != nil {
			return nil, blame(lanes[i].name, fmt.Errorf("%s: %w", lanes[i].name, err))
		}
	}
	if _, err := turns.Measure(ctx, running, w.warmup); err != nil {
		return nil, err
	}
	for _, c := range clients {
		c.Take()
	}

	var used []time.Duration
	opened, err := linksOpened(lanes, func() (err error) {
		used, err = turns.Measure(ctx, running, w.rounds)
		return err
	})
	if err != nil {
		return nil, err
	}
	results = map[string]measurement{}
	for i, l := range lanes {
		memory, err := load.MemoryOf(l.pids())
		if err == nil && w.job.Reconnect && l.resumed != nil {
			err = l.resumed(ctx)
		}
		if err != nil {
			return nil, blame(l.name, fmt.Errorf("%s: %w", l.name, err))
		}
		results[l.name] = newMeasurement(clients[i].Take(), used[i], memory.Private, opened[i])
	}
	for i := 0; then != nil && i < len(lanes); i++ {
		if err := then(lanes[i], clients[i]); err != nil {
			return nil, blame(lanes[i].name, fmt.Errorf("%s: %w", lanes[i].name, err))
		}
	}
	return results, nil
}

// player returns a lane as package turns sees it.
func (w workload) player(l lane, c client) turns.Contender {
	pids := l.pids()
	out := turns.Contender{
		Name: l.name,
		Turn: func() error { return blame(l.name, c.Run(w.requests)) },
		CPU: func() (time.Duration, error) {
			used, err := load.CPU(pids)
			return used, blame(l.name, err)
		},
	}
	if w.job.Rate > 0 {
		// At a low rate, the timers that fire during the others' turns would be a large part of the cost.
		return out.DuringTurns()
	}
	return out
}

func newMeasurement(r load.Result, cpu time.Duration, memory uint64, links int) measurement {
	slices.Sort(r.Lateness)
	slices.Sort(r.Latencies)
	return measurement{
		CPU:               cpu.Seconds() * 1e6 / float64(r.Requests),
		OtherCPU:          r.OtherCPU.Seconds() * 1e6 / float64(r.Requests),
		RequestsPerSecond: float64(r.Requests) / r.Busy.Seconds(), BytesPerSecond: float64(r.Bytes) / r.Busy.Seconds(),
		P50: percentile(r.Latencies, 50), P90: percentile(r.Latencies, 90), P99: percentile(r.Latencies, 99),
		Memory: memory, NewLinks: links, ClientDelay: percentile(r.Lateness, 99),
	}
}

// percentile returns a percentile of sorted durations in ms, or 0 if there are none.
func percentile(sorted []time.Duration, percent float64) float64 {
	if len(sorted) == 0 {
		return 0
	}
	return sorted[int(float64(len(sorted))*percent/100)].Seconds() * 1000
}
