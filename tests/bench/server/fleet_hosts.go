package main

import (
	"context"
	"fmt"
	"os"
	"runtime"
	"runtime/debug"
	"sync"
	"sync/atomic"
	"time"

	"github.com/meshd/meshd/tests/bench/agents"
)

const (
	// redeployInterval is how often each host of a busy fleet replaces one of its instances.
	redeployInterval = 5 * time.Minute
	// busyFleetTimeout ends a run on a machine that can't carry the fleet.
	busyFleetTimeout = 15 * time.Minute
	// simulatorGCPercent makes collections rare. The simulated hosts share one heap, and take CPU time from the servers.
	simulatorGCPercent = 300
)

// busyMesh returns a mesh that grows in proportion to its hosts.
func busyMesh(hosts int) agents.Size {
	return agents.Size{Agents: hosts, Services: hosts, Instances: 20 * hosts, Intentions: 5 * hosts, Upstreams: 5}
}

// busyFleet is a mesh whose simulated hosts report traffic, confirm changes and replace instances.
type busyFleet struct {
	*largeMesh

	hosts     *agents.Fleet
	redeploys atomic.Int64 // completed so far
}

// withBusyFleet starts the servers that the options describe, and calls measure once a busy fleet is running on them.
func (f *field) withBusyFleet(
	ctx context.Context, o options, hosts int, measure func(context.Context, *busyFleet) error,
) error {
	defer debug.SetGCPercent(debug.SetGCPercent(simulatorGCPercent))

	dir, err := os.MkdirTemp(f.dir, "")
	if err != nil {
		return err
	}
	s, err := o.store(meshName, dir)
	if err != nil {
		return err
	}

	servers, err := begin(ctx, meshName, s, o.servers)
	defer servers.kill()
	if err != nil {
		return err
	}

	large, err := newLargeMesh([]*cluster{servers}, busyMesh(hosts))
	if err != nil {
		return err
	}

	var tasks sync.WaitGroup
	defer tasks.Wait()
	ctx, cancel := context.WithTimeout(ctx, busyFleetTimeout)
	defer cancel()

	fleet := &busyFleet{largeMesh: large}
	if err := fleet.start(ctx, &tasks); err != nil {
		return err
	}

	return measure(ctx, fleet)
}

// start creates the mesh. Its hosts run as tasks until ctx is done.
func (b *busyFleet) start(ctx context.Context, tasks *sync.WaitGroup) error {
	steps := []struct {
		name string
		run  func(context.Context) error
	}{
		{"join", b.mesh.Join},
		{"connect", func(ctx context.Context) error {
			b.hosts = b.mesh.Fleet()
			tasks.Go(func() { _ = b.hosts.RunInTurns(ctx, crowdAtOnce) }) // always nil
			return b.hosts.AwaitConnected(ctx)
		}},
		{"register", func(ctx context.Context) error { return b.mesh.Register(ctx, b.hosts) }},
		{"allow", b.mesh.Allow}, // after the registrations, so that callers don't receive them one by one
		{"sync", func(ctx context.Context) error {
			_, _, err := b.mark(ctx, b.hosts, "synchronized")
			return err
		}},
	}
	for _, step := range steps {
		started := time.Now()
		if err := step.run(ctx); err != nil {
			return fmt.Errorf("%s: %w", step.name, err)
		}
		fmt.Fprintf(os.Stderr, "bench-server: %d hosts: %s took %.1f s\n",
			b.out.Agents, step.name, time.Since(started).Seconds())
	}

	runtime.GC()
	healthy := func() agents.Incident { return agents.Incident{} }
	tasks.Go(func() { b.mesh.ServeTraffic(ctx, b.hosts, healthy, func(error) {}) }) // the scans count the hosts
	tasks.Go(func() { b.hosts.SimulateProxies(ctx) })
	tasks.Go(func() { b.redeploy(ctx) })

	return nil
}

// redeploy makes the hosts replace an instance in turn, until ctx is done. A slow server doesn't lower the rate.
func (b *busyFleet) redeploy(ctx context.Context) {
	var pending sync.WaitGroup
	defer pending.Wait()

	started, gap := time.Now(), redeployInterval/time.Duration(b.out.Agents)
	for serial := 1; rest(ctx, time.Until(started.Add(time.Duration(serial)*gap))) == nil; serial++ {
		pending.Go(func() {
			if b.mesh.Redeploy(ctx, b.hosts, serial%b.out.Agents, serial) == nil {
				b.redeploys.Add(1)
			}
		})
	}
}
