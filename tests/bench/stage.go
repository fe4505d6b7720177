package main

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"os"
	"runtime"
	"runtime/debug"
	"sync"

	"github.com/meshd/meshd/tests/bench/harness"
	"github.com/meshd/meshd/tests/e2e/conformance/rig"
)

// stage has what it takes to start a new backend and new proxies for each sample.
type stage struct {
	options options
	dir     string
	// The rest is passed on to the fields.
	topology topology
	cable    *cable
	bulk     bool
}

func (o options) stage(dir string) stage { return stage{options: o, dir: dir} }

// open starts a backend in a new directory. The caller must close the field, even after an error.
func (s stage) open() (*field, error) {
	dir, err := os.MkdirTemp(s.dir, "")
	if err != nil {
		return new(field), err
	}
	f, err := newBackendField(s.options.self, s.options.setting, s.topology, dir)
	f.options, f.cable, f.bulk = s.options, s.cable, s.bulk
	f.closers = append(f.closers, func() error { return os.RemoveAll(dir) })
	return f, err
}

// withProxies starts a backend and the contenders in random order, checks their lanes in the scenarios, calls use, and
// stops everything. Only pairs of proxies serve several scenarios. If one contender is at fault, the error is a [contenderError].
func (s stage) withProxies(ctx context.Context, contenders []contender, scenarios []scenario, use func(*field) error) (err error) {
	f, err := s.open()
	own := make([]*field, len(contenders))
	defer func() { err = errors.Join(err, closeAll(contenders, own), f.close()) }()
	if err != nil {
		return err
	}
	if s.topology.redis {
		if err := f.awaitRedis(ctx, f.redis); err != nil {
			return fmt.Errorf("start Redis: %w", err)
		}
	}
	proxies, ends := f.setting.cpus()
	order := rand.Perm(len(contenders))
	for position, i := range order {
		if own[i], err = f.annex(); err != nil {
			return err
		}

		// The client's CPUs are still idle, so every other contender starts there. It sees the same number of CPUs.
		c, cpus := contenders[i], proxies
		if position%2 == 1 {
			cpus = ends
		}
		if err := harness.OnCPUs(cpus, func() error { return c.start(ctx, own[i], scenarios[0]) }); err != nil {
			return blame(c.name, fmt.Errorf("start %s: %w", c.name, err))
		}
	}
	for _, i := range order {
		name := contenders[i].name
		for _, sc := range scenarios {
			l, err := own[i].lane(ctx, name, sc)
			if err != nil {
				return blame(name, err)
			}
			f.lanes = append(f.lanes, l)
		}
		if err := own[i].pin(proxies); err != nil {
			return blame(name, err)
		}
		f.processes = append(f.processes, own[i].processes...)
		for _, c := range own[i].configs {
			f.configs = append(f.configs, config{name + ", " + c.Name, c.Text})
		}
	}
	return asClient(ends, func() error { return use(f) })
}

// asClient runs work on the client's CPUs.
func asClient(cpus []int, work func() error) error {
	// A garbage collection in the client would show up as latency of whichever contender has the turn.
	runtime.GC()
	defer debug.SetGCPercent(debug.SetGCPercent(-1))
	defer debug.SetMemoryLimit(debug.SetMemoryLimit(1 << 30))
	return harness.Confined(cpus, work)
}

// pin moves the field's processes and their children to some CPUs.
func (f *field) pin(cpus []int) error {
	for _, p := range f.processes {
		pids, err := rig.Family(p.PID())
		if err != nil {
			return err
		}
		for _, pid := range pids {
			if err := harness.Pin(pid, cpus); err != nil {
				return err
			}
		}
	}
	return nil
}

// closeAll stops the contenders in parallel, because a proxy takes 100 ms to drain.
func closeAll(contenders []contender, fields []*field) error {
	errs := make([]error, len(fields))
	var closing sync.WaitGroup
	for i, f := range fields {
		if f != nil {
			closing.Go(func() { errs[i] = blame(contenders[i].name, f.close()) })
		}
	}
	closing.Wait()
	return errors.Join(errs...)
}

// lanesOf returns the contenders' lanes in a scenario, in the same order.
func (f *field) lanesOf(contenders []contender, s scenario) ([]lane, error) {
	lanes := make([]lane, len(contenders))
	for i, c := range contenders {
		var err error
		if lanes[i], err = f.find(c.name, s); err != nil {
			return nil, err
		}
	}
	return lanes, nil
}
