package stores_test

import (
	"context"
	"log/slog"
	"math/rand/v2"
	"net/http/httptest"
	"testing"
	"time"

	"github.com/meshd/meshd/server/store"
	"github.com/meshd/meshd/server/store/consulstore"
	"github.com/meshd/meshd/server/store/etcdstore"
	"github.com/meshd/meshd/server/store/external"
	"github.com/meshd/meshd/tests/fault/stores"
	"github.com/meshd/meshd/tests/testutil/check"
)

// running is a store on loopback.
type running struct {
	kind string
	urls []string
}

// startStandIn starts the stand-in for Consul.
func startStandIn(t *testing.T) running {
	t.Helper()
	s := httptest.NewServer(newStandIn())
	t.Cleanup(s.Close)
	return running{stores.Consul, []string{s.URL}}
}

// suites returns the tests that a kind of store has to pass. Each needs a store of its own.
func suites(kind string) map[string]func(running, *testing.T) {
	all := map[string]func(running, *testing.T){
		"contract": running.contract, "accidents": running.accidents, "keys without a lease": running.keysWithoutALease,
	}
	if kind == stores.Consul {
		all["calls"], all["bounded journal"], all["lasting conflict"] = running.consulCalls, running.boundedJournal, running.lastingConflict
	}
	return all
}

func TestConsulStandIn(t *testing.T) {
	t.Parallel()
	runSuites(t, stores.Consul, startStandIn)
}

func runSuites(t *testing.T, kind string, startStore func(*testing.T) running) {
	t.Helper()
	for name, suite := range suites(kind) {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			suite(startStore(t), t)
		})
	}
}

func (r running) endpoints(t *testing.T, prefix string) (all []external.Endpoint) {
	t.Helper()
	for _, i := range rand.Perm(len(r.urls)) {
		var e external.Endpoint
		if r.kind == stores.Etcd {
			e = etcdstore.New(etcdstore.Config{URL: r.urls[i], Prefix: prefix})
		} else {
			var err error
			e, err = consulstore.New(consulstore.Config{URL: r.urls[i], Prefix: prefix})
			check.NoError(t, err)
		}
		t.Cleanup(func() { _ = e.Close() })
		all = append(all, e)
	}
	return all
}

func newPrefix() string { return store.NewGeneration() + "/" }

func runAs(t *testing.T, self external.Server, endpoints ...external.Endpoint) *external.Engine {
	t.Helper()
	log := slog.New(slog.NewTextHandler(t.Output(), &slog.HandlerOptions{Level: slog.LevelWarn}))
	e := external.New(external.Config{Kind: "the store", Endpoints: endpoints, Self: self}, log)
	go func() { _ = e.Run(t.Context()) }()
	t.Cleanup(func() { _ = e.Close() })
	return e
}

// serve returns an engine that serves.
func serve(t *testing.T, endpoints ...external.Endpoint) *external.Engine {
	t.Helper()
	e := runAs(t, external.Server{Name: store.NewGeneration()}, endpoints...)
	fresh(t, e)
	return e
}

// fresh is a linearizable read, as soon as one succeeds.
func fresh(t *testing.T, e store.Engine) (all store.Snapshot) {
	t.Helper()
	eventually(t, "a read", func(ctx context.Context) error {
		_, err := e.Barrier(ctx)
		if err == nil {
			all, err = e.List(ctx, "")
		}
		return err
	})
	return all
}

func commit(t *testing.T, e store.Engine, ops ...store.Op) store.Position {
	t.Helper()
	at, err := e.Commit(t.Context(), store.Txn{Ops: ops})
	check.NoError(t, err)
	return at
}

func eventually(t *testing.T, what string, try func(context.Context) error) {
	t.Helper()
	check.Within(t, check.Timeout, what, func() string {
		ctx, cancel := context.WithTimeout(t.Context(), 10*time.Second)
		defer cancel()
		if err := try(ctx); err != nil {
			return err.Error()
		}
		return ""
	})
}
