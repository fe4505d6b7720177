//go:build integration

package stores_test

import (
	"context"
	"fmt"
	"log/slog"
	"os/exec"
	"path/filepath"
	"slices"
	"testing"

	"github.com/meshd/meshd/server/store"
	"github.com/meshd/meshd/server/store/external"
	"github.com/meshd/meshd/tests/fault/stores"
	"github.com/meshd/meshd/tests/testutil/check"
)

// backedUp is an etcd, and an engine on it that has made commits since a snapshot.
type backedUp struct {
	host, prefix string
	restored     string // a data directory that was made from the snapshot
	engine       *external.Engine
	last         store.Position
	kill         func()
}

func (b backedUp) endpoints(t *testing.T, host string) []external.Endpoint {
	t.Helper()
	return running{stores.Etcd, []string{stores.URL(stores.Etcd, host)}}.endpoints(t, b.prefix)
}

func launchEtcd(t *testing.T, dir, host string) (kill func()) {
	t.Helper()
	command := stores.Command(stores.Etcd, dir, host, []string{host})
	command[0] = stores.Etcd // not ETCD: it has to match the etcdctl on PATH
	return launch(t, command...)
}

func etcdctl(t *testing.T, args ...string) {
	t.Helper()
	if out, err := exec.CommandContext(t.Context(), "etcdctl", args...).CombinedOutput(); err != nil {
		t.Fatalf("etcdctl %v: %v; run make setup\n%s", args, err, out)
	}
}

func backUp(t *testing.T) backedUp {
	t.Helper()
	dir := t.TempDir()
	b := backedUp{host: loopback(), prefix: newPrefix(), restored: filepath.Join(dir, "restored")}
	b.kill = launchEtcd(t, filepath.Join(dir, "data"), b.host)
	b.engine = serve(t, b.endpoints(t, b.host)...)
	commit(t, b.engine, store.Op{Key: "early"})
	snapshot := filepath.Join(dir, "snapshot")
	etcdctl(t, "--endpoints", stores.URL(stores.Etcd, b.host), "snapshot", "save", snapshot)
	etcdctl(t, "snapshot", "restore", snapshot, "--data-dir", b.restored)
	for range 10 {
		b.last = commit(t, b.engine, store.Op{Key: "lost"})
	}
	return b
}

// expectRestored waits until an engine has exactly some keys, in a new generation.
func (b backedUp) expectRestored(t *testing.T, e store.Engine, want ...string) {
	t.Helper()
	eventually(t, "the engine has the restored state in a new generation", func(ctx context.Context) error {
		all, err := e.List(ctx, "")
		var keys []string
		for _, p := range all.Pairs {
			keys = append(keys, p.Key)
		}
		if err == nil && (all.Position.Generation == b.last.Generation || !slices.Equal(keys, want)) {
			err = fmt.Errorf("it has %v at %v", keys, all.Position)
		}
		return err
	})
}

// A server that was stopped during the restore knows its last position.
func TestEtcdRestoredBeforeStart(t *testing.T) {
	t.Parallel()
	b := backUp(t)
	check.NoError(t, b.engine.Close())
	b.kill()
	launchEtcd(t, b.restored, b.host)
	e := external.New(external.Config{Kind: stores.Etcd, Endpoints: b.endpoints(t, b.host), Self: external.Server{Name: "next"}, Seen: b.last}, slog.New(slog.DiscardHandler))
	go func() { _ = e.Run(t.Context()) }()
	t.Cleanup(func() { _ = e.Close() })
	b.expectRestored(t, e, "early")
}

// When a running server reaches the restored etcd, another server has already written more revisions than were lost.
func TestEtcdRestoredAndOvertaken(t *testing.T) {
	t.Parallel()
	b, elsewhere := backUp(t), loopback()
	kill := launchEtcd(t, b.restored, elsewhere)
	other := serve(t, b.endpoints(t, elsewhere)...)
	for b.last.Covers(commit(t, other, store.Op{Key: "new"})) {
		continue
	}
	check.NoError(t, other.Close())
	kill()
	b.kill()
	expectProblem(t, b.engine, "")
	launchEtcd(t, b.restored, b.host)
	b.expectRestored(t, b.engine, "early", "new")
}
