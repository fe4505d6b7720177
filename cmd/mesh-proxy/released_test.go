//go:build integration

package main_test

import (
	"errors"
	"os"
	"path/filepath"
	"syscall"
	"testing"

	"github.com/meshd/meshd/proxy/feed"
	"github.com/meshd/meshd/tests/testutil/check"
	"github.com/meshd/meshd/tests/testutil/programs"
)

// TestLatestRelease runs the released mesh-proxy with today's agent and today's mesh-proxy.
func TestLatestRelease(t *testing.T) {
	t.Parallel()
	release, dir := programs.Latest(), t.TempDir()
	check.NoError(t, release.Install(dir, programs.MeshProxy))
	old, err := os.ReadFile(filepath.Join(dir, "mesh-proxy"))
	check.NoError(t, err)
	releasedReadsNoPolicyMoreOpenly(t, old)
	hotRestartAcrossVersions(t, release, old)
	downgradeClosesAllNewerProcesses(t, old)
}

// hotRestartAcrossVersions hands over from a released mesh-proxy to today's, and back. Sessions and counters survive.
func hotRestartAcrossVersions(t *testing.T, release programs.Release, old []byte) {
	t.Helper()
	today, err := os.ReadFile(binary)
	check.NoError(t, err)
	w := newWorld(t, echoApp(t))
	w.program = filepath.Join(w.dir, "mesh-proxy")
	check.NoError(t, check.WriteProgram(w.program, old))
	srv, _ := w.agent()
	w.proxy()
	w.ready(srv)
	session, err := w.talk()
	check.NoError(t, err)
	for i, program := range [][]byte{today, old, today} {
		check.NoError(t, errors.Join(os.Remove(w.program), check.WriteProgram(w.program, program)))
		pid := w.mustRestart()
		check.Eventually(t, "the new process is active", func() bool {
			for _, s := range srv.Status() {
				if s.PID == pid && s.State == feed.Active {
					if isOld := s.Version == release.Version; isOld != (i == 1) {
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

// downgradeClosesAllNewerProcesses replaces today's process with the release's, and upgrades again.
func downgradeClosesAllNewerProcesses(t *testing.T, old []byte) {
	t.Helper()

	today := check.Must(os.ReadFile(binary))
	w := newWorld(t, echoApp(t))
	w.program = filepath.Join(w.dir, "mesh-proxy")
	deploy := func(program []byte) {
		check.NoError(t, check.WriteProgram(w.program+".new", program))
		check.NoError(t, os.Rename(w.program+".new", w.program))
	}

	deploy(today)
	srv, _ := w.agent()
	first := w.proxy()
	w.ready(srv)

	newer, active := w.leaveSessions(first.Process.Pid, 2)
	deploy(old)
	last, active := w.leaveSessions(active, 1)
	for _, process := range append(newer, last...) {
		awaitOutlook(t, srv, process.pid, feed.Outlook{DeadlineCause: feed.DeadlineDowngrade})
		check.NoError(t, echo(process.session))
	}
	w.counts(3)

	deploy(today)
	w.leaveSessions(active, 3)
	w.counts(6)

	check.NoError(t, first.Process.Signal(syscall.SIGTERM))
	check.NoError(t, first.Wait())
	check.Eventually(t, "all processes have stopped", func() bool { return len(srv.Status()) == 0 })
}
