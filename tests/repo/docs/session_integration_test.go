//go:build integration

package docs_test

import (
	"path/filepath"
	"testing"

	"github.com/google/go-cmp/cmp"

	"github.com/meshd/meshd/tests/repo/docs"
	"github.com/meshd/meshd/tests/testutil/check"
)

func TestSession(t *testing.T) {
	t.Parallel()
	programs := standIns(t, "")
	session := programs.NewSession(t.TempDir())
	if err := session.WriteFile("/etc/meshd/server.hcl", "a = 1\n"); err != nil {
		t.Fatal(err)
	}
	if err := session.WriteFile("../out.hcl", "a = 1\n"); err == nil {
		t.Error("a file outside the session's folder was written")
	}
	tests := []struct {
		step docs.Step
		want string
	}{
		{docs.Step{Command: "cat etc/meshd/server.hcl", Output: "a = 1\n"}, ""},
		{docs.Step{Command: "cd ~ && ls", Output: "etc\n"}, ""},
		{docs.Step{Command: "meshctl intention allow web api"}, ""},
		{docs.Step{Command: "echo no >&2; exit 3", Status: 3, Output: "…\n"}, ""},
		{docs.Step{Command: "exit 3"}, "exit 3: exit 3, the page says 0; it printed:\n"},
		{docs.Step{Command: "echo a", Output: "b\n"}, "echo a: printed:\na\n\nthe page says:\nb\n"},
	}
	for _, tt := range tests {
		got := ""
		if err := session.Run(t.Context(), tt.step, docs.Once); err != nil {
			got = err.Error()
		}
		if diff := cmp.Diff(tt.want, got); diff != "" {
			t.Errorf("%s: error (-want +got):\n%s", tt.step.Command, diff)
		}
	}
}

func TestOnlyReadsAreRepeated(t *testing.T) {
	t.Parallel()

	// This stand-in prints how often it has run.
	programs := docs.Programs{Dir: t.TempDir()}
	const counter = "#!/bin/sh\necho >> runs\nwc -l < runs\n"
	check.NoError(t, check.WriteProgram(filepath.Join(programs.Dir, "meshctl"), []byte(counter)))

	for _, tt := range []struct {
		command  string
		mode     docs.Mode
		repeated bool
	}{
		{"meshctl nodes", docs.Wait, true},
		{"meshctl nodes", docs.Once, false},
		{"meshctl drain vm", docs.Wait, false},
	} {
		err := programs.NewSession(t.TempDir()).Run(t.Context(), docs.Step{Command: tt.command, Output: "3"}, tt.mode)
		if (err == nil) != tt.repeated {
			t.Errorf("%s in mode %q: got error %v, want repeated = %t", tt.command, tt.mode, err, tt.repeated)
		}
	}
}

func TestBackgroundJobsAreStopped(t *testing.T) {
	t.Parallel()

	session := docs.Programs{Dir: t.TempDir()}.NewSession(t.TempDir())
	run := func(step docs.Step) { check.NoError(t, session.Run(t.Context(), step, docs.Wait)) }

	run(docs.Step{Command: "sh -c 'echo $$ > pid; exec sleep 600' &"})
	run(docs.Step{Command: "grep -c . pid", Output: "1"})
	run(docs.Step{Command: "test -d /proc/$(cat pid)"})
	check.NoError(t, session.StopJobs())
	run(docs.Step{Command: "test -d /proc/$(cat pid)", Status: 1})
}

func TestStartMesh(t *testing.T) {
	t.Parallel()
	programs := standIns(t, "")
	session := programs.NewSession(t.TempDir())
	stop, err := session.StartMesh(t.Context(), programs, docs.Dev)
	if err != nil {
		t.Fatal(err)
	}
	if err := session.Run(t.Context(), docs.Step{Command: "meshctl get nodes"}, docs.Once); err != nil {
		t.Error(err)
	}
	if err := stop(); err != nil {
		t.Error(err)
	}
	if err := session.Run(t.Context(), docs.Step{Command: "ls"}, docs.Once); err != nil {
		t.Errorf("after the end: %v", err)
	}

	broken := standIns(t, "DOCS_TEST_BROKEN=1")
	_, err = broken.NewSession(t.TempDir()).StartMesh(t.Context(), broken, docs.Dev)
	want := "meshd dev exited: exit status 1\nError: port 7400 is taken\nport 7400 is taken\n"
	if err == nil || err.Error() != want {
		t.Errorf("got error %q, want %q", err, want)
	}
}
