package server_test

import (
	"errors"
	"fmt"
	"net/http"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"testing"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/server"
	"github.com/meshd/meshd/tests/testutil/check"
)

func TestFeatureLevelChanges(t *testing.T) {
	t.Parallel()

	s := mustRun(t, server.Config{DataDir: privateDir(t)})
	initial := s.snapshot(t)

	// A new cluster has no older version to go back to, so no response warns.
	post := func(path, body string) {
		t.Helper()

		var response map[string]any
		code := call(t, s.local(), http.MethodPost, "http://x/v1/"+path, "", body, &response)

		warnings := fmt.Sprint(response["warnings"])
		if code != http.StatusOK || strings.Contains(warnings, "feature level") {
			t.Fatalf("%s: got %d %v, want success without a warning about the level", path, code, response)
		}
	}
	recorded := func(want string) {
		t.Helper()

		check.Retry(t, "the level is recorded", func() error {
			got, _ := os.ReadFile(filepath.Join(s.dir, "store", "feature-level"))
			if string(got) != want+"\n" {
				return fmt.Errorf("got %q, want %s", got, want)
			}

			return nil
		})
	}

	const quota = `"resources": [{"kind": "namespace", "spec": {"name": "shop", "quota": {"services": 5}}}]`
	const temporary = `"resources": [{"kind": "intention", "spec": {"source": "web", "destination": "api", "action": "deny",
		"temporary": [{"action": "allow", "expires": "2099-01-01T00:00:00Z"}]}}]`

	post("apply", "{"+quota+"}")
	post("apply", `{"dry_run": true, `+temporary+"}")
	recorded("9")

	post("apply", "{"+temporary+"}")
	recorded("10")

	raised := s.snapshot(t)

	post("snapshot/restore", initial)
	recorded("9")

	post("snapshot/restore?dry_run=true", raised)
	post("snapshot/restore", raised)
	recorded("10")
}

func TestCheckOfFeatureLevel(t *testing.T) {
	t.Parallel()

	newer := strconv.Itoa(catalog.FeatureLevel + 1)
	etcd := server.Stores{Etcd: &server.Store{Endpoints: []string{"https://127.0.0.1:1"}}}

	for name, test := range map[string]struct {
		stores server.Stores
		files  map[string]string
		tooOld bool
	}{
		"missing":        {},
		"corrupt":        {files: map[string]string{"store/feature-level": "\x00"}},
		"supported":      {files: map[string]string{"store/feature-level": strconv.Itoa(catalog.FeatureLevel)}},
		"newer":          {files: map[string]string{"store/feature-level": newer}, tooOld: true},
		"external":       {stores: etcd, files: map[string]string{"external-store": "etcd", "external-feature-level": newer}, tooOld: true},
		"external, gone": {stores: etcd, files: map[string]string{"external-feature-level": newer}},
		"migrated":       {stores: etcd, files: map[string]string{"external-store": "etcd", "store/feature-level": newer}},
	} {
		dir := privateDir(t)
		for file, text := range test.files {
			path := filepath.Join(dir, file)
			check.NoError(t, os.MkdirAll(filepath.Dir(path), 0o700))
			check.NoError(t, os.WriteFile(path, []byte(text+"\n"), 0o600))
		}

		config := server.Config{TrustDomain: trustDomain, DataDir: dir, Bind: "127.0.0.11", Store: test.stores, ClusterKeyFile: filepath.Join(dir, "key")}
		if err := server.Check(t.Context(), config); errors.Is(err, server.ErrTooOld) != test.tooOld {
			t.Errorf("%s: got %v, want too old: %t", name, err, test.tooOld)
		}
	}
}
