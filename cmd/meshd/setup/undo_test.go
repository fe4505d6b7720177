//go:build linux

package setup_test

import (
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/meshd/meshd/cmd/meshd/setup"
	"github.com/meshd/meshd/tests/testutil/check"
)

func wantNote(t *testing.T, r setup.Result, text string) {
	t.Helper()
	if !slices.ContainsFunc(r.Notes, func(note string) bool { return strings.Contains(note, text) }) {
		t.Errorf("got notes %q, want one that contains %q", r.Notes, text)
	}
}

func TestUndoKeepsAuditLogAndSnapshots(t *testing.T) {
	t.Parallel()
	const data = "/var/lib/meshd/server/"
	files := []string{"audit/audit.jsonl", "snapshots/1.snapshot"}
	run := func(s *standIn) {
		s.apply(commands()[setup.FirstServer](s))
		for _, file := range files {
			s.write(data+file, "only here")
		}
	}
	s := newStandIn(t)
	s.clustered = true
	run(s)
	wantNote(t, s.apply(s.Undo(t.Context(), setup.FirstServer, false)), data+"archive-")
	for _, file := range files {
		if kept := check.Must(filepath.Glob(s.Root + data + "archive-*/" + file)); len(kept) != 1 || s.has(data+file) {
			t.Errorf("%s was not moved to an archive: found %q", file, kept)
		}
	}
	if s.has(data+"store") || s.has("/etc/meshd/cluster.key") {
		t.Error("the undo kept the replicated state or the cluster key")
	}

	// Deleting a later mesh deletes its own audit log and snapshots, but not the archive.
	before := s.snapshot()
	s.mu.Lock()
	s.clustered = false
	s.mu.Unlock()
	run(s)
	s.apply(s.Undo(t.Context(), setup.FirstServer, true))
	s.same("after deleting another mesh", before)
}

func TestUndoLeavesClusterWithCustomDataDirectory(t *testing.T) {
	t.Parallel()
	s := newStandIn(t)
	s.write("/etc/meshd/server.hcl", `trust_domain = "vm.mesh"
cluster_key_file = "/etc/meshd/cluster.key"
data_dir = "/data"
admin_socket = "/var/lib/meshd/server/admin.sock"
`)
	s.apply(commands()[setup.FirstServer](s))
	s.write("/data/store/log", "")
	_, err := s.Undo(t.Context(), setup.FirstServer, false)
	wantError(t, err, "keep its state in /data, add --force")

	s.mu.Lock()
	s.clustered = true
	s.mu.Unlock()
	wantNote(t, s.apply(s.Undo(t.Context(), setup.FirstServer, false)), "Keeping user meshd, because it owns the state in /data")
	s.mu.Lock()
	defer s.mu.Unlock()
	if !s.removed {
		t.Error("the server is still a member of the cluster")
	}
	if !s.has("/data/store/log") || !s.has("/etc/meshd/cluster.key") || !s.facts["passwd meshd"] || !s.facts["group meshd"] {
		t.Error("the undo must keep the state in /data, along with its key, user and group")
	}
}

func TestUndoAfterInstallingThePackage(t *testing.T) {
	t.Parallel()
	s := newStandIn(t)
	s.apply(commands()[setup.FirstServer](s))
	s.apply(commands()[setup.Host](s))
	s.installPackage()
	wantNote(t, s.apply(s.Undo(t.Context(), setup.Host, false)), "the installed package needs it")
	s.apply(s.Undo(t.Context(), setup.FirstServer, true))

	want := newStandIn(t)
	want.installPackage()
	s.same("after both undos", want.snapshot())
}

func TestForcedUndoReportsTheCleanup(t *testing.T) {
	t.Parallel()
	const cleanup = "Run this on a remaining server: sudo meshctl operator raft remove "
	server := func() *standIn {
		s := newStandIn(t)
		s.clustered, s.removalFails = true, true
		s.apply(commands()[setup.FirstServer](s))
		return s
	}
	s := server()
	wantNote(t, s.apply(s.Undo(t.Context(), setup.FirstServer, true)), cleanup+"vm")

	s = server()
	s.failAt = 1 // stopping the server
	_, err := check.Must(s.Undo(t.Context(), setup.FirstServer, true)).Apply(t.Context())
	wantError(t, err, cleanup+"vm")

	s = server()
	check.Must(s.Exec(t.Context(), "systemctl", "stop", "meshd-server.service"))
	wantNote(t, s.apply(s.Undo(t.Context(), setup.FirstServer, true)), cleanup+"NAME")
}

func TestUndoOfStoppedServerOmitsClientAdvice(t *testing.T) {
	t.Parallel()
	s := newStandIn(t)
	s.apply(commands()[setup.FirstServer](s))
	check.Must(s.exec(t.Context(), "systemctl", "stop", "meshd-server.service"))
	_, err := s.Undo(t.Context(), setup.FirstServer, false)
	wantError(t, err, "no such file or directory; nothing was changed: start the server")
	wantNote(t, s.apply(s.Undo(t.Context(), setup.FirstServer, true)), "no such file or directory. Run this on a remaining server")
}

func TestUndoReportsAnAgentThatItDidNotSetUp(t *testing.T) {
	t.Parallel()
	s := newStandIn(t)
	s.apply(commands()[setup.Host](s))
	if notes := s.apply(s.Undo(t.Context(), setup.Host, false)).Notes; len(notes) != 1 {
		t.Errorf("got notes %q after a complete undo, want only the one about the node's record", notes)
	}

	// Without the journal, the host looks like one that Ansible has set up.
	s.apply(commands()[setup.Host](s))
	check.NoError(t, os.Remove(s.Root+"/var/lib/meshd-setup.json"))
	s.write("/etc/nomad.d/zz-meshd.hcl", "")
	before := s.snapshot()

	result := s.apply(s.Undo(t.Context(), setup.Host, false))
	for _, text := range []string{"meshd.mesh.uninstall", "nodes leave", "disable --now", "delete node vm", "zz-meshd.hcl"} {
		wantNote(t, result, text)
	}
	s.same("after the undo", before)

	check.Must(s.Exec(t.Context(), "systemctl", "stop", "meshd-agent.service"))
	wantNote(t, s.apply(s.Undo(t.Context(), setup.Host, false)), "Keeping the agent")
}
