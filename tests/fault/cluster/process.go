package cluster

import (
	"os"
	"os/exec"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/meshd/meshd/tests/testutil/check"
	"github.com/meshd/meshd/tests/testutil/machines"
)

// childEnv marks a process that runs one test for its parent.
const childEnv = "MESHD_FAULT_CHILD"

// ParallelRow is Row for a test that runs in parallel with others. A cluster takes up the
// network namespace of its process, so the test runs in a child process with its own namespaces.
func ParallelRow(t *testing.T, do func(r *Run)) {
	t.Helper()
	if os.Getenv(childEnv) != "" {
		Row(t, do)
		return
	}
	t.Parallel()
	pattern := "^" + strings.ReplaceAll(regexp.QuoteMeta(t.Name()), "/", "$/^") + "$"
	args := slices.DeleteFunc(slices.Clone(os.Args[1:]), func(arg string) bool { return strings.HasPrefix(arg, "-test.testlogfile") })
	cmd := exec.CommandContext(t.Context(), check.Must(os.Executable()), append(args, "-test.run="+pattern, "-test.count=1", "-test.v=true")...)
	cmd.Env = append(machines.Unisolated(), childEnv+"=1")
	var out strings.Builder
	cmd.Stdout, cmd.Stderr = &out, &out
	check.NoError(t, machines.Spawn(cmd))
	err := cmd.Wait()
	// The prefix keeps go test from taking the child's status lines for its own.
	t.Log(strings.ReplaceAll("\n"+strings.TrimSpace(out.String()), "\n", "\n| "))
	if err != nil || !strings.Contains(out.String(), "--- PASS: "+t.Name()+" ") {
		t.Errorf("the test didn't pass in its own process: %v", err)
	}
}
