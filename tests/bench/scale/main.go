// Command bench-scale measures the CPU time of every command, API route and agent operation in a mesh of a usual size and in one
// ten times that size, next to Consul where it does the same job. It fails if a cost grows too fast. See tests/README.md.
package main

import (
	"context"
	"flag"
	"fmt"
	"os"
	"regexp"
	"time"

	"github.com/meshd/meshd/tests/bench/harness"
)

// The program also runs as each world, and as the process of a container.
const (
	worldCommand     = "world"
	containerCommand = "container"
)

type options struct {
	only       *regexp.Regexp
	list       bool
	once       bool
	bin        string
	consul     bool
	release    bool
	releaseBin string
	limit      time.Duration
	linger     time.Duration
	profiles   string
	dir        string
}

func main() { os.Exit(realMain(os.Args[1:])) }

func realMain(args []string) int {
	const name = "bench-scale"

	// The children don't use harness.Run, which would take a write to a closed socket for an interrupt.
	switch {
	case len(args) == 1 && args[0] == worldCommand:
		return harness.ExitCode(name, serveWorld(context.Background()))
	case len(args) == 2 && args[0] == containerCommand:
		return harness.ExitCode(name, runContainer(context.Background(), args[1]))
	default:
		return harness.Run(name, func(ctx context.Context) error {
			o, err := parse(args)
			if err != nil {
				return err
			}
			return run(ctx, o)
		})
	}
}

func parse(args []string) (options, error) {
	o := options{only: regexp.MustCompile("")}

	fs := flag.NewFlagSet("bench-scale", flag.ContinueOnError)
	fs.Func("only", "measure only the rows that match this `regexp`, as -list prints them", func(s string) (err error) {
		o.only, err = regexp.Compile(s)
		return err
	})
	fs.BoolVar(&o.list, "list", false, "print the rows instead of measuring them")
	fs.BoolVar(&o.once, "once", false, "only check that the rows work: run each once, at the usual size")
	fs.StringVar(&o.bin, "bin", "bin", "`directory` with meshd, meshctl and mesh-proxy")
	fs.BoolVar(&o.consul, "consul", true, "compare with Consul: the program that CONSUL names, or the one that make installs")
	fs.BoolVar(&o.release, "release", false, "build the latest release, and compare with it at the large size")
	fs.StringVar(&o.releaseBin, "release-bin", "", "like -release, with the programs in this `directory`")
	fs.DurationVar(&o.limit, "limit", 30*time.Second, "time limit for one operation")
	fs.DurationVar(&o.linger, "linger", 50*time.Millisecond, "how long to keep counting after a change on the host, for deferred work")
	fs.StringVar(&o.profiles, "profile", "", "write a CPU profile of each row at the large size to this `directory`; requires perf")
	fs.StringVar(&o.dir, "dir", "", "keep data and logs in this new `directory`, instead of a temporary one")

	if err := harness.Parse(fs, args, new(false), nil); err != nil {
		return o, err
	}
	if fs.NArg() > 0 {
		return o, fmt.Errorf("unexpected argument %q", fs.Arg(0))
	}

	return o, nil
}
