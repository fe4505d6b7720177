package main

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"math/rand/v2"
	"os"
	"os/exec"
	"path/filepath"
	"strconv"
	"sync"
	"syscall"
	"time"

	"golang.org/x/sync/errgroup"
)

const (
	idleServices = 20
	// idleBatch is how many samples run at once. One after the other, they would take half of the run.
	idleBatch = 8
)

// sampleIdleHosts adds a batch of samples to a result. Each has a new host of every build.
func (b *bench) sampleIdleHosts(ctx context.Context, contenders []contender, result *rowResult) error {
	dir, err := os.MkdirTemp(b.dir, "")
	if err != nil {
		return err
	}
	for _, c := range contenders {
		if err := b.copyBuild(c.name, filepath.Join(dir, c.name)); err != nil {
			return blame(c.name, err)
		}
	}

	batch := idleBatch
	if b.options.smoke {
		batch = 1
	}

	samples, errs := make([]sample, batch), make([]error, batch)
	var running sync.WaitGroup
	for i := range batch {
		running.Go(func() { samples[i], errs[i] = b.sampleIdle(ctx, contenders, dir, i) })

		// Spread out the starts, but finish them before the first measurement.
		select {
		case <-ctx.Done():
		case <-time.After(b.options.IdleFor / (2 * idleBatch)):
		}
	}
	running.Wait()

	for i, s := range samples {
		if errs[i] == nil {
			result.Samples = append(result.Samples, s)
		}
	}
	return errors.Join(errs...)
}

// copyBuild gives a contender its own programs, so that mesh-proxy and its control don't warm the CPU's caches for each other.
func (b *bench) copyBuild(name, dir string) error {
	from := cmp.Or(b.options.builds()[name], &b.options.mesh)
	to := build{proxy: filepath.Join(dir, meshName)}
	return errors.Join(os.Mkdir(dir, 0o700), copyProgram(from.proxy, to.proxy), copyProgram(from.meshd(), to.meshd()))
}

// sampleIdle measures one host of each build. They run at the same time, so the machine's drift affects them alike.
func (b *bench) sampleIdle(ctx context.Context, contenders []contender, dir string, number int) (sample, error) {
	measured := make([]measurement, len(contenders))
	hosts, ctx := errgroup.WithContext(ctx)
	for _, i := range rand.Perm(len(contenders)) {
		hosts.Go(func() (err error) {
			name := contenders[i].name
			measured[i], err = b.watchIdleHost(ctx, filepath.Join(dir, name), number)
			return blame(name, err)
		})
	}
	if err := hosts.Wait(); err != nil {
		return sample{}, err
	}

	s := sample{Results: map[string]measurement{}}
	for i, c := range contenders {
		s.Results[c.name] = measured[i]
	}
	return s, nil
}

// watchIdleHost runs the server benchmark's idle host with the programs in dir: a server, an agent and a proxy in their own network namespace.
func (b *bench) watchIdleHost(ctx context.Context, dir string, number int) (measurement, error) {
	file := filepath.Join(dir, strconv.Itoa(number)+".json")
	cmd := exec.CommandContext(ctx, b.options.benchServer, "-only", "idle", "-idle-services", strconv.Itoa(idleServices),
		"-idle-after", b.options.IdleFor.String(), "-idle-for", b.options.IdleWindow.String(),
		"-meshd", filepath.Join(dir, "meshd"), "-dir", b.dir, "-json", file)
	cmd.Cancel = func() error { return cmd.Process.Signal(syscall.SIGTERM) } // lets it stop its own processes
	if out, err := cmd.CombinedOutput(); err != nil {
		return measurement{}, fmt.Errorf("%w\n%s", err, out)
	}
	data, err := os.ReadFile(file)
	if err != nil {
		return measurement{}, err
	}
	var measured struct {
		Failed []string
		Idle   []struct{ Agent, Proxy struct{ Share float64 } }
	}
	if err := json.Unmarshal(data, &measured); err != nil {
		return measurement{}, fmt.Errorf("read the server benchmark's results: %w", err)
	}
	if len(measured.Failed) > 0 {
		return measurement{}, fmt.Errorf("the server benchmark failed: %q", measured.Failed)
	}
	if len(measured.Idle) != 1 {
		return measurement{}, fmt.Errorf("the server benchmark measured %d idle hosts instead of one", len(measured.Idle))
	}

	host := measured.Idle[0]
	return measurement{CPU: 100 * (host.Agent.Share + host.Proxy.Share), AgentCPU: 100 * host.Agent.Share}, nil
}
