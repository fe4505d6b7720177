// Package meshproxy implements the mesh-proxy command as a library that a main function can call. It handles flags, signals, the
// metrics endpoint, and the handover to a new process during a graceful restart.
package meshproxy

import (
	"errors"
	"flag"
	"fmt"
	"os"

	"github.com/meshd/meshd/cmd/internal/logs"
	"github.com/meshd/meshd/cmd/internal/notify"
	"github.com/meshd/meshd/cmd/internal/release"
	"github.com/meshd/meshd/proxy/filter"
	"github.com/meshd/meshd/proxy/filterchain"
)

// Exit codes.
const (
	exitError = 1
	exitUsage = 2
)

// Main runs mesh-proxy with the process's command line, and then exits. version is printed by --version and reported to the
// agent. If it is empty, the main module's build information is used. filters are the filter types that service policies can
// refer to.
func Main(version string, filters ...filter.Type) {
	os.Exit(notify.AsService("mesh-proxy", func(stop <-chan struct{}) int { return exitCode(stop, release.Version(version), filters) }))
}

func exitCode(stop <-chan struct{}, version string, filters []filter.Type) int {
	output := logs.NewOutput(os.Stderr, os.Getenv, "mesh-proxy")
	defer output.Flush(logs.FlushTimeout / 2) // the access log gets the other half

	cfg, err := parse(os.Args[1:], os.Stderr)
	if err == nil {
		err = filterchain.Check(filters)
	}
	switch {
	case errors.Is(err, flag.ErrHelp):
		return 0
	case err != nil:
		output.Failure(err)
		return notify.BadConfig(os.Getenv, exitUsage)
	case cfg.version:
		fmt.Println("mesh-proxy", version)
		for _, f := range filters {
			fmt.Println("filter", f.Name)
		}
		return 0
	case cfg.restart:
		err = askRestart(cfg.state, os.Stdout)
	default:
		var code int
		if code, err = run(stop, cfg, output, version, filters); err == nil {
			return code
		}
	}
	if err != nil {
		output.Failure(err)
		return exitError
	}
	return 0
}
