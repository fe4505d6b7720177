// Command bench measures mesh-proxy beside HAProxy, Envoy and nginx in one
// run, on one machine, with the same work for each.
//
// It prints figures and doesn't judge them. Its subcommand guard does: it fails if the
// checkout's mesh-proxy is slower than a pinned commit's. See docs/benchmarks.md.
package main

import (
	"context"
	"os"
	"runtime"

	"github.com/meshd/meshd/tests/bench/harness"
	"github.com/meshd/meshd/tests/bench/load"
)

// The program is also both ends of what it measures, and what no product
// sells: each is a process of its own.
const (
	backendCommand = "end-backend"
	loadCommand    = "end-client"
	hopCommand     = "plain-hop"
	goHopCommand   = "net-http-hop"
)

func main() { os.Exit(realMain()) }

func realMain() int {
	var err error
	switch args := os.Args[1:]; {
	case len(args) == 1 && args[0] == backendCommand:
		err = load.Serve(os.NewFile(3, "http"), os.NewFile(4, "stream"), os.NewFile(5, "h2"))
	case len(args) == 1 && args[0] == loadCommand:
		runtime.LockOSThread()
		err = harness.ServeJob(context.Background(), os.Stdin, os.Stdout, load.Job.Do)
	case len(args) == 3 && args[0] == hopCommand:
		err = serveHop(args[1], args[2])
	case len(args) == 2 && args[0] == goHopCommand:
		err = serveGoHop(args[1])
	case len(args) > 0 && args[0] == guardCommand:
		return runGuard(args[1:])
	default:
		return harness.Run("bench", func(ctx context.Context) error {
			o, err := parse(ctx, args, os.Stderr)
			if err != nil {
				return err
			}
			return run(ctx, o)
		})
	}
	return harness.ExitCode("bench", err)
}
