package main

import (
	"context"
	"encoding/json"
	"errors"
	"flag"
	"fmt"
	"os"
	"path/filepath"
	"runtime"
	"slices"
	"strconv"
	"time"

	"github.com/meshd/meshd/intentions"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/tests/bench/harness"
	"github.com/meshd/meshd/tests/testutil/programs"
)

// The builds that are compared in a changing mesh.
const (
	currentBuild = "this build"
	baseBuild    = "base"
)

// noBase is the value of -base that measures only this build.
const noBase = "none"

// The measured host has one CPU to itself, and every other process runs on the second.
const (
	hostCPU  = 0
	otherCPU = 1
)

// The real-time priorities on otherCPU, lowest first. A proxy that applies a change must not delay the other processes on the request path.
const (
	drainedProxyPriority = iota + 1
	upstreamProxyPriority
	loadPriority
)

const (
	changesPerSecond = 10
	// heartbeatWindow is long enough for a host to process an unrelated write, which arrives with a heartbeat every 2 seconds.
	heartbeatWindow = 2400 * time.Millisecond
)

// churnOptions are the flags of the benchmarks that run real hosts in a changing mesh.
type churnOptions struct {
	base    string
	callers int
	rounds  int
	seconds int
}

func (o *churnOptions) addFlags(fs *flag.FlagSet) {
	const baseUsage = "`directory` with the meshd and mesh-proxy that change-cost, latency and fleet compare with, or none " +
		"(default: the latest release)"
	fs.StringVar(&o.base, "base", "", baseUsage)
	fs.IntVar(&o.callers, "change-services", 20, "services on the measured host in change-cost and latency")
	fs.IntVar(&o.rounds, "change-rounds", 4, "rounds of change-cost and latency")
	fs.IntVar(&o.seconds, "latency-seconds", 2, "length of one latency measurement")
}

func (o *churnOptions) validate() error {
	switch {
	case o.callers < 1 || o.callers > maxCallers:
		return fmt.Errorf("-change-services must be from 1 to %d", maxCallers)
	case o.rounds < 1 || o.rounds > upstreamServices: // each round drains an instance of another service
		return fmt.Errorf("-change-rounds must be from 1 to %d", upstreamServices)
	case o.seconds < 1:
		return errors.New("-latency-seconds must be positive")
	default:
		return nil
	}
}

// churnBenchmark measures running meshes, one for each build. Its thread is in their network namespace.
type churnBenchmark func(context.Context, *report, []*churnMesh) error

// withChurnMeshes returns a part that runs a benchmark on new meshes, so that it sees no delayed work from another benchmark.
func (f *field) withChurnMeshes(benchmark churnBenchmark) func(context.Context, *report, []*cluster) error {
	return func(ctx context.Context, r *report, _ []*cluster) error {
		meshes, err := f.newChurnMeshes(ctx)
		if err != nil {
			return err
		}

		done := make(chan error)
		go func() {
			runtime.LockOSThread() // never unlocked, so that the thread exits with its network namespace
			done <- harness.Confined([]int{otherCPU}, func() error {
				return f.runChurnMeshes(ctx, meshes, func() error { return benchmark(ctx, r, meshes) })
			})
		}()
		return <-done
	}
}

// newChurnMeshes finds or builds the programs, and returns a mesh for each build.
func (f *field) newChurnMeshes(ctx context.Context) ([]*churnMesh, error) {
	dir, err := os.MkdirTemp(f.dir, "")
	if err != nil {
		return nil, err
	}

	flags := f.options.churn
	current := &churnMesh{build: currentBuild, meshd: f.options.meshd, dir: filepath.Join(dir, "new"), callers: flags.callers}
	if flags.base == noBase {
		return []*churnMesh{current}, nil
	}

	meshd, err := f.baseProgram(ctx, programs.Latest())
	if err != nil {
		return nil, err
	}

	base := &churnMesh{build: baseBuild, index: 1, meshd: meshd, dir: filepath.Join(dir, "old"), callers: flags.callers}
	return []*churnMesh{current, base}, nil
}

