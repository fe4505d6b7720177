package registry_test

import (
	"errors"
	"log/slog"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/meshd/meshd/agent/registry"
	"github.com/meshd/meshd/agent/statedir"
	"github.com/meshd/meshd/tests/testutil/check"
)

func TestNodeChecks(t *testing.T) {
	t.Parallel()

	folder := t.TempDir()
	state := check.Must(statedir.Open(filepath.Join(t.TempDir(), "agent")))
	cfg := registry.Config{Log: slog.New(slog.DiscardHandler), Folder: folder, Dir: state}

	// load writes a file, and returns the checks and problems after a restart.
	load := func(name, text string, mode os.FileMode) string {
		path := filepath.Join(folder, name)
		r := registry.New(cfg)

		if err := errors.Join(os.WriteFile(path, []byte(text), mode), os.Chmod(path, mode), r.Load()); err != nil {
			t.Fatal(err)
		}

		var all []string
		for _, c := range r.NodeChecks() {
			all = append(all, c.Name+"="+c.TTL.String())
		}

		files, _ := r.Faulty()
		for _, f := range files {
			all = append(all, "rejected "+f.Name)
		}

		return strings.Join(all, ", ")
	}

	for _, step := range []struct {
		name, text string
		mode       os.FileMode
		want       string
	}{
		{"b.hcl", `node_check "disk" { ttl = "5s" }`, 0o600, "disk=5s"},
		{"a.hcl", `node_check "disk" { ttl = "6s" }`, 0o600, "disk=5s, rejected a.hcl"},
		{"a.hcl", `node_check "load" { ttl = "6s" }`, 0o666, "disk=5s, rejected a.hcl"},
		{"a.hcl", `node_check "load" { ttl = "6s" }`, 0o600, "disk=5s, load=6s"},
		{"a.hcl", `node_check "load" {`, 0o600, "disk=5s, load=6s, rejected a.hcl"},
	} {
		if got := load(step.name, step.text, step.mode); got != step.want {
			t.Errorf("after writing %s to %s with mode %o: got %q, want %q", step.text, step.name, step.mode, got, step.want)
		}
	}
}
