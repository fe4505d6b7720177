// Command bench-server measures the servers of meshd: writes beside etcd, what
// becomes of them when a server dies beside bare Raft, and what a large mesh
// costs. See docs/benchmarks.md.
//
// It prints figures and what they were to be, and never fails by them.
package main

import (
	"context"
	"encoding/json"
	"os"
	"runtime/debug"

	"github.com/meshd/meshd/tests/bench/harness"
	"github.com/meshd/meshd/tests/bench/server/bareraft"
	"github.com/meshd/meshd/tests/bench/server/drive"
)

// The program is also what loads the servers, and the members of bare Raft: each
// is a process of its own, and reads what it is to do from its standard input.
const (
	driveCommand       = "drive"
	raftCommand        = "bare-raft"
	busyCommand        = "busy"
	requestsCommand    = "requests"
	applicationCommand = "application"
)

func main() { os.Exit(realMain()) }

func realMain() int {
	return harness.Run("bench-server", func(ctx context.Context) error {
		switch args := os.Args[1:]; {
		case len(args) == 1 && args[0] == driveCommand:
			return harness.ServeJob(ctx, os.Stdin, os.Stdout, drive.Job.Do)
		case len(args) == 2 && args[0] == raftCommand:
			return serveRaft(ctx, args[1])
		case len(args) == 1 && args[0] == busyCommand:
			spin(ctx)
			return nil
		case len(args) == 1 && args[0] == requestsCommand:
			debug.SetGCPercent(-1) // a collection in the load generator would count as latency
			return harness.ServeJob(ctx, os.Stdin, os.Stdout, requestJob.run)
		case len(args) == 1 && args[0] == applicationCommand:
			return serveApplication()
		default:
			o, err := parse(args, os.Stderr)
			if err != nil {
				return err
			}
			return run(ctx, o)
		}
	})
}

// serveRaft is a member of bare Raft, whose configuration is in a file.
func serveRaft(ctx context.Context, path string) error {
	data, err := os.ReadFile(path)
	if err != nil {
		return err
	}
	var cfg bareraft.Config
	if err := json.Unmarshal(data, &cfg); err != nil {
		return err
	}
	return bareraft.Run(ctx, cfg)
}

// spin keeps one CPU busy.
func spin(ctx context.Context) {
	for n := 0; ctx.Err() == nil; {
		for range 1 << 20 {
			n++
		}
	}
}
