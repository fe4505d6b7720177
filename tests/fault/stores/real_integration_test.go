//go:build integration

package stores_test

import (
	"context"
	"fmt"
	"math/rand/v2"
	"os"
	"os/exec"
	"path/filepath"
	"strconv"
	"syscall"
	"testing"

	"github.com/meshd/meshd/tests/fault/stores"
	"github.com/meshd/meshd/tests/testutil/check"
	"github.com/meshd/meshd/tests/testutil/machines"
)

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

// start starts a real store with one member, or STOREMEMBERS.
func start(t *testing.T, kind string, flags ...string) running {
	t.Helper()
	members, _ := strconv.Atoi(os.Getenv("STOREMEMBERS"))
	r, hosts := running{kind: kind}, make([]string, max(members, 1))
	for i := range hosts {
		hosts[i] = loopback()
		r.urls = append(r.urls, stores.URL(kind, hosts[i]))
	}
	for _, host := range hosts {
		launch(t, stores.Command(kind, filepath.Join(t.TempDir(), "data"), host, hosts, flags...)...)
	}
	for _, e := range r.endpoints(t, "ready/") {
		eventually(t, "the store answers", func(ctx context.Context) error {
			_, _, err := e.Grant(ctx)
			return err
		})
	}
	return r
}

func TestRealEtcd(t *testing.T) {
	t.Parallel()
	runSuites(t, stores.Etcd, func(t *testing.T) running {
		t.Helper()
		return start(t, stores.Etcd)
	})
}
