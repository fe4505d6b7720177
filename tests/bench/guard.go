package main

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"math/rand/v2"
	"os"
	"path/filepath"
	"runtime"
	"slices"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/meshd/meshd/proxy"
	"github.com/meshd/meshd/tests/bench/harness"
	"github.com/meshd/meshd/tests/bench/load"
	"github.com/meshd/meshd/tests/bench/turns"
	"github.com/meshd/meshd/tests/conformance/rig"
	"github.com/meshd/meshd/tests/programs"
)

const (
	guardCommand = "guard"
	// exitInconclusive is the guard's exit code when the machine was too noisy for a verdict.
	exitInconclusive = 3

	// A turn takes 2 to 5 ms. More rounds would leave time for fewer restarts, and no
	// number of rounds averages out the difference between two processes.
	warmupRounds, measuredRounds = 16, 64
)

// The guard's contenders, as indexes.
const (
	baseline = iota
	control
	candidate
)

// contender is a build of mesh-proxy.
type contender struct{ name, program string }

// workload is one row of the guard's report.
type workload struct {
	title    string
	scenario scenario
	// job lacks the address.
	job load.Job
	// requests is how many requests make a turn.
	requests int
}

func guardWorkloads() []workload {
	http1 := load.Job{Path: load.SmallPath, Length: load.SmallLength, Connections: 16}
	http2 := load.Job{Path: load.SmallPath, Length: load.SmallLength, Call: load.CallGet, Connections: 4, Streams: 8}
	return []workload{{"HTTP/1.1", mutual, http1, 32}, {"HTTP/2", mutual2, http2, 64}}
}

// guard compares the checkout's mesh-proxy with a pinned commit's. docs/benchmarks.md has the method.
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
	fs.StringVar(&g.base, "base", programs.Latest().Commit, "the `commit` to compare with")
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
	f, err := newBackendField(self, pinned, dir)
	defer func() { err = errors.Join(err, f.close()) }()
	if err != nil {
		return err
	}
	fmt.Fprintf(os.Stderr, "bench guard: measuring for up to %s\n", g.limit)
	deadline := time.Now().Add(g.limit)
	if err := g.withProxies(ctx, f, g.countSyscalls); err != nil {
		return err
	}
	for n := 1; ; n++ {
		start := time.Now()
		if err := g.withProxies(ctx, f, g.sample); err != nil {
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

// newBackendField returns a field with a running backend and no proxies. The caller must close it, even after an error.
func newBackendField(self string, s setting, dir string) (f *field, err error) {
	f = &field{options: options{self: self}, setting: s, dir: dir}
	if f.authority, err = rig.NewAuthority(trustDomain); err != nil {
		return f, err
	}
	_, ends := s.cpus()
	return f, on(ends, f.startBackend)
}

// withProxies starts a new pair of proxies for each contender, calls use, and stops them.
func (g *guard) withProxies(ctx context.Context, parent *field, use func(context.Context, *field) error) (err error) {
	dir, err := os.MkdirTemp(parent.dir, "")
	if err != nil {
		return err
	}
	f := parent.annex(dir)
	var pairs []*field
	defer func() {
		// A proxy takes 100 ms to drain, so the pairs stop in parallel.
		var stopping errgroup.Group
		for _, pair := range pairs {
			stopping.Go(pair.close)
		}
		err = errors.Join(err, stopping.Wait(), os.RemoveAll(dir))
	}()
	proxies, ends := f.setting.cpus()
	for _, i := range rand.Perm(len(g.contenders)) {
		// Each pair runs a new copy of its program. With one file, the baseline and the control would warm
		// the CPU's caches for each other, and a lucky place in the page cache would last the whole run.
		c := g.contenders[i]
		program := filepath.Join(dir, c.name+"-proxy")
		if err := copyProgram(c.program, program); err != nil {
			return err
		}
		pair := parent.annex(dir)
		pairs = append(pairs, pair)
		if err := on(proxies, func() error { return pair.meshPair(ctx, c.name, program, twoEndpoints) }); err != nil {
			return fmt.Errorf("start the %s: %w", c.name, err)
		}
		f.lanes, f.processes = append(f.lanes, pair.lanes...), append(f.processes, pair.processes...)
	}
	return on(ends, func() error { return use(ctx, f) })
}

// twoEndpoints shrinks the clusters. With more endpoints, the connection pools keep growing
// long after the warmup, and each burst of handshakes costs as much as several turns.
func twoEndpoints(plan *proxy.Config) {
	for i := range plan.Clusters {
		plan.Clusters[i].Endpoints = plan.Clusters[i].Endpoints[:2]
	}
}

func copyProgram(from, to string) error {
	data, err := os.ReadFile(from)
	if err != nil {
		return err
	}
	return os.WriteFile(to, data, 0o700)
}

// lane returns a contender's lane in a scenario, after checking that it does all the work.
func (f *field) lane(ctx context.Context, name string, s scenario) (lane, error) {
	i := slices.IndexFunc(f.lanes, func(l lane) bool { return l.name == name && l.scenario == s })
	if i < 0 {
		return lane{}, fmt.Errorf("%s doesn't take part in %s", name, s)
	}
	if err := f.check(ctx, f.lanes[i]); err != nil {
		return lane{}, fmt.Errorf("check %s in %s: %w", name, s, err)
	}
	return f.lanes[i], nil
}

// sample adds one sample to each row.
func (g *guard) sample(ctx context.Context, f *field) error {
	for _, row := range g.rows {
		used, err := f.takeTurns(ctx, row.workload, g.contenders)
		if err != nil {
			return fmt.Errorf("measure %s: %w", row.title, err)
		}
		for i, cpu := range used {
			row.cpu[i] = append(row.cpu[i], float64(cpu.Microseconds())/float64(measuredRounds*row.requests))
		}
	}
	return nil
}

// takeTurns returns the CPU time that each contender uses for the measured rounds of a workload.
func (f *field) takeTurns(ctx context.Context, w workload, contenders []contender) (used []time.Duration, err error) {
	running := make([]turns.Contender, len(contenders))
	var sessions []*load.Session
	defer func() {
		for _, s := range sessions {
			err = errors.Join(err, s.Close())
		}
	}()
	for _, i := range rand.Perm(len(contenders)) {
		l, err := f.lane(ctx, contenders[i].name, w.scenario)
		if err != nil {
			return nil, err
		}
		w.job.Address = l.address
		session, err := w.job.Open()
		if err != nil {
			return nil, err
		}
		sessions = append(sessions, session)
		pids := slices.Concat(l.processes()...)
		running[i] = turns.Contender{
			Name: l.name,
			Turn: func() error { return session.Run(w.requests) },
			CPU:  func() (time.Duration, error) { return load.CPU(pids) },
		}
	}
	// The warmup fills the connection pools, so that handshakes don't count.
	if _, err := turns.Measure(ctx, running, warmupRounds); err != nil {
		return nil, err
	}
	return turns.Measure(ctx, running, measuredRounds)
}

// countSyscalls fills in the counts. They only help to explain a result, so the guard also runs without strace.
func (g *guard) countSyscalls(ctx context.Context, f *field) error {
	for _, row := range g.rows {
		for _, i := range []int{baseline, candidate} {
			l, err := f.lane(ctx, g.contenders[i].name, row.scenario)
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
