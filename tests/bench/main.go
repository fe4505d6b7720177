// Command bench compares mesh-proxy with its latest release, with HAProxy and Envoy, and with a
// copy of itself, in one run on one machine. All of them do the same work in short turns.
//
// It reports wins and losses, and fails for neither. Its subcommand guard fails if the
// checkout's mesh-proxy is slower than a pinned commit's. Its subcommand load measures
// overload, bursts, idle sessions, capture and the gateway. See docs/benchmarks.md and DESIGN.md.
package main

import (
	"context"
	"fmt"
	"io"
	"os"
	"strconv"

	"github.com/meshd/meshd/tests/bench/harness"
	"github.com/meshd/meshd/tests/bench/load"
)

// backendCommand makes this program the backend, in a process of its own.
const backendCommand = "end-backend"

func main() { os.Exit(realMain()) }

// serveBackend serves on inherited sockets: HTTP/1.1, HTTP/2, and then one for each instance.
func serveBackend(instances string) error {
	count, err := strconv.Atoi(instances)
	if err != nil {
		return fmt.Errorf("parse the number of instances: %w", err)
	}

	var sockets []*os.File
	for i := range count {
		sockets = append(sockets, os.NewFile(uintptr(5+i), instance(i)))
	}
	return load.Serve(os.NewFile(3, "http"), os.NewFile(4, "h2"), sockets...)
}

func realMain() int {
	var err error
	switch args := os.Args[1:]; {
	case len(args) == 2 && args[0] == backendCommand:
		err = serveBackend(args[1])
	case len(args) == 1 && args[0] == holdCommand:
		_, err = io.Copy(io.Discard, os.Stdin)
	case len(args) == 1 && args[0] == spikeCommand:
		err = harness.ServeJob(context.Background(), os.Stdin, os.Stdout, load.Spike.Run)
	case len(args) > 0 && args[0] == guardCommand:
		return runGuard(args[1:])
	default:
		return harness.Run("bench", func(ctx context.Context) error {
			o, err := parse(args, os.Stderr)
			if err != nil {
				return err
			}
			if o.render != "" {
				return render(o)
			}
			return run(ctx, o)
		})
	}
	return harness.ExitCode("bench", err)
}
