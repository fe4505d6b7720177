package main

import (
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"slices"
	"time"

	"github.com/meshd/meshd/tests/testutil/machines"
)

const (
	// maxFailures is how often a contender may fail before the row goes on without it.
	maxFailures = 3
	// startVariable passes the start time to the isolated process, so that -total includes the builds.
	startVariable = "MESH_BENCH_START"
)

// bench is one run of the benchmark.
type bench struct {
	options options
	dir     string
	report  *report
	counter counter
	start   time.Time
}

// run measures what the options say and writes the report.
func run(ctx context.Context, o options) (err error) {
	start, err := startTime()
	if err != nil {
		return err
	}
	if o.isolated, err = isolate(ctx, o); err != nil {
		return err
	}
	dir, err := os.MkdirTemp("", "mesh-b-")
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, os.RemoveAll(dir)) }()
	if err := o.install(ctx, dir); err != nil {
		return err
	}
	o.findPeers(ctx)
	b := &bench{options: o, dir: dir, report: newReport(ctx, o), start: start}
	if b.counter, err = newCounter(o.isolated); err != nil {
		b.report.Notes = append(b.report.Notes, "system calls are missing: "+err.Error())
	}

	limited, cancel := context.WithDeadline(ctx, start.Add(o.total))
	defer cancel()
	b.measure(limited)
	if ctx.Err() != nil {
		b.report.fail("the run was interrupted, so samples or rows are missing")
	}

	// What was measured is worth reporting, even if something failed.
	err = errors.Join(b.save(), b.report.write(os.Stdout, o))
	if n := len(b.report.failures()); n > 0 {
		err = errors.Join(err, fmt.Errorf("%d measurements failed, see above", n))
	}
	return err
}

// startTime returns when the user started the run.
func startTime() (time.Time, error) {
	if inherited := os.Getenv(startVariable); inherited != "" {
		return time.Parse(time.RFC3339Nano, inherited)
	}

	now := time.Now()
	return now, os.Setenv(startVariable, now.Format(time.RFC3339Nano))
}

// isolate restarts this program in its own network and mount namespaces, if it is allowed to. There, no
// firewall rules slow down loopback traffic, and the cable and the tracing file system leave no trace on the machine.
func isolate(ctx context.Context, o options) (bool, error) {
	if os.Geteuid() != 0 || exec.CommandContext(ctx, "unshare", "--net", "--mount", "ip", "link", "set", "lo", "up").Run() != nil {
		return false, ctx.Err()
	}
	// A build may have to download modules, so fill the build cache while there is a network.
	dir, err := os.MkdirTemp("", "mesh-b-")
	if err != nil {
		return false, err
	}
	if err := errors.Join(o.install(ctx, dir), os.RemoveAll(dir)); err != nil {
		return false, err
	}
	return true, machines.Isolate()
}

// save writes everything that has been measured so far.
func (b *bench) save() error {
	b.report.Took = time.Since(b.start).Round(time.Second)
	return b.options.files.WriteJSON(b.report)
}

func (b *bench) timeLeft() time.Duration { return b.options.total - time.Since(b.start) }

// measure runs the chosen rows until the time is up. A row that fails doesn't stop the others.
func (b *bench) measure(ctx context.Context) {
	var chosen []*rowResult
	for _, r := range b.options.suite.rows() {
		switch {
		case !b.options.has(r.name):
		case r.needsRoot() && !b.options.isolated:
			b.report.Notes = append(b.report.Notes, r.name+" is missing: it needs root")
		default:
			chosen = append(chosen, newRowResult(r))
		}
	}
	b.report.Rows = chosen

	b.measureOnce(ctx, memoryRow, b.memory)
	b.measureOnce(ctx, outliersRow, b.outliers)

	for ctx.Err() == nil {
		result := b.options.nextRow(chosen, b.timeLeft())
		if result == nil {
			return
		}

		b.extend(ctx, result)
		if err := b.save(); err != nil {
			fmt.Fprintln(os.Stderr, "bench: save the samples:", err)
		}
	}
}

