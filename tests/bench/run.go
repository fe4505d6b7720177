package main

import (
	"context"
	"errors"
	"fmt"
	"os"
	"slices"
	"time"

	"github.com/meshd/meshd/tests/bench/load"
)

// run measures what the options say and writes the report.
func run(ctx context.Context, o options) (err error) {
	dir, err := os.MkdirTemp("", "mesh-b-")
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, os.RemoveAll(dir)) }()
	r := newReport(ctx, o)
	for i, s := range []setting{unpinned, pinned} {
		if !slices.Contains(o.settings, string(s)) {
			continue
		}
		err := oneSetting(ctx, r, s, dir, i == 0 || len(o.settings) == 1)
		if ctx.Err() != nil {
			r.fail("the run was interrupted, so rounds or sections are missing")
			break
		}
		if err != nil {
			r.fail(err.Error())
		}
	}
	// What was measured is worth telling, even if something failed.
	if n := len(r.Failed); n > 0 {
		err = errors.Join(err, fmt.Errorf("%d measurements failed, see above", n))
	}
	if len(r.Samples)+len(r.Plans)+len(r.Mallocs)+len(r.Outliers)+len(r.Edges) == 0 {
		return err
	}
	r.Took = time.Since(r.began).Round(time.Second)
	return errors.Join(err, r.write(os.Stdout))
}

// oneSetting measures in one setting; once is true if what needs no second
// setting is to be measured, too.
func oneSetting(ctx context.Context, r *report, s setting, dir string, once bool) (err error) {
	f, err := newField(ctx, r, s, dir)
	defer func() { err = errors.Join(err, f.close()) }()
	if err != nil {
		return err
	}
	if len(r.Configs) == 0 {
		r.Configs = f.configs
	}
	for _, part := range []struct {
		only, what string
		measure    func(context.Context, *report) error
	}{
		{idle, "memory", f.private}, // first: before any load
		{idle, "idle connections", f.idle},
		{mallocs, "allocations", f.mallocs},
		{edge, "the edge", f.edges},
		{outliers, "slow and failing instances", f.outliers},
	} {
		if once && ctx.Err() == nil && slices.Contains(r.options.only, part.only) {
			f.try(ctx, part.what, part.measure(ctx, r))
			fmt.Fprintf(os.Stderr, "bench: done after %s: %s\n", time.Since(r.began).Round(time.Second), part.what)
		}
	}
	return f.rounds(ctx, r)
}

// settle asks nothing of anybody for a while: what was left is given back by then, where it is.
func (f *field) settle(ctx context.Context) error {
	select {
	case <-ctx.Done():
		return ctx.Err()
	case <-time.After(f.options.idleFor):
		return nil
	}
}

// private notes the memory of every process with its plan or without any, after
// one scrape and before any load.
func (f *field) private(ctx context.Context, r *report) error {
	lanes, err := f.startBare(ctx)
	f.try(ctx, "processes without a configuration", err)
	if err := f.settle(ctx); err != nil {
		return err
	}
	seen := map[int]bool{}
	for _, l := range append(lanes, f.lanes...) {
		for _, p := range l.parts {
			if seen[p.pids[0]] || l.scenario == tunnel || l.scenario.connects() {
				continue
			}
			seen[p.pids[0]] = true
			m, err := load.MemoryOf(p.pids)
			if err != nil {
				return err
			}
			r.Plans = append(r.Plans, memory{
				Scenario: l.scenario, Name: l.name, Role: p.role, Bytes: float64(m.Private), File: float64(m.File),
			})
		}
	}
	return nil
}

// mallocRequests is over how many requests allocations are counted.
const mallocRequests = 100_000

// mallocs counts what the mesh's processes allocate per request once all
// connections are there.
func (f *field) mallocs(ctx context.Context, r *report) error {
	for _, l := range f.lanes {
		if l.scenario != mutual && !l.scenario.http2() || !isMesh(l.name) || isVariant(l.name) && !f.options.long {
			continue
		}
		t := trial{Setting: f.setting, Scenario: l.scenario, Load: saturation, Body: "100"}
		if l.scenario.http2() {
			t.Call = load.CallGet
		}
		job := f.options.job(t, l)
		job.Warmup, job.Window, job.Requests = 3*time.Second, 10*time.Minute, mallocRequests
		job.Counter = "go_memstats_mallocs_total"
		for _, p := range l.parts {
			job.Counters = append(job.Counters, p.metrics)
		}
		// What a scrape itself allocates, which the count includes once.
		var scrape []float64
		for _, url := range job.Counters {
			var seen [2]float64
			for i := range seen {
				var err error
				if seen[i], err = load.Scrape(ctx, url, job.Counter); err != nil {
					return err
				}
			}
			scrape = append(scrape, seen[1]-seen[0])
		}
		out, err := f.client(ctx, job)
		if err != nil {
			return fmt.Errorf("allocations of %s: %w", l.name, err)
		}
		for i, p := range l.parts {
			r.Mallocs = append(r.Mallocs, allocations{
				Name: l.name, Role: p.role, HTTP2: l.scenario.http2(), Requests: out.Requests, Count: out.Counted[i], Scrape: scrape[i],
			})
		}
	}
	return nil
}
