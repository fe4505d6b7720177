//go:build integration

// Package e2e_test runs the real binaries against real peers, each host in a
// network namespace of its own on one bridge.
package e2e_test

import (
	"flag"
	"fmt"
	"os"
	"path/filepath"
	"testing"

	"github.com/meshd/meshd/tests/testutil/machines"
	"github.com/meshd/meshd/tests/testutil/programs"
)

// bin is the folder of the binaries under test, built from this tree.
var bin string

func TestMain(m *testing.M) {
	flag.Parse()
	os.Exit(run(m)) //nolint:forbidigo // TestMain is the main of a test
}

// say tells what no test can: there is none yet.
func say(format string, args ...any) {
	_, _ = fmt.Fprintf(os.Stderr, "tests/e2e: "+format+"\n", args...)
}

func run(m *testing.M) int {
	if err := machines.NeedRoot(); err != nil {
		say("%v", err)
		return 1
	}
	dir, err := os.MkdirTemp("", "meshd-e2e-")
	if err != nil {
		say("%v", err)
		return 1
	}
	defer os.RemoveAll(dir) //nolint:errcheck // a leftover in the temporary folder
	bin = filepath.Join(dir, "bin")
	if err := programs.Install(bin, programs.Meshd, programs.MeshProxy, programs.Meshctl); err != nil {
		say("%v", err)
		return 1
	}
	_ = os.Unsetenv("GOGC") // the programs would inherit it, and the memory tests need their defaults

	return m.Run()
}
