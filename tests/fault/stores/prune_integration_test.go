//go:build integration

package stores_test

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"testing"

	"github.com/meshd/meshd/server/store"
	"github.com/meshd/meshd/server/store/etcdstore"
	"github.com/meshd/meshd/server/store/external"
	"github.com/meshd/meshd/tests/fault/stores"
	"github.com/meshd/meshd/tests/testutil/check"
)

// One large deletion slows down etcd 3.4 until it restarts.
func TestEtcdDeletesAReplacedStateInBatches(t *testing.T) {
	t.Parallel()

	tests := map[string]func(context.Context, store.Engine, store.Stage) error{
		"activated": func(ctx context.Context, _ store.Engine, stage store.Stage) error {
			_, err := stage.Activate(ctx, store.Position{})
			return err
		},
		"discarded": func(ctx context.Context, _ store.Engine, stage store.Stage) error { return stage.Discard(ctx) },
		"taken over": func(ctx context.Context, engine store.Engine, _ store.Stage) error {
			return check.Must(engine.Stage(ctx)).Discard(ctx)
		},
	}
	for name, closeStage := range tests {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			expectBatchedDeletion(t, closeStage)
		})
	}
}

// stageKeys opens a stage, and writes that many keys to it.
func stageKeys(t *testing.T, engine store.Engine, keys int) store.Stage {
	t.Helper()

	ops := make([]store.Op, keys)
	for key := range ops {
		ops[key].Key = fmt.Sprintf("key/%04d", key)
	}

	stage := check.Must(engine.Stage(t.Context()))
	for batch := range slices.Chunk(ops, store.MaxKeys) {
		check.NoError(t, stage.Write(t.Context(), batch))
	}

	return stage
}

func expectBatchedDeletion(t *testing.T, closeStage func(context.Context, store.Engine, store.Stage) error) {
	t.Helper()

	const keys, largestWrite = 2000, 500

	etcd, prefix := start(t, stores.Etcd), newPrefix()
	first := serve(t, etcd.endpoints(t, prefix)...)

	stage := stageKeys(t, first, keys)
	before := check.Must(stage.Activate(t.Context(), store.Position{}))
	check.NoError(t, closeStage(t.Context(), first, stageKeys(t, first, keys)))

	// Watch skips the history if there has been no commit since.
	check.Must(first.Commit(t.Context(), store.Txn{Ops: []store.Op{{Key: "key/0000"}}}))

	// Another server must finish the deletion.
	check.NoError(t, first.Close())
	serve(t, etcd.endpoints(t, prefix)...)

	ctx, cancel := context.WithTimeout(t.Context(), check.Timeout)
	defer cancel()

	finished := errors.New("the marker was deleted")
	observer := etcd.endpoints(t, prefix)[0]

	err := observer.Watch(ctx, before.Revision, func(writes []store.Commit) error {
		for _, write := range writes {
			if len(write.Ops) > largestWrite {
				return fmt.Errorf("one transaction changed %d keys", len(write.Ops))
			}
			if op := write.Ops[0]; op.Delete && strings.HasPrefix(op.Key, "meta/retired/") {
				return finished
			}
		}

		return nil
	})
	if !errors.Is(err, finished) {
		t.Fatal(err)
	}

	if left := check.Must(observer.Count(ctx, "g/")); left != keys {
		t.Errorf("etcd has %d keys, want the current generation's %d", left, keys)
	}
}

func awaitKeys(t *testing.T, observer external.Endpoint, prefix string, want int) {
	t.Helper()

	eventually(t, fmt.Sprint(want, " keys under ", prefix), func(ctx context.Context) error {
		keys, err := observer.Count(ctx, prefix)
		if err == nil && keys != want {
			return fmt.Errorf("found %d", keys)
		}
		return err
	})
}

// Compaction frees only deleted keys, so deletion must work on a full etcd, with only the documented permissions.
func TestFullEtcdDeletesUnusedGenerations(t *testing.T) {
	t.Parallel()

	const quota = 8 << 20

	s := newSite(t)
	url, root := s.securedEtcd(t, "--quota-backend-bytes", fmt.Sprint(quota))
	endpoint := etcdstore.New(etcdstore.Config{
		URL: url, TLS: s.tls, Prefix: "meshd/", User: "meshd", Password: func() string { return "hunter2" },
	})
	engine := serve(t, endpoint)

	check.Must(stageKeys(t, engine, 4000).Activate(t.Context(), store.Position{}))
	check.Must(stageKeys(t, engine, 1).Activate(t.Context(), store.Position{}))
	unfinished := stageKeys(t, engine, 600)

	eventually(t, "etcd is full", func(ctx context.Context) error {
		_, _ = root.Put(ctx, "ballast", strings.Repeat("x", 1<<20)) // fails once etcd is full
		if !errors.Is(endpoint.CheckQuota(ctx), store.ErrDiskFull) {
			return errors.New("it still has space")
		}
		return nil
	})

	check.NoError(t, unfinished.Discard(t.Context()))
	awaitKeys(t, endpoint, "meta/retired/", 0)
	awaitKeys(t, endpoint, "g/", 1)
}

func TestEtcdBackupTakenDuringADeletion(t *testing.T) {
	t.Parallel()

	s := newSite(t)
	b := backedUp{host: s.host, prefix: newPrefix()}
	kill := launchEtcd(t, s.path("original"), b.host)

	first := serve(t, b.endpoints(t, b.host)...)
	check.Must(stageKeys(t, first, 2000).Activate(t.Context(), store.Position{}))
	check.Must(stageKeys(t, first, 1).Activate(t.Context(), store.Position{}))
	check.NoError(t, first.Close()) // pauses the deletion
	etcdctl(t, "--endpoints", stores.URL(stores.Etcd, b.host), "snapshot", "save", s.path("backup"))
	etcdctl(t, "snapshot", "restore", s.path("backup"), "--data-dir", s.path("restored"))

	second := serve(t, b.endpoints(t, b.host)...)
	b.last = commit(t, second, store.Op{Key: "lost"})
	kill()
	launchEtcd(t, s.path("restored"), b.host)

	b.expectRestored(t, second, "key/0000")
	observer := b.endpoints(t, b.host)[0]
	awaitKeys(t, observer, "meta/retired/", 0)
	awaitKeys(t, observer, "g/", 1)
}
