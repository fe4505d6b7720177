package main

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"sync"
	"time"

	"github.com/meshd/meshd/tests/bench/harness"
	"github.com/meshd/meshd/tests/bench/load"
)

const (
	partIdle = "idle"
	// idleSettle is how long mesh-proxy takes to give back the memory of its start.
	idleSettle = 18 * time.Second
)

// idleOptions are the flags of the idle hosts.
type idleOptions struct {
	services []int // of each host
	// settle and window are those of the last host.
	settle, window time.Duration
}

func (o *idleOptions) addFlags(fs *flag.FlagSet) {
	o.services = []int{20, 200, 2000}
	fs.DurationVar(&o.settle, "idle-after", 2*time.Second, "from when the largest idle host is up until its CPU time is measured")
	fs.DurationVar(&o.window, "idle-for", 10*time.Second, "how long that is measured; smaller hosts are measured while it starts, too")
	fs.Func("idle-services", "`numbers` of services, one for each idle host (default 20,200,2000)", func(list string) (err error) {
		o.services, err = parseCounts(list, 1, maxIdleServices)
		return err
	})
}

// parseCounts parses a comma-separated list of numbers, and returns them sorted and without duplicates.
func parseCounts(list string, lowest, highest int) ([]int, error) {
	var counts []int
	for text := range strings.SplitSeq(list, ",") {
		count, err := strconv.Atoi(text)
		if err != nil || count < lowest || count > highest {
			return nil, fmt.Errorf("expected numbers from %d to %d, separated by commas", lowest, highest)
		}
		counts = append(counts, count)
	}

	slices.Sort(counts)
	return slices.Compact(counts), nil
}

// idled is what a host without traffic costs.
type idled struct {
	Services int `json:"services"`
	// Up is from the start of agent and proxy until all services can be called.
	Up time.Duration `json:"up"`
	// Watched is how long it was measured at rest.
	Watched time.Duration `json:"watched"`
	Agent   idleCost      `json:"agent"`
	Proxy   idleCost      `json:"proxy"`
}

// idleCost is that of one process.
type idleCost struct {
	// Start is the CPU time until the host was up.
	Start time.Duration `json:"start"`
	// Share is of one core, at rest.
	Share float64 `json:"share"`
	// Memory is private, in bytes.
	Memory uint64 `json:"memory"`
}

func (i idled) percent() float64     { return 100 * (i.Agent.Share + i.Proxy.Share) }
func (i idled) start() time.Duration { return i.Agent.Start + i.Proxy.Start }

// idleHosts starts the hosts one after the other. Each is watched at rest until the last one has been.
func (o options) idleHosts(ctx context.Context, r *report, dir string) error {
	var running, watching sync.WaitGroup
	defer running.Wait()
	defer watching.Wait()
	ctx, stop := context.WithCancel(ctx)
	defer stop()
	watched, enough := context.WithCancel(ctx)
	defer enough()
	hosts, errs := make([]*idleHost, len(o.idle.services)), make([]error, len(o.idle.services))
	for i, n := range o.idle.services {
		h := &idleHost{meshd: o.meshd, dir: filepath.Join(dir, fmt.Sprint("idle-", n)), out: idled{Services: n}}
		up := make(chan error, 1)
		running.Go(func() { h.run(ctx, up) })
		if err := <-up; err != nil {
			return fmt.Errorf("start a host with %d services: %w", n, err)
		}
		fmt.Fprintf(os.Stderr, "bench-server: idle host: %d services are up after %.1f s\n", n, h.out.Up.Seconds())
		if hosts[i] = h; i < len(hosts)-1 {
			watching.Go(func() { errs[i] = h.watch(ctx, idleSettle, o.idle.window, watched.Done()) })
		} else {
			errs[i] = h.watch(ctx, o.idle.settle, o.idle.window, nil)
		}
	}
	enough()
	watching.Wait()
	for i, h := range hosts {
		if errs[i] == nil {
			r.Idle = append(r.Idle, h.out)
		}
	}
	return errors.Join(errs...)
}

// watch measures the host at rest for window, and on until end is closed, unless that is nil. The host must still be up then.
func (h *idleHost) watch(ctx context.Context, settle, window time.Duration, end <-chan struct{}) error {
	if err := rest(ctx, settle); err != nil {
		return err
	}
	began := time.Now()
	agent0, proxy0, err := h.cpu()
	if err := errors.Join(err, rest(ctx, window)); err != nil {
		return err
	}
	if end != nil {
		<-end
	}
	agent1, proxy1, err := h.cpu()
	took := time.Since(began)
	agent, errAgent := load.MemoryOf([]int{h.agent.pid()})
	proxy, errProxy := load.MemoryOf([]int{h.proxy.pid()})
	h.out.Watched = took
	h.out.Agent.Share, h.out.Agent.Memory = (agent1-agent0).Seconds()/took.Seconds(), agent.Private
	h.out.Proxy.Share, h.out.Proxy.Memory = (proxy1-proxy0).Seconds()/took.Seconds(), proxy.Private
	return errors.Join(err, errAgent, errProxy, h.alive(), h.serves(ctx))
}

func (r *report) idleTable() harness.Table {
	out := harness.Table{
		Title: "Idle host",
		Intro: "CPU usage (as a percentage of one core) and private memory of a host with no traffic. " +
			"The first startup waits for every certificate, and after a host's first 400, the server signs 20 per second.",
		Columns: []string{"services", "agent CPU", "proxy CPU", "agent memory, MiB", "proxy memory, MiB", "first startup, s", "startup CPU time, s"},
	}
	for _, i := range r.Idle {
		out.Rows = append(out.Rows, []string{
			fmt.Sprint(i.Services), fmt.Sprintf("%.2f", 100*i.Agent.Share), fmt.Sprintf("%.2f", 100*i.Proxy.Share),
			fmt.Sprintf("%.0f", float64(i.Agent.Memory)/(1<<20)), fmt.Sprintf("%.0f", float64(i.Proxy.Memory)/(1<<20)),
			fmt.Sprintf("%.1f", i.Up.Seconds()), fmt.Sprintf("%.2f", i.start().Seconds()),
		})
	}
	return out
}

// idleBars compare the largest host with the one before it: in the smallest, what every host needs would hide the growth.
func (r *report) idleBars() []bar {
	small := bar{what: "idle host: CPU with 20 services", format: "%.2f %%", limit: 0.2}
	grows := bar{what: "idle host: growth of CPU ÷ growth of services", format: "%.2f ×", limit: 1}
	start := bar{what: "idle host: growth of the start's CPU ÷ growth of services", format: "%.2f ×", limit: 1}
	for _, i := range r.Idle {
		if i.Services == 20 {
			small.known, small.value = true, i.percent()
		}
	}
	if n := len(r.Idle); n > 1 {
		a, b := r.Idle[n-2], r.Idle[n-1]
		more, note := float64(b.Services)/float64(a.Services), fmt.Sprintf("from %d to %d", a.Services, b.Services)
		grows.known, grows.value, grows.note = true, b.percent()/a.percent()/more, note
		start.known, start.value, start.note = true, b.start().Seconds()/a.start().Seconds()/more, note
	}
	return []bar{small, grows, start}
}
