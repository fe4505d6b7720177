//go:build integration

package stored_test

import (
	"encoding/json"
	"fmt"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"

	"github.com/meshd/meshd/server"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/tests/testutil/check"
	"github.com/meshd/meshd/tests/testutil/ports"
)

// TestReleasedStateInEtcd starts a new server on a real etcd that holds the keys that a release wrote.
func TestReleasedStateInEtcd(t *testing.T) {
	t.Parallel()

	for version, archive := range hostArchives() {
		kinds := recordings[version].kinds
		if strings.HasSuffix(archive, "-supplement.tar.gz") {
			kinds = kindsSinceLevel1
		}

		t.Run(version, func(t *testing.T) {
			t.Parallel()
			checkEtcd(t, extract(t, archive), kinds)
		})
	}
}

func checkEtcd(t *testing.T, dir string, kinds []client.Kind) {
	t.Helper()

	var pairs []struct{ Key, Value []byte }
	check.NoError(t, json.Unmarshal(read(t, dir, "expected", "etcd.json"), &pairs))

	url := startEtcd(t)
	etcd := check.Must(clientv3.New(clientv3.Config{Endpoints: []string{url}, Logger: zap.NewNop()}))
	t.Cleanup(func() { _ = etcd.Close() })

	for _, pair := range pairs {
		check.Retry(t, "etcd stores a key", func() error {
			_, err := etcd.Put(t.Context(), string(pair.Key), string(pair.Value))
			return err
		})
	}

	store := server.Stores{Etcd: &server.Store{Endpoints: []string{url}}}
	key := filepath.Join(dir, "server", "cluster.key")
	api := serve(t, filepath.Join(dir, "new"), key, store)
	checkServer(t, api, dir, kinds)
	checkLevel(t, api, key)
}

// startEtcd runs etcd until the test ends, and returns its URL.
func startEtcd(t *testing.T) string {
	t.Helper()

	clientURL, peerURL := fmt.Sprintf("http://127.0.0.1:%d", ports.Free(t)), fmt.Sprintf("http://127.0.0.1:%d", ports.Free(t))
	etcd := exec.Command("etcd", "--data-dir", t.TempDir(), "--listen-peer-urls", peerURL, "--listen-client-urls", clientURL, "--advertise-client-urls", clientURL)
	check.NoError(t, etcd.Start())
	t.Cleanup(func() {
		_ = etcd.Process.Kill()
		_ = etcd.Wait()
	})

	return clientURL
}
