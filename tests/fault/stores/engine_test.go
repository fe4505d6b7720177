package stores_test

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"flag"
	"fmt"
	"log/slog"
	"os"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"testing"

	"github.com/google/go-cmp/cmp"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"

	"github.com/meshd/meshd/server/store"
	"github.com/meshd/meshd/server/store/external"
	"github.com/meshd/meshd/server/store/storetest"
	"github.com/meshd/meshd/tests/fault/stores"
	"github.com/meshd/meshd/tests/testutil/check"
)

func TestMain(m *testing.M) {
	_ = flag.Set("rapid.checks", "10") // each step is a round trip; the command line may ask for more
	os.Exit(m.Run())                   //nolint:forbidigo // TestMain is the main of a test
}

func (r running) contract(t *testing.T) {
	t.Helper()
	prefixes := map[store.Engine]string{}
	open := func(t *testing.T, prefix string) store.Engine {
		t.Helper()
		e := serve(t, r.endpoints(t, prefix)...)
		prefixes[e] = prefix
		return e
	}
	storetest.Run(t, storetest.Factory{
		Open: func(t *testing.T) store.Engine { t.Helper(); return open(t, newPrefix()) },
		Peer: func(t *testing.T, e store.Engine) store.Engine { t.Helper(); return open(t, prefixes[e]) },
		Reopen: func(t *testing.T, e store.Engine) store.Engine {
			t.Helper()
			check.NoError(t, e.Close())
			return open(t, prefixes[e])
		},
	})
}

func (r running) accidents(t *testing.T) {
	t.Helper()
	t.Run("a watch falls silent, and the history goes", r.lostWatch)
	t.Run("many writers with large values", r.manyWriters)
	t.Run("the most checked deletions", r.deletions)
	t.Run("the leader's lease is revoked", r.revoked)
	t.Run("two servers have one name", r.namesakes)
	t.Run("the keys are deleted", r.wiped)
	t.Run("a restored state is copied", r.restoredCopy)
}

// deaf is an endpoint whose watch tells nothing, and doesn't fail, once it was muted.
type deaf struct {
	external.Endpoint

	muted     atomic.Bool
	compacted atomic.Int64
}

func (d *deaf) Watch(ctx context.Context, after uint64, apply func([]store.Commit) error) error {
	silent := d.muted.Load()
	err := d.Endpoint.Watch(ctx, after, func(commits []store.Commit) error {
		if silent = silent || d.muted.Load(); silent {
			<-ctx.Done()
			return ctx.Err()
		}
		return apply(commits)
	})
	if errors.Is(err, external.ErrCompacted) {
		d.compacted.Add(1)
	}
	return err
}

func etcdClient(t *testing.T, config clientv3.Config) *clientv3.Client {
	t.Helper()
	config.Logger = zap.NewNop()
	client, err := clientv3.New(config)
	check.NoError(t, err)
	t.Cleanup(func() { _ = client.Close() })
	return client
}

// forget drops the history of the store, up to a revision after the last commit.
func (r running) forget(t *testing.T, prefix string) {
	t.Helper()
	raw := r.endpoints(t, prefix)[0]
	journal, err := raw.Read(t.Context(), "journal/")
	check.NoError(t, err)
	head, err := raw.Read(t.Context(), external.HeadKey)
	check.NoError(t, err)
	w := external.Write{Ops: []store.Op{{Key: "later"}}}
	for _, entry := range journal {
		if entry.ModRevision < head[0].ModRevision {
			w.Ops = append(w.Ops, store.Op{Key: entry.Key, Delete: true})
		}
	}
	revision, err := raw.Write(t.Context(), w)
	if err == nil && r.kind == stores.Etcd {
		_, err = etcdClient(t, clientv3.Config{Endpoints: r.urls}).Compact(t.Context(), int64(revision), clientv3.WithCompactPhysical())
	}
	check.NoError(t, err)
}

func same(t *testing.T, a, b store.Engine) {
	t.Helper()
	if x, y := fresh(t, a), fresh(t, b); !cmp.Equal(x, y, cmp.Comparer(bytes.Equal)) {
		t.Fatalf("the replicas differ: %d keys at %v, %d at %v", len(x.Pairs), x.Position, len(y.Pairs), y.Position)
	}
}

func (r running) lostWatch(t *testing.T) {
	prefix := newPrefix()
	d := &deaf{Endpoint: r.endpoints(t, prefix)[0]}
	writer, reader := serve(t, r.endpoints(t, prefix)...), serve(t, d)
	commit(t, reader, store.Op{Key: "goes"})
	d.muted.Store(true)
	commit(t, writer, store.Op{Key: "goes", Delete: true})
	commit(t, writer, store.Op{Key: "comes"})
	r.forget(t, prefix)
	same(t, writer, reader)
	d.muted.Store(false)
	commit(t, writer, store.Op{Key: "then"})
	same(t, writer, reader)
	if n := d.compacted.Load(); n == 0 || n > 2 {
		t.Errorf("the watch found its history gone %d times", n)
	}
}

