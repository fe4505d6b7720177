package stores_test

import (
	"context"
	"fmt"
	"log/slog"
	"math/rand/v2"
	"net/http/httptest"
	"os"
	"os/exec"
	"path/filepath"
	"strconv"
	"syscall"
	"testing"
	"time"

	"github.com/meshd/meshd/server/store"
	"github.com/meshd/meshd/server/store/consulstore"
	"github.com/meshd/meshd/server/store/etcdstore"
	"github.com/meshd/meshd/server/store/external"
	"github.com/meshd/meshd/tests/check"
	"github.com/meshd/meshd/tests/machines"
	"github.com/meshd/meshd/tests/stores"
)

// running is a store on loopback.
type running struct {
	kind string
	urls []string
}

func loopback() string {
	return fmt.Sprintf("127.%d.%d.%d", 64+rand.N(128), rand.N(256), 1+rand.N(254))
}

// launch starts a program. It is killed by the function that is returned, or with the test.
func launch(t *testing.T, command ...string) (kill func()) {
	t.Helper()
	log, err := os.Create(filepath.Join(t.TempDir(), "log"))
	check.NoError(t, err)
	cmd := exec.Command(command[0], command[1:]...)
	cmd.Stdout, cmd.Stderr, cmd.SysProcAttr = log, log, &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL}
	if err := cmd.Start(); err != nil {
		t.Fatalf("%v; run make setup", err)
	}
	kill = func() {
		_ = cmd.Process.Kill()
		_ = cmd.Wait()
	}
	t.Cleanup(func() {
		kill()
		_ = log.Close()
		if t.Failed() {
			t.Log(machines.Tail(log.Name(), 5))
		}
	})
	return kill
}

// start starts a store with one member, or STOREMEMBERS.
func start(t *testing.T, kind string, flags ...string) running {
	t.Helper()
	if kind == stores.Consul && !stores.HasConsul() {
		s := httptest.NewServer(newStandIn())
		t.Cleanup(s.Close)
		return running{kind, []string{s.URL}}
	}
	members, _ := strconv.Atoi(os.Getenv("STOREMEMBERS"))
	r, hosts := running{kind: kind}, make([]string, max(members, 1))
	for i := range hosts {
		hosts[i] = loopback()
		r.urls = append(r.urls, stores.URL(kind, hosts[i]))
	}
	for _, host := range hosts {
		launch(t, append(stores.Command(kind, filepath.Join(t.TempDir(), "data"), host, hosts), flags...)...)
	}
	for _, e := range r.endpoints(t, "ready/") {
		eventually(t, "the store answers", func(ctx context.Context) error {
			_, _, err := e.Grant(ctx)
			return err
		})
	}
	return r
}

// onBoth runs a test on each kind of store.
func onBoth(t *testing.T, test func(*testing.T, running)) {
	t.Helper()
	for _, kind := range []string{stores.Etcd, stores.Consul} {
		name := kind
		if kind == stores.Consul && !stores.HasConsul() {
			name = "consul stand-in"
		}
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			test(t, start(t, kind))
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
	check.Within(t, time.Minute, what, func() string {
		ctx, cancel := context.WithTimeout(t.Context(), 10*time.Second)
		defer cancel()
		if err := try(ctx); err != nil {
			return err.Error()
		}
		return ""
	})
}
