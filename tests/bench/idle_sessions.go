package main

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/meshd/meshd/tests/bench/harness"
	"github.com/meshd/meshd/tests/bench/load"
)

const (
	// The calls next to idle sessions last long enough to meet a proxy's periodic work.
	probeRate     = 1000
	probeRequests = 5500
	// peerIdleFor replaces -idle-for for the proxies that have no garbage collection to wait for.
	peerIdleFor = 2 * time.Second
)

// sampleIdleSessions measures one contender at a time, because one's periodic work would delay another's calls.
func (b *bench) sampleIdleSessions(ctx context.Context, contenders []contender, result *rowResult) error {
	s := b.options.stage(b.dir)
	s.topology.sessions = b.options.IdleConns

	taken := sample{Results: map[string]measurement{}}
	for _, c := range contenders {
		if c.name == controlName || ctx.Err() != nil {
			continue
		}

		err := s.withProxies(ctx, []contender{c}, []scenario{mutual, stream}, func(f *field) error {
			before, err := f.usage()
			if err != nil {
				return err
			}
			measured, err := b.measureIdleSessions(ctx, f.lanes[0], f.lanes[1])
			if err != nil {
				return err
			}
			after, err := f.usage()
			if err != nil {
				return err
			}

			others, stolen := after.since(before)
			taken.Others, taken.Stolen = max(taken.Others, others), max(taken.Stolen, stolen)
			taken.Results[c.name] = measured
			return nil
		})
		if err != nil {
			result.fail(c.name, err)
		}
	}

	result.Samples = append(result.Samples, taken)
	return nil
}

// measureIdleSessions holds sessions open on one lane, and sends calls on another lane of the same proxies.
func (b *bench) measureIdleSessions(ctx context.Context, calls, sessions lane) (_ measurement, err error) {
	probe := workload{job: get1(load.SmallPath, load.SmallLength, 16), requests: probeRequests / 20, rounds: 20, prime: 24}
	probe.job.Rate = probeRate
	if b.options.smoke {
		probe = probe.shrunk()
	}

	alone, err := probe.measure(ctx, []lane{calls}, nil)
	if err != nil {
		return measurement{}, err
	}

	job := get1(load.SmallPath, load.SmallLength, 16)
	job.Address, job.Reconnect, job.Hold = sessions.address, true, true
	holder, err := job.Open()
	if err != nil {
		return measurement{}, err
	}
	defer func() { err = errors.Join(err, holder.Close()) }()

	// The handshakes aren't measured, and take half the time on two CPUs.
	proxies, ends := b.options.setting.cpus()
	far := sessions.parts[1].pids[0]
	if err := errors.Join(harness.Pin(far, ends), holder.Run(b.options.IdleConns), harness.Pin(far, proxies)); err != nil {
		return measurement{}, fmt.Errorf("open the idle sessions: %w", err)
	}

	percent, err := b.idleCPU(ctx, sessions)
	if err != nil {
		return measurement{}, err
	}
	crowded, err := probe.measure(ctx, []lane{calls}, nil)
	if err != nil {
		return measurement{}, err
	}

	sockets, err := callerSockets([]lane{sessions})
	if err != nil {
		return measurement{}, err
	}
	if len(sockets) < b.options.IdleConns {
		return measurement{}, fmt.Errorf("the proxy closed idle sessions: only %d sockets are left", len(sockets))
	}

	measured := crowded[calls.name]
	measured.CPU, measured.P99Alone = percent, alone[calls.name].P99
	return measured, nil
}

// idleCPU lets a lane's proxies settle, and returns the percentage of a core that they use afterward.
func (b *bench) idleCPU(ctx context.Context, l lane) (float64, error) {
	settle := b.options.IdleFor
	if !isMesh(l.name) {
		settle = min(settle, peerIdleFor)
	}

	before, err := cpuAfter(ctx, settle, l)
	if err != nil {
		return 0, err
	}
	start := time.Now()
	after, err := cpuAfter(ctx, b.options.IdleWindow, l)
	return 100 * (after - before).Seconds() / time.Since(start).Seconds(), err
}

// cpuAfter waits, and then reads the CPU clocks of a lane's proxies.
func cpuAfter(ctx context.Context, wait time.Duration, l lane) (time.Duration, error) {
	select {
	case <-ctx.Done():
		return 0, ctx.Err()
	case <-time.After(wait):
		return load.CPU(l.pids())
	}
}
