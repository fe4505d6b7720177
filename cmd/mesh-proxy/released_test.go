//go:build integration

package main_test

import (
	"errors"
	"os"
	"path/filepath"
	"testing"

	"github.com/meshd/meshd/proxy/feed"
	"github.com/meshd/meshd/tests/testutil/check"
	"github.com/meshd/meshd/tests/testutil/programs"
)

// TestReleases runs the mesh-proxy of each selected release with today's agent and today's mesh-proxy.
func TestReleases(t *testing.T) {
	t.Parallel()
	for _, release := range programs.SelectedReleases() {
		t.Run(release.Version, func(t *testing.T) {
			t.Parallel()
			dir := t.TempDir()
			check.NoError(t, release.Install(dir, programs.MeshProxy))
			old, err := os.ReadFile(filepath.Join(dir, "mesh-proxy"))
			check.NoError(t, err)
			releasedReadsNoPolicyMoreOpenly(t, release, old)
			hotRestartAcrossVersions(t, release, old)
		})
	}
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
