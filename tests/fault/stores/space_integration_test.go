//go:build integration

package stores_test

import (
	"context"
	"fmt"
	"net/http"
	"net/http/httptest"
	"os"
	"os/exec"
	"slices"
	"strings"
	"testing"

	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/store/etcdstore"
	"github.com/meshd/meshd/tests/fault/stores"
	"github.com/meshd/meshd/tests/testutil/check"
)

// TestEtcdNearlyFull fills a secured etcd with history, and runs the command that the alert suggests.
func TestEtcdNearlyFull(t *testing.T) {
	t.Parallel() // it never restarts its server

	const quota = 32 << 20
	s := newSite(t)
	url, root := s.securedEtcd(t, "--quota-backend-bytes", fmt.Sprint(quota), "--backend-batch-limit", "1")
	fillEtcd(t, root, quota*82/100)

	s.write(t, "password", "hunter2")
	block := s.block(stores.Etcd, url, `user = "meshd"`, fmt.Sprintf("password_file = %q", s.path("password")))

	check.NoError(t, s.run(t, block+`alerts { for = "1s" }`, func(admin *client.Client) {
		alerts := awaitSpaceAlerts(t, admin, 1)
		if !strings.Contains(alerts[0].Summary, "quota of 32 MiB") || alerts[0].Severity != client.FactWarn {
			t.Errorf("unexpected alert: %+v", alerts[0])
		}
		if _, err := root.Get(t.Context(), "ballast", clientv3.WithRev(1)); err != nil {
			t.Errorf("the server must not compact etcd: %v", err)
		}

		command := alerts[0].Command
		remedy := exec.CommandContext(t.Context(), "sh", "-ec", command)
		remedy.Env = append(os.Environ(), "ETCDCTL_ENDPOINTS="+url, "ETCDCTL_USER=root:root",
			"ETCDCTL_CACERT="+s.path("roots.pem"), "ETCDCTL_CERT="+s.path("pair.pem"), "ETCDCTL_KEY="+s.path("pair.pem"))
		if output, err := remedy.CombinedOutput(); err != nil {
			t.Fatalf("%s: %v\n%s", command, err, output)
		}

		awaitSpaceAlerts(t, admin, 0)
	}))
}

// fillEtcd overwrites one key until the database has reached a size.
func fillEtcd(t *testing.T, root *clientv3.Client, size int64) {
	t.Helper()

	value := strings.Repeat("x", 256<<10)
	for range size / int64(len(value)) {
		_, err := root.Put(t.Context(), "ballast", value)
		check.NoError(t, err)

		status, err := root.Status(t.Context(), root.Endpoints()[0])
		check.NoError(t, err)
		if status.DbSize >= size {
			return
		}
	}
}

func awaitSpaceAlerts(t *testing.T, admin *client.Client, want int) (found []client.Alert) {
	t.Helper()

	eventually(t, fmt.Sprint(want, " alerts about etcd's size"), func(ctx context.Context) error {
		all, err := admin.Alerts(ctx)
		found = slices.DeleteFunc(all.Alerts, func(a client.Alert) bool { return a.ID != "capacity/etcd" })
		if err == nil && len(found) != want {
			return fmt.Errorf("found %+v", found)
		}
		return err
	})
	return found
}

func TestEtcdReportsItsQuota(t *testing.T) {
	t.Parallel()

	for setting, want := range map[string]int64{"0": 2 << 30, "-1": -1} {
		etcd := start(t, stores.Etcd, "--quota-backend-bytes", setting)
		endpoint := etcdstore.New(etcdstore.Config{URL: etcd.urls[0]})

		space, err := endpoint.Space(t.Context())
		if err != nil || space.Quota != want || space.Used <= 0 {
			t.Errorf("with the setting %s: got %+v and %v, want a quota of %d", setting, space, err, want)
		}
		check.NoError(t, endpoint.Close())
	}
}

// TestEtcdQuotaIsNeverGuessed uses a stand-in for a member that reveals only its size.
func TestEtcdQuotaIsNeverGuessed(t *testing.T) {
	t.Parallel()

	standIn := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		_, _ = fmt.Fprintf(w, "# TYPE %[1]s gauge\n%[1]s 2e9\n", "etcd_mvcc_db_total_size_in_bytes")
	}))
	defer standIn.Close()

	endpoint := etcdstore.New(etcdstore.Config{URL: standIn.URL})
	if space, err := endpoint.Space(t.Context()); err == nil || !strings.Contains(err.Error(), "no size or quota") {
		t.Errorf("got %+v and %v, want an error about the missing quota", space, err)
	}
	check.NoError(t, endpoint.Close())
}