// baseProgram returns the path of the base build's meshd, and adds its version to the report.
// Without the flag -base, it builds the given release.
func (f *field) baseProgram(ctx context.Context, release programs.Release) (string, error) {
	dir := f.options.churn.base
	if dir == "" {
		dir = filepath.Join(f.dir, release.Version)
		if err := release.Install(dir, programs.Meshd, programs.MeshProxy); err != nil {
			return "", err
		}
	}

	meshd, err := filepath.Abs(filepath.Join(dir, "meshd"))
	if err != nil {
		return "", err
	}

	version := baseBuild + ": " + harness.FirstLine(ctx, meshd, "--version")
	if !slices.Contains(f.report.Versions, version) {
		f.report.Versions = append(f.report.Versions, version)
	}

	return meshd, nil
}

// runChurnMeshes moves the calling thread to a new network namespace, and runs the meshes there until measure returns.
func (f *field) runChurnMeshes(ctx context.Context, meshes []*churnMesh, measure func() error) error {
	started := time.Now()
	if err := enterNewNetwork(); err != nil {
		return err
	}

	command := realTime(loadPriority, f.options.self, applicationCommand)
	application, err := launch(filepath.Join(f.dir, "application.log"), command[0], command[1:]...)
	if err != nil {
		return err
	}
	defer application.kill() //nolint:errcheck // it may have exited

	for _, mesh := range meshes {
		defer mesh.close()
		if err := mesh.start(ctx); err != nil {
			return fmt.Errorf("start the mesh (%s): %w", mesh.build, err)
		}
	}
	for _, mesh := range meshes {
		if err := mesh.awaitReady(ctx); err != nil {
			return fmt.Errorf("wait for the mesh (%s): %w", mesh.build, errors.Join(err, application.alive()))
		}
	}
	fmt.Fprintf(os.Stderr, "bench-server: real hosts are ready after %.1f s\n", time.Since(started).Seconds())

	if err := rest(ctx, heartbeatWindow); err != nil {
		return err
	}
	return measure()
}

// onHostCPU returns a command line that runs command on the measured host's CPU.
func onHostCPU(command ...string) []string {
	return append([]string{"taskset", "--cpu-list", strconv.Itoa(hostCPU)}, command...)
}

// realTime returns a command line that runs command with real-time priority. It then preempts
// the servers and the writer of changes, which share its CPU, instead of waiting for them.
func realTime(priority int, command ...string) []string {
	return append([]string{"chrt", "--rr", strconv.Itoa(priority)}, command...)
}

// changeWriter changes a mesh through the API. It is for one goroutine at a time.
type changeWriter struct {
	api    *client.Client
	serial int
}

func (w *changeWriter) allow(ctx context.Context, source, destination string) error {
	return applyIntention(ctx, w.api, intentions.Intention{Source: source, Destination: destination, Action: intentions.Allow})
}

func applyIntention(ctx context.Context, api *client.Client, intention intentions.Intention) error {
	spec, err := json.Marshal(intention)
	if err != nil {
		return err
	}

	_, err = api.Apply(ctx, client.ApplyRequest{Resources: []client.Resource{{Kind: client.KindIntention, Spec: spec}}})
	return err
}

// writeUnrelated creates an intention between two services that no host runs or calls.
func (w *changeWriter) writeUnrelated(ctx context.Context) error {
	w.serial++
	return w.allow(ctx, fmt.Sprint("other-source-", w.serial), fmt.Sprint("other-destination-", w.serial))
}

// churn makes changesPerSecond changes per second, and returns the rate that it achieved. One change in the
// middle of each second is made by relevant, and the others are unrelated. It catches up after a slow write.
func (w *changeWriter) churn(ctx context.Context, seconds int, relevant func(context.Context) error) (float64, error) {
	started := time.Now()
	total := seconds * changesPerSecond
	for i := range total {
		write := w.writeUnrelated
		if i%changesPerSecond == changesPerSecond/2 {
			write = relevant
		}
		if err := write(ctx); err != nil {
			return 0, fmt.Errorf("change the mesh: %w", err)
		}

		next := started.Add(time.Duration(i+1) * time.Second / changesPerSecond)
		if err := rest(ctx, time.Until(next)); err != nil {
			return 0, err
		}
	}
	return float64(total) / time.Since(started).Seconds(), nil
}