// manyWriters compares replicas that have followed with one that is loaded.
func (r running) manyWriters(t *testing.T) {
	prefix := newPrefix()
	engines := []store.Engine{serve(t, r.endpoints(t, prefix)...), serve(t, r.endpoints(t, prefix)...)}
	var work sync.WaitGroup
	for w := range 12 {
		work.Go(func() {
			for n := range 30 {
				value := bytes.Repeat([]byte{byte(w), byte(n)}, 1+n%10/9*10_000)
				ops := []store.Op{{Key: fmt.Sprint(w, "/", n), Value: value}, {Key: "shared", Value: value, Delete: n%7 == 0}}
				if _, err := engines[w%2].Commit(t.Context(), store.Txn{Ops: ops}); err != nil {
					t.Error(err)
				}
			}
		})
	}
	work.Wait()
	loaded := serve(t, r.endpoints(t, prefix)...)
	same(t, engines[0], loaded)
	same(t, engines[1], loaded)
}

// deletions: a check of a key that is gone fails, also in a transaction that deletes it.
func (r running) deletions(t *testing.T) {
	e := serve(t, r.endpoints(t, newPrefix())...)
	for _, want := range []error{nil, store.ErrConflict} {
		var txn store.Txn
		for i := range store.MaxKeys {
			txn.Ops = append(txn.Ops, store.Op{Key: strconv.Itoa(i)})
		}
		at := commit(t, e, txn.Ops...)
		for i, op := range txn.Ops {
			txn.Ops[i].Delete, txn.Checks = true, append(txn.Checks, store.Check{Key: op.Key, ModRevision: at.Revision})
		}
		left := 0
		if want != nil {
			commit(t, e, txn.Ops[40])
			left = store.MaxKeys - 1
		}
		if _, err := e.Commit(t.Context(), txn); !errors.Is(err, want) || len(fresh(t, e).Pairs) != left {
			t.Fatalf("%v and %d keys, want %v and %d", err, len(fresh(t, e).Pairs), want, left)
		}
	}
}

// revoked: the store refuses the writes of a leader that doesn't know yet that it is none.
func (r running) revoked(t *testing.T) {
	endpoints := r.endpoints(t, newPrefix())
	e, terms := serve(t, endpoints...), 0
	write := store.Txn{Leader: true, Ops: []store.Op{{Key: "led"}}}
	check.NoError(t, e.Lead(t.Context(), func(ctx context.Context) error {
		if terms++; terms > 1 {
			_, err := e.Commit(ctx, write)
			return err
		}
		pairs, err := endpoints[0].Read(ctx, "meta/leader")
		check.NoError(t, err)
		var holder map[string]string
		check.NoError(t, json.Unmarshal(pairs[0].Value, &holder))
		unaware := context.WithoutCancel(ctx)
		check.NoError(t, endpoints[0].Revoke(unaware, holder["lease"]))
		if _, err := e.Commit(unaware, write); !errors.Is(err, store.ErrNotLeader) {
			t.Errorf("a write after the lease: %v", err)
		}
		<-ctx.Done()
		return nil
	}))
}

func expectProblem(t *testing.T, e *external.Engine, text string) {
	t.Helper()
	eventually(t, text, func(context.Context) error {
		if err := e.Problem(); err == nil || !strings.Contains(err.Error(), text) {
			return fmt.Errorf("the problem is %w", err)
		}
		return nil
	})
}

func (r running) namesakes(t *testing.T) {
	prefix := newPrefix()
	first := runAs(t, external.Server{Name: "s", Address: "first:7401"}, r.endpoints(t, prefix)...)
	check.NoError(t, first.Lead(t.Context(), func(context.Context) error { return nil })) // so it is registered
	second := runAs(t, external.Server{Name: "s", Address: "second:7401"}, r.endpoints(t, prefix)...)
	expectProblem(t, second, "s is registered at first:7401")
	check.NoError(t, first.Close())
	fresh(t, second)
}

// restoredCopy starts a server that has seen a later revision than the store has.
func (r running) restoredCopy(t *testing.T) {
	prefix := newPrefix()
	unaware := serve(t, r.endpoints(t, prefix)...)

	var seen store.Position
	for key := range store.MaxKeys + 1 {
		seen = commit(t, unaware, store.Op{Key: fmt.Sprint("key/", key)})
	}
	seen.Revision++

	config := external.Config{Endpoints: r.endpoints(t, prefix), Self: external.Server{Name: "aware"}, Seen: seen}
	aware := external.New(config, slog.New(slog.DiscardHandler))
	go func() { _ = aware.Run(t.Context()) }()
	t.Cleanup(func() { _ = aware.Close() })

	same(t, aware, unaware)
	keys := check.Must(config.Endpoints[0].Count(t.Context(), "g/"))
	if at := fresh(t, aware).Position; at.Generation == seen.Generation || keys != store.MaxKeys+1 {
		t.Errorf("the store has %d keys at %v, after a restore of %v", keys, at, seen)
	}
}

// wiped: an engine keeps its state, also when another cluster begins under the prefix.
func (r running) wiped(t *testing.T) {
	prefix := newPrefix()
	e := serve(t, r.endpoints(t, prefix)...)
	at := commit(t, e, store.Op{Key: "precious"})
	_, err := r.endpoints(t, "")[0].Write(t.Context(), external.Write{Drop: prefix})
	check.NoError(t, err)
	other := serve(t, r.endpoints(t, prefix)...)
	expectProblem(t, e, "this cluster's keys are missing")
	if all, err := e.List(t.Context(), ""); err != nil || all.Position != at || len(all.Pairs) != 1 || len(fresh(t, other).Pairs) != 0 {
		t.Errorf("%v, %v", all, err)
	}
}
