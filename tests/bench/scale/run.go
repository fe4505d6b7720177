package main

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/meshd/meshd/tests/testutil/consulcmd"
	"github.com/meshd/meshd/tests/testutil/machines"
	"github.com/meshd/meshd/tests/testutil/programs"
)

// A subject is one of the worlds that a row can run in.
type subject int

const (
	usual subject = iota
	large
	usualConsul
	largeConsul
	largeRelease
	subjectCount
)

// A bench is one run of the benchmark.
type bench struct {
	options

	// worlds is nil for a subject that the run leaves out.
	worlds [subjectCount]*remote
}

func run(ctx context.Context, o options) error {
	var selected []*result
	for i, r := range allRows() {
		if o.only.MatchString(r.id()) {
			selected = append(selected, &result{row: r, index: i})
		}
	}
	if len(selected) == 0 {
		return fmt.Errorf("no row matches %q: see -list", o.only)
	}
	if o.list {
		for _, r := range selected {
			fmt.Println(r.id())
		}
		return nil
	}

	if err := machines.NeedRoot(); err != nil {
		return err
	}
	if o.dir == "" {
		var err error
		if o.dir, err = os.MkdirTemp("", "scale"); err != nil {
			return err
		}
		defer os.RemoveAll(o.dir) //nolint:errcheck // only leaves temporary files
	}

	b := &bench{options: o}
	if err := b.configure(selected); err != nil {
		return err
	}

	ctx, stop := context.WithCancel(ctx)
	defer func() {
		stop()
		_ = b.inAllWorlds(func(_ subject, world *remote) error { world.wait(); return nil })
	}()

	started := time.Now()
	if err := b.inAllWorlds(func(_ subject, world *remote) error {
		if err := world.start(ctx); err != nil {
			return err
		}
		fmt.Fprintf(os.Stderr, "bench-scale: %s started in %.0f s\n", world.Name, time.Since(started).Seconds())
		return nil
	}); err != nil {
		return err
	}

	// An interrupted run still reports the rows that it has finished.
	finished, idle, err := b.measureAll(selected)
	if !o.once {
		err = errors.Join(err, b.report(os.Stdout, selected[:finished], idle, time.Since(started)))
	}

	return errors.Join(err, failures(selected[:finished]))
}

// configure chooses the worlds that the rows need, and finds their programs.
func (b *bench) configure(selected []*result) error {
	for _, path := range []*string{&b.dir, &b.bin, &b.releaseBin, &b.profiles} {
		if *path != "" {
			var err error
			if *path, err = filepath.Abs(*path); err != nil {
				return err
			}
		}
	}

	offline := !slices.ContainsFunc(selected, func(r *result) bool { return !r.group.offline })
	add := func(s subject, name string, scale int, bin string) {
		if b.once && scale > 1 {
			return
		}
		b.worlds[s] = &remote{worldConfig: worldConfig{
			Name: fmt.Sprintf("%s at %d×", name, scale), Scale: scale, Consul: s == usualConsul || s == largeConsul, Offline: offline,
			Bin: bin, Dir: filepath.Join(b.dir, fmt.Sprint(name, "-", scale)), Limit: b.limit, Linger: b.linger,
		}}
	}
	add(usual, "meshd", 1, b.bin)
	add(large, "meshd", largeScale, b.bin)

	if b.consul && slices.ContainsFunc(selected, func(r *result) bool { _, ok := r.forConsul(); return ok }) {
		program, err := consulcmd.Find(consulcmd.Packaged)
		if err != nil {
			return fmt.Errorf("%w; to run without Consul, use -consul=false", err)
		}

		bin := filepath.Join(b.dir, "consul")
		if err := errors.Join(os.MkdirAll(bin, 0o755), os.Symlink(program.Path, filepath.Join(bin, "consul"))); err != nil {
			return err
		}
		add(usualConsul, "Consul", 1, bin)
		add(largeConsul, "Consul", largeScale, bin)
	}

	if b.release && b.releaseBin == "" {
		b.releaseBin = filepath.Join(b.dir, "release")
		if err := programs.Latest().Install(b.releaseBin, programs.Meshd, programs.MeshProxy, programs.Meshctl); err != nil {
			return err
		}
	}
	if b.releaseBin != "" {
		add(largeRelease, "release", largeScale, b.releaseBin)
	}

	if b.profiles != "" {
		return os.MkdirAll(b.profiles, 0o755)
	}

	return nil
}

// inAllWorlds runs do concurrently.
func (b *bench) inAllWorlds(do func(subject, *remote) error) error {
	var group errgroup.Group
	for s, world := range b.worlds {
		if world != nil {
			group.Go(func() error { return do(subject(s), world) })
		}
	}

	return group.Wait()
}

// idleCost is the CPU time that each world used per second before a group of rows: the first one, and the first with traffic.
type idleCost struct {
	group string
	costs [subjectCount]cost
}

func (b *bench) measureAll(selected []*result) (finished int, idle []idleCost, err error) {
	for i, r := range selected {
		if !b.once && !r.group.offline && (idle == nil || r.group.traffic != selected[i-1].group.traffic) {
			next := idleCost{group: r.group.name}
			err := b.inAllWorlds(func(s subject, world *remote) (err error) {
				next.costs[s], err = world.ask(order{Task: taskBackground, Row: r.index})
				return err
			})
			if err != nil {
				return i, idle, err
			}
			idle = append(idle, next)
		}

		started := time.Now()
		b.measure(r)
		if err := errors.Join(r.errs[:]...); errors.Is(err, errWorldLost) {
			return i, idle, err
		}
		fmt.Fprintf(os.Stderr, "bench-scale: %s: %s, in %.1f s\n", r.id(), r.summary(), time.Since(started).Seconds())
	}

	return len(selected), idle, nil
}

// measure gives the worlds turns at a row until its verdict is clear. A world drops out at its first error.
func (b *bench) measure(r *result) {
	var subjects []subject
	for s, world := range b.worlds {
		if _, onConsul := r.forConsul(); world != nil && (onConsul || !world.Consul) {
			subjects = append(subjects, subject(s))
		}
	}

	ask := func(s subject, o order) (cost, bool) {
		o.Row = r.index
		used, err := b.worlds[s].ask(o)
		r.errs[s] = errors.Join(r.errs[s], err)
		return used, err == nil || errors.Is(err, errTimeLimit)
	}

	for _, s := range subjects {
		ask(s, order{Task: taskSetup})
	}

	// The release's time doesn't count, so that it can't take samples away from the verdict.
	var elapsed time.Duration
	for round := 0; r.errs[usual] == nil && r.errs[large] == nil && !r.enough(elapsed); round++ {
		for _, s := range subjects {
			if r.errs[s] != nil || s == largeRelease && r.spent(s) > slowRow {
				continue
			}

			started := time.Now()
			if used, ok := ask(s, order{Task: taskTurn}); ok {
				r.samples[s] = append(r.samples[s], used)
			}
			if s != largeRelease {
				elapsed += time.Since(started)
			}
		}

		if b.once {
			break
		}
		if round == 0 && elapsed < warmupLimit {
			r.dropWarmup()
		}
		slices.Reverse(subjects)
	}

	if b.profiles != "" && len(r.samples[large]) > 0 {
		name := strings.Trim(regexp.MustCompile(`\W+`).ReplaceAllString(r.id(), "-"), "-")
		ask(large, order{Task: taskProfile, Path: filepath.Join(b.profiles, name)})
	}

	for _, s := range subjects {
		ask(s, order{Task: taskCleanup})
	}
}
