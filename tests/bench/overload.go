package main

import (
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strconv"
	"sync"
	"time"

	"github.com/meshd/meshd/tests/bench/harness"
	"github.com/meshd/meshd/tests/bench/load"
)

const (
	// spikeCommand makes this program the client of one contender, which needs its own descriptor limit.
	spikeCommand = "end-spike"

	// bottleneckPercent is the overloaded proxy's share of a core. It leaves enough for the other processes.
	bottleneckPercent = 5
	// httpDestinationPercent replaces it where calls are so cheap that the clients couldn't otherwise offer the load.
	httpDestinationPercent = 2
	// shortSpike and longSpike are how long an overload lasts. Comparing them shows whether a backlog keeps growing.
	shortSpike = 15 * time.Second
	longSpike  = time.Minute
	// maxRecovery is the longest recovery that is measured.
	maxRecovery = time.Minute
	// shedAbove is how many connections per instance HAProxy and Envoy open before they queue calls.
	shedAbove = 2
	// envoyCalls is how many calls Envoy accepts per service. It can't queue TCP sessions, so this must
	// cover the capacity measurement's callers and their closing connections.
	envoyCalls = 40
	// maxClientDelay is how late the client may be before it no longer offers the stated load.
	maxClientDelay = 500 * time.Millisecond
)

// overloadGroup stands for all overload rows in -only.
const overloadGroup = "overload"

// overloadRows measures HTTP and TCP separately, because a proxy may reject a request, but must deliver an accepted TCP connection.
func overloadRows(peers []string) []row {
	spikes := []struct {
		name, title string
		scenario    scenario
		length      time.Duration
	}{
		{"http", "HTTP", mutual, shortSpike},
		{"tcp", "TCP", stream, shortSpike},
		{"tcp-long", "TCP", stream, longSpike},
	}
	bottlenecks := []struct{ name, role string }{{"caller", callerID}, {"destination", calleeID}}

	var all []row
	for _, spike := range spikes {
		for _, bottleneck := range bottlenecks {
			all = append(all, row{
				name: overloadGroup + "-" + spike.name + "-" + bottleneck.name, peers: peers, section: overloadSection,
				bottleneck: bottleneck.role, spike: spike.length,
				workload: workload{
					title:    fmt.Sprintf("%s for %.0f s, %s's proxy", spike.title, spike.length.Seconds(), bottleneck.name),
					scenario: spike.scenario, topology: topology{shedLoad: true},
				},
			})
		}
	}
	return all
}

func fullSpike(length time.Duration) load.Spike {
	const stable = 5 * time.Second

	return load.Spike{
		Timeout: 5 * time.Second, Calibration: 6 * time.Second,
		Before: 5 * time.Second, During: length, After: maxRecovery + stable, Stable: stable,
	}
}

// sampleOverload overloads all contenders at the same time, each relative to its own capacity.
func (b *bench) sampleOverload(ctx context.Context, contenders []contender, result *rowResult) (err error) {
	spike, percent := fullSpike(result.row.spike), bottleneckPercent
	if result.row.scenario == mutual && result.row.bottleneck == calleeID {
		percent = httpDestinationPercent
	}

	if b.options.smoke {
		const phase = 100 * time.Millisecond
		spike = load.Spike{Timeout: startTimeout, Calibration: phase, Before: phase, During: phase, After: phase}
		percent = 25
	}

	limits := make([]cpuLimit, len(contenders))
	for i := range limits {
		if limits[i], err = newCPULimit(percent); err != nil {
			return fmt.Errorf("create a cgroup, which needs root and the CPU controller: %w", err)
		}
		defer func() { err = errors.Join(err, limits[i].remove()) }()
	}

	s := b.options.stage(b.dir)
	s.topology = result.row.topology
	return s.withProxies(ctx, contenders, []scenario{result.row.scenario}, func(f *field) error {
		addresses, bottlenecks := map[string]string{}, map[string][]int{}
		for _, l := range f.lanes {
			limited := slices.IndexFunc(l.parts, func(p part) bool { return p.role == result.row.bottleneck })
			bottlenecks[l.name] = l.parts[limited].pids
			addresses[l.name] = l.address
		}

		before, err := f.usage()
		if err != nil {
			return err
		}

		measured, errs := make([]load.SpikeResult, len(contenders)), make([]error, len(contenders))
		var running sync.WaitGroup
		for i, c := range contenders {
			own := spike
			own.Address = addresses[c.name]
			running.Go(func() { measured[i], errs[i] = b.runSpike(ctx, own, limits[i], bottlenecks[c.name]) })
		}
		running.Wait()

		after, err := f.usage()
		if err := errors.Join(err, ctx.Err()); err != nil {
			return err
		}

		taken := sample{Results: map[string]measurement{}}
		taken.Others, taken.Stolen = after.since(before)
		for i, c := range contenders {
			if errs[i] != nil {
				result.fail(c.name, errs[i])
				continue
			}
			taken.Results[c.name] = measurement{Spike: measured[i]}
		}
		result.Samples = append(result.Samples, taken)
		return nil
	})
}

// runSpike runs a spike while some processes are under a CPU limit.
func (b *bench) runSpike(ctx context.Context, spike load.Spike, limit cpuLimit, pids []int) (load.SpikeResult, error) {
	// Without full pools, handshakes would make the capacity seem lower than it is.
	spike.Saturate(ctx, 2*load.CapacityCallers, spike.Calibration/2)

	for _, pid := range pids {
		if err := limit.add(pid); err != nil {
			return load.SpikeResult{}, err
		}
	}

	cmd := exec.CommandContext(ctx, b.options.self, spikeCommand)
	cmd.Env = append(os.Environ(), quiet()...)
	result, err := harness.RunJob[load.SpikeResult](cmd, spike)

	// A throttled proxy would take long to exit.
	return result, errors.Join(err, limit.set(100))
}

// cpuLimit is a cgroup with a CPU quota.
type cpuLimit struct{ dir, quotaFile string }

func newCPULimit(percent int) (cpuLimit, error) {
	root, quotaFile := "/sys/fs/cgroup/cpu", "cpu.cfs_quota_us"
	if _, err := os.Stat(filepath.Join(root, quotaFile)); err != nil {
		root, quotaFile = "/sys/fs/cgroup", "cpu.max" // cgroup v2
	}

	dir, err := os.MkdirTemp(root, "mesh-bench-")
	if err != nil {
		return cpuLimit{}, err
	}

	limit := cpuLimit{dir: dir, quotaFile: quotaFile}
	if err := limit.set(percent); err != nil {
		return cpuLimit{}, errors.Join(err, limit.remove())
	}
	return limit, nil
}

// set allows a percentage of one core. The quota is in µs per 100 ms, the default period.
func (l cpuLimit) set(percent int) error { return l.write(l.quotaFile, 1000*percent) }

func (l cpuLimit) add(pid int) error { return l.write("cgroup.procs", pid) }

// remove deletes the cgroup, whose processes must have exited.
func (l cpuLimit) remove() error { return os.Remove(l.dir) }

// write never creates the file, so that an ordinary directory can't pass for a cgroup.
func (l cpuLimit) write(name string, value int) error {
	file, err := os.OpenFile(filepath.Join(l.dir, name), os.O_WRONLY, 0)
	if err != nil {
		return err
	}

	_, err = file.WriteString(strconv.Itoa(value))
	return errors.Join(err, file.Close())
}
