//go:build integration

package fleet_test

import (
	"context"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/meshd/meshd/tests/repo/docs"
	"github.com/meshd/meshd/tests/testutil/check"
	"github.com/meshd/meshd/tests/testutil/machines"
)

// commandTimeout ends a command on the workstation that hangs.
const commandTimeout = 20 * time.Minute

// A fleet is a copy of the example on a workstation, and the machines in its inventory.
type fleet struct {
	t       *testing.T
	network *machines.Network
	// workstation runs the tools, and is the shop's visitor. Its directory is the user's home.
	workstation *machines.Host
	// dir is the copy of the example.
	dir string
	// hosts are the machines by inventory name. They have the inventory's addresses.
	hosts map[string]*machines.Debian
}

// deploy returns the unchanged example after its first HTTPS response.
func deploy(t *testing.T) *fleet {
	t.Helper()

	f := newFleet(t)
	f.follow("Deploy")

	return f
}

// in returns the same fleet for use in a subtest.
func (f *fleet) in(t *testing.T) *fleet {
	t.Helper()

	sub := *f
	sub.t = t

	return &sub
}

// follow runs the commands in a section of the guide, and compares their output with the guide's.
func (f *fleet) follow(heading string) {
	f.t.Helper()

	for _, step := range guideSteps(f.t, heading) {
		if step.diff != "" {
			applyDiff(f.t, f.dir, step.diff)
			continue
		}

		out, status := f.try(step.Command)
		if status != step.Status || !docs.Matches(step.Output, out) {
			f.t.Fatalf("%s exited with %d, and printed:\n%s\nwant %d, and:\n%s",
				step.Command, status, out, step.Status, step.Output)
		}
	}
}

// try runs a shell command in the example's directory, and returns its output and exit status.
// It also appends both to transcript.txt in the workstation's home directory.
func (f *fleet) try(command string) (string, int) {
	f.t.Helper()

	ctx, cancel := context.WithTimeout(context.Background(), commandTimeout)
	defer cancel()

	cmd := f.workstation.Command(ctx, "sh", "-c", command)
	cmd.Dir = f.dir
	cmd.WaitDelay = time.Second // SSH's master connections can keep the output open

	start := time.Now()
	out, err := cmd.CombinedOutput()
	if cmd.ProcessState == nil {
		f.t.Fatalf("start %s: %v", command, err)
	}
	f.t.Logf("%5.1fs  %s", time.Since(start).Seconds(), command)

	path := f.workstation.Path("transcript.txt")
	transcript := check.Must(os.OpenFile(path, os.O_CREATE|os.O_APPEND|os.O_WRONLY, 0o600))
	check.Must(transcript.WriteString("$ " + command + "\n" + string(out)))
	check.NoError(f.t, transcript.Close())

	return string(out), cmd.ProcessState.ExitCode()
}

// must is like try for a command that has to succeed.
func (f *fleet) must(command string) string {
	f.t.Helper()

	out, status := f.try(command)
	if status != 0 {
		f.t.Fatalf("%s exited with %d:\n%s", command, status, out)
	}

	return out
}

// meshctl runs meshctl as root on a server. The error reports a nonzero exit status.
func (f *fleet) meshctl(arguments string) (string, error) {
	f.t.Helper()
	return f.hosts["srv-1"].Try("meshctl " + arguments)
}

// read returns one of the example's files.
func (f *fleet) read(name string) string {
	f.t.Helper()

	content, err := os.ReadFile(filepath.Join(f.dir, name))
	check.NoError(f.t, err)

	return string(content)
}

// write creates or replaces one of the example's files.
func (f *fleet) write(name, content string) {
	f.t.Helper()
	f.workstation.Write(content, 0o600, filepath.Base(f.dir), name)
}

// edit replaces text that occurs exactly once in one of the example's files. undo restores the file.
func (f *fleet) edit(name, from, to string) (undo func()) {
	f.t.Helper()

	before := f.read(name)
	if count := strings.Count(before, from); count != 1 {
		f.t.Fatalf("%s contains %q %d times, want once", name, from, count)
	}
	f.write(name, strings.Replace(before, from, to, 1))

	return func() { f.write(name, before) }
}
