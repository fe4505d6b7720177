// Package cluster runs clusters of real servers that can be broken, each server a
// host of its own, and clients that write down what they did and saw.
//
// Tests call Main in their TestMain. Row runs a test once with each seed that
// failed before, which the package's file seeds keeps, and FAULTRUNS times (1) with
// a new one; Run.Rounds goes on breaking things for FAULTTIME. ParallelRow does
// the same in a child process. Timing targets are asserted only with FULL=1.
package cluster

import (
	"errors"
	"flag"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"syscall"
	"testing"

	"github.com/meshd/meshd/tests/testutil/check"
	"github.com/meshd/meshd/tests/testutil/machines"
	shared "github.com/meshd/meshd/tests/testutil/programs"
)

// programs is the folder of the programs under test, built from this tree.
var programs string

// programsEnv hands the folder to the process that runs in the namespaces.
const programsEnv = "MESHD_FAULT_PROGRAMS"

// Main is the TestMain of a package that breaks clusters: it builds the programs,
// and runs the tests in a network namespace of their own. It returns the exit code.
// Packages are further programs to build, by their paths from the module root.
func Main(m *testing.M, packages ...string) int {
	flag.Parse()
	return run(m, func(string) error {
		if len(packages) == 0 {
			return nil
		}
		return shared.Install(Programs(), packages...)
	})
}

// MainWithRelease is Main for a package that also runs the programs of the latest release.
// See [ReleasePrograms].
func MainWithRelease(m *testing.M) int {
	flag.Parse()
	return run(m, installRelease)
}

// Program returns the path of a program that was built from this tree.
func Program(name string) string { return filepath.Join(programs, folderNormal, name) }

// Folders of programs.
const (
	folderNormal = "normal"
	folderFaulty = "faulty" // with the build tag fault
	folderSkewed = "skewed" // with a clock that can be set
)

// say tells what no test can: there is none yet.
func say(format string, args ...any) {
	_, _ = fmt.Fprintf(os.Stderr, "tests/fault: "+format+"\n", args...)
}

func run(m *testing.M, more func(dir string) error) int {
	if err := machines.NeedRoot(); err != nil {
		say("%v", err)
		return 1
	}
	if programs = os.Getenv(programsEnv); programs == "" {
		var err error
		if programs, err = os.MkdirTemp("", "meshd-fault-"); err != nil {
			say("create a directory for the programs: %v", err)
			return 1
		}
		defer os.RemoveAll(programs) //nolint:errcheck // only leaves temporary files
		if err = shared.Install(Programs(), shared.Meshd, shared.MeshProxy, shared.Meshctl); err == nil {
			err = errors.Join(more(programs), os.Setenv(programsEnv, programs))
		}
		if err == nil {
			err = machines.Isolate() // returns only if it fails
		}
		say("%v", err)
		return 1
	}
	if os.Getenv(childEnv) == "" {
		defer os.RemoveAll(programs) //nolint:errcheck // only leaves temporary files
	} else if err := machines.Isolate(); err != nil {
		say("%v", err)
		return 1
	}
	return m.Run()
}

// buildOnce builds the meshd of a folder, unless another test has done so.
func buildOnce(t *testing.T, folder string, build func(to string)) {
	t.Helper()
	lock, err := os.Create(filepath.Join(programs, folder+".lock"))
	check.NoError(t, err)
	defer lock.Close() //nolint:errcheck // nothing was written
	check.NoError(t, syscall.Flock(int(lock.Fd()), syscall.LOCK_EX))
	to := filepath.Join(programs, folder, "meshd")
	if _, err := os.Stat(to); err != nil {
		check.NoError(t, os.MkdirAll(filepath.Dir(to), 0o755))
		build(to)
	}
}

const meshdPackage = "github.com/meshd/meshd/cmd/meshd"

// goCommand runs the go command and returns its output.
func goCommand(t *testing.T, args ...string) string {
	t.Helper()
	cmd := exec.Command("go", args...)
	cmd.Stderr = t.Output()
	out, err := cmd.Output()
	if err != nil {
		t.Fatalf("go %v: %v", args, err)
	}
	return strings.TrimSpace(string(out))
}
