//go:build integration

package stores_test

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"testing"

	"github.com/meshd/meshd/server/store"
	"github.com/meshd/meshd/tests/fault/stores"
	"github.com/meshd/meshd/tests/testutil/check"
)

// One large deletion slows down etcd 3.4 until it restarts.
func TestEtcdDeletesAReplacedStateInBatches(t *testing.T) {
	t.Parallel()

	const keys, largestWrite = 2000, 500

	etcd, prefix := start(t, stores.Etcd), newPrefix()
	first := serve(t, etcd.endpoints(t, prefix)...)

	var state store.Snapshot
	for key := range keys {
		state.Pairs = append(state.Pairs, store.Pair{Key: fmt.Sprintf("key/%04d", key)})
	}
	replaced := check.Must(store.Replace(t.Context(), first, store.Position{}, state.All()))
	check.Must(store.Replace(t.Context(), first, replaced, state.All()))

	// Another server must finish the deletion.
	check.NoError(t, first.Close())
	serve(t, etcd.endpoints(t, prefix)...)

	ctx, cancel := context.WithTimeout(t.Context(), check.Timeout)
	defer cancel()

	finished := errors.New("the marker was deleted")
	observer := etcd.endpoints(t, prefix)[0]

	err := observer.Watch(ctx, replaced.Revision, func(writes []store.Commit) error {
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
