package main_test

import (
	"errors"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"

	"github.com/meshd/meshd/proxy/feed"
	"github.com/meshd/meshd/tests/check"
)

// released builds mesh-proxy of the first released version, from the history of this repository.
func released(t *testing.T) []byte {
	t.Helper()
	commit, err := os.ReadFile("../../tests/e2e/older.commit")
	check.NoError(t, err)
	dir := t.TempDir()
	archive := exec.Command("sh", "-c", `cd "$(git rev-parse --show-toplevel)" && git archive "$0" | tar -x -C "$1"`, strings.TrimSpace(string(commit)), dir)
	if out, err := archive.CombinedOutput(); err != nil || len(out) > 0 {
		t.Fatalf("extract %s: %v: %s\na shallow clone does not have it, `git fetch --unshallow` does", commit, err, out)
	}
	build := exec.Command("go", "build", "-buildvcs=false", "-ldflags", "-X main.version=released", "-o", "program", "./cmd/mesh-proxy")
	build.Dir = dir
	if out, err := build.CombinedOutput(); err != nil {
		t.Fatalf("build %s: %v\n%s", commit, err, out)
	}
	program, err := os.ReadFile(filepath.Join(dir, "program"))
	check.NoError(t, err)
	return program
}

// TestHotRestartOfAReleasedVersion: a released mesh-proxy hands over to today's, and today's to a released one. Sessions go on, and counters
// too.
func TestHotRestartOfAReleasedVersion(t *testing.T) {
	old := released(t)
	t.Run("policies", func(t *testing.T) { releasedReadsNoPolicyMoreOpenly(t, old) }) // here, so that it is built once
	today, err := os.ReadFile(binary)
	check.NoError(t, err)
	w := newWorld(t, echoApp(t))
	w.program = filepath.Join(w.dir, "mesh-proxy")
	check.NoError(t, os.WriteFile(w.program, old, 0o700))
	srv, _ := w.agent()
	w.proxy()
	w.ready(srv)
	session, err := w.talk()
	check.NoError(t, err)
	for i, program := range [][]byte{today, old, today} {
		check.NoError(t, errors.Join(os.Remove(w.program), os.WriteFile(w.program, program, 0o700)))
		pid := w.mustRestart()
		check.Eventually(t, "the new process is active", func() bool {
			for _, s := range srv.Status() {
				if s.PID == pid && s.State == feed.Active {
					if isOld := s.Version == "released"; isOld != (i == 1) {
						t.Fatalf("restart %d: version %q serves", i, s.Version)
					}
					return true
				}
			}
			return false
		})
		check.NoError(t, echo(session))
		_, err := w.talk()
		check.NoError(t, err)
		w.counts(float64(i + 2))
	}
}
