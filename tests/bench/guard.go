package main

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"os"
	"runtime"
	"time"

	"github.com/meshd/meshd/proxy"
	"github.com/meshd/meshd/tests/bench/harness"
	"github.com/meshd/meshd/tests/bench/load"
	"github.com/meshd/meshd/tests/bench/turns"
)

const (
	guardCommand = "guard"
	// guardBase is the baseline commit. Moving it forward accepts any slowdown since then.
	guardBase = "c9116e21477a05a2fd04510e98cac06062eda812"
	// exitInconclusive is the guard's exit code when the machine was too noisy for a verdict.
	exitInconclusive = 3
)

// The guard's contenders, as indexes.
const (
	baseline = iota
	control
	candidate
)

func guardWorkloads() []workload {
	// A turn takes 2 to 5 ms. More rounds would leave time for fewer restarts, and no
	// number of rounds averages out the difference between two processes.
	const warmup, rounds = 16, 64
	// With more connections, the proxy would start and stop sharing a link, and the handshakes would drown out a 3% difference.
	http1 := load.Job{Path: load.SmallPath, Length: load.SmallLength, Connections: 3}
	http2 := load.Job{Path: load.SmallPath, Length: load.SmallLength, Call: load.CallGet, Connections: 4, Streams: 8}
	return []workload{
		{title: "HTTP/1.1", scenario: mutual, job: http1, requests: 32, warmup: warmup, rounds: rounds},
		{title: "HTTP/2", scenario: mutual2, job: http2, requests: 64, warmup: warmup, rounds: rounds},
	}
}

// guard compares the checkout's mesh-proxy with a pinned commit's. tests/README.md has the method.
type guard struct {
	base  string
	plant float64
	limit time.Duration
	json  string

	contenders []contender
	rows       []guardRow
}

// guardRow is what the guard has measured of a workload.
type guardRow struct {
	workload
	// cpu is the CPU time per request in µs, by contender and restart.
	cpu [][]float64
	// syscalls is the number of system calls per request, by contender.
	syscalls map[int]float64
}

func (r guardRow) comparison() turns.Comparison {
	return turns.Compare(r.cpu[baseline], r.cpu[control], r.cpu[candidate])
}

// runGuard runs the subcommand, and returns its exit code.
func runGuard(args []string) int {
	verdict := turns.Pass
	code := harness.Run("bench guard", func(ctx context.Context) error {
		var g guard
		if err := g.parse(args); err != nil {
			return err
		}
		if err := g.run(ctx); err != nil {
			return err
		}
		verdict = g.verdict()
		return g.report(os.Stdout)
	})
	return max(code, map[turns.Verdict]int{turns.Fail: 1, turns.Inconclusive: exitInconclusive}[verdict])
}

func (g *guard) parse(args []string) error {
	fs := flag.NewFlagSet("bench guard", flag.ContinueOnError)
	fs.StringVar(&g.base, "base", guardBase, "the `commit` to compare with")
	fs.Float64Var(&g.plant, "plant", 0, "slow the checkout down by this `percentage`, to test the guard")
	fs.DurationVar(&g.limit, "limit", 150*time.Second, "how long to measure at most")
	fs.StringVar(&g.json, "json", "bin/bench-guard.json", "`file` for every sample; empty writes none")
	if err := harness.Parse(fs, args, new(false), nil); err != nil {
		return err
	}
	if fs.NArg() > 0 || g.limit <= 0 || !(g.plant >= 0 && g.plant <= 100) {
		return errors.New("the guard takes no arguments, -limit must be positive, and -plant must be from 0 to 100")
	}
	if runtime.NumCPU() < 2 {
		return errors.New("the guard needs two CPUs: one for the proxies, and one for the client and the backend")
	}
	return nil
}

func (g *guard) run(ctx context.Context) (err error) {
	dir, err := os.MkdirTemp("", "mesh-g-")
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, os.RemoveAll(dir)) }()
	if err := g.build(ctx, dir); err != nil {
		return err
	}
	for _, w := range guardWorkloads() {
		g.rows = append(g.rows, guardRow{workload: w, cpu: make([][]float64, len(g.contenders)), syscalls: map[int]float64{}})
	}
	self, err := os.Executable()
	if err != nil {
		return err
	}
	s := options{self: self, setting: pinned}.stage(dir)
	restart := func(use func(context.Context, *field) error) error {
		return s.withProxies(ctx, g.contenders, []scenario{mutual, mutual2}, func(f *field) error { return use(ctx, f) })
	}
	fmt.Fprintf(os.Stderr, "bench guard: measuring for up to %s\n", g.limit)
	deadline := time.Now().Add(g.limit)
	if err := restart(g.countSyscalls); err != nil {
		return err
	}
	for n := 1; ; n++ {
		start := time.Now()
		if err := restart(g.sample); err != nil {
			return err
		}
		if g.settled() || time.Until(deadline) < time.Since(start) {
			return nil
		}
		if n%10 == 0 {
			fmt.Fprintf(os.Stderr, "bench guard: %d restarts, %s left\n", n, time.Until(deadline).Round(time.Second))
		}
	}
}

// twoEndpoints shrinks the clusters. With more endpoints, the connection pools keep growing
// long after the warmup, and each burst of handshakes costs as much as several turns.
func twoEndpoints(plan *proxy.Config) {
	for i := range plan.Clusters {
		plan.Clusters[i].Endpoints = plan.Clusters[i].Endpoints[:2]
	}
}

// sample adds one sample to each row.
func (g *guard) sample(ctx context.Context, f *field) error {
	for _, row := range g.rows {
		lanes, err := f.lanesOf(g.contenders, row.scenario)
		if err != nil {
			return err
		}
		results, err := row.measure(ctx, lanes, nil)
		if err != nil {
			return fmt.Errorf("measure %s: %w", row.title, err)
		}
		for i, c := range g.contenders {
			row.cpu[i] = append(row.cpu[i], results[c.name].CPU)
		}
	}
	return nil
}

// countSyscalls fills in the counts. They only help to explain a result, so the guard also runs without strace.
func (g *guard) countSyscalls(ctx context.Context, f *field) error {
	for _, row := range g.rows {
		for _, i := range []int{baseline, candidate} {
			l, err := f.find(g.contenders[i].name, row.scenario)
			if err != nil {
				return err
			}
			calls, err := syscallsPerRequest(ctx, l, row.job, 100)
			if err != nil {
				fmt.Fprintln(os.Stderr, "bench guard: not counting system calls:", err)
				return ctx.Err()
			}
			row.syscalls[i] = calls.total()
		}
	}
	return nil
}

// settled reports whether more samples could no longer change the overall verdict.
func (g *guard) settled() bool {
	all := true
	for _, row := range g.rows {
		c := row.comparison()
		if verdict, _ := c.Verdict(); verdict == turns.Fail && c.Settled() {
			return true
		}
		all = all && c.Settled()
	}
	return all
}

func (g *guard) verdict() turns.Verdict {
	worst := turns.Pass
	for _, row := range g.rows {
		verdict, _ := row.comparison().Verdict()
		worst = max(worst, verdict)
	}
	return worst
}