// measureOnce runs a row that has a fixed duration, if it was chosen.
func (b *bench) measureOnce(ctx context.Context, name string, measure func(context.Context) error) {
	if !b.options.has(name) {
		return
	}

	fmt.Fprintln(os.Stderr, "bench: measuring", name)
	if err := measure(ctx); err != nil {
		b.report.fail(name + ": " + err.Error())
	}
}

// extend samples a row once more with new processes, and records the time and any failure.
func (b *bench) extend(ctx context.Context, result *rowResult) {
	contenders := slices.DeleteFunc(b.options.contenders(result.row.peers...), func(c contender) bool { return result.failures[c.name] >= maxFailures })

	start := time.Now()
	err := b.addSamples(ctx, contenders, result)
	result.lastTook = time.Since(start)
	result.Took += result.lastTook

	culprit, blamed := errors.AsType[*contenderError](err)
	switch {
	case ctx.Err() != nil: // the end of the run isn't the row's failure
	case blamed:
		result.fail(culprit.name, err)
	case err != nil:
		result.fail("", err)
	default:
		fmt.Fprintf(os.Stderr, "bench: %s: sample %d, took %.1fs, %s into the run\n",
			result.Name, len(result.Samples), result.lastTook.Seconds(), time.Since(b.start).Round(time.Second))
	}
}

// addSamples adds one or more samples to a result.
func (b *bench) addSamples(ctx context.Context, contenders []contender, result *rowResult) error {
	switch result.row.section {
	case idleSection:
		return b.sampleIdleHosts(ctx, contenders, result)
	case overloadSection:
		return b.sampleOverload(ctx, contenders, result)
	case idleSessionSection:
		return b.sampleIdleSessions(ctx, contenders, result)
	case captureSection:
		return b.sampleCaptured(ctx, contenders, result)
	default:
		return b.sampleTraffic(ctx, contenders, result)
	}
}

// sampleTraffic starts the contenders, and adds one sample to a result.
func (b *bench) sampleTraffic(ctx context.Context, contenders []contender, result *rowResult) (err error) {
	r := result.row
	s := b.options.stage(b.dir)
	s.topology, s.bulk = r.topology, r.bulk
	if r.unpinned {
		s.options.setting = unpinned
	}

	if r.lossy {
		if s.cable, err = newCable(ctx, b.options.setting); err != nil {
			return err
		}
		defer s.cable.close()
	}

	return s.withProxies(ctx, contenders, []scenario{r.scenario}, func(f *field) error { return b.sample(ctx, f, contenders, result) })
}

// count runs more turns on a lane to count system calls, allocations and each instance's requests.
func (b *bench) count(ctx context.Context, f *field, w workload, l lane, c client) (counts, error) {
	out, err := b.counter.count(ctx, w, l, c)
	if err != nil || w.topology.instances == 0 {
		return out, err
	}

	busiest, err := f.busiestInstance(ctx, func() error { return c.Run(w.rounds * w.requests) })
	if err != nil {
		return out, err
	}
	out.Busiest = &busiest
	return out, nil
}

// sample adds one sample to a result. With the first, it also counts system calls and allocations.
func (b *bench) sample(ctx context.Context, f *field, contenders []contender, result *rowResult) error {
	w := result.row.workload
	if b.options.smoke {
		w = w.shrunk()
	}

	lanes, err := f.lanesOf(contenders, w.scenario)
	if err != nil {
		return err
	}
	before, err := f.usage()
	if err != nil {
		return err
	}
	var count func(lane, client) error
	if len(result.Samples) == 0 && result.row.countsSyscalls() {
		count = func(l lane, c client) (err error) {
			if len(l.parts) > 0 {
				result.Counts[l.name], err = b.count(ctx, f, w, l, c)
			}
			return err
		}
	}
	var s sample
	if s.Results, err = w.measure(ctx, lanes, count); err != nil {
		return err
	}
	after, err := f.usage()
	if err != nil {
		return err
	}
	s.Others, s.Stolen = after.since(before)
	result.Samples = append(result.Samples, s)
	if b.options.verbose {
		result.Configs = f.configs
	}
	return nil
}
