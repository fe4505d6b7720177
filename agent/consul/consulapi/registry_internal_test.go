package consulapi

import (
	"errors"
	"io/fs"
	"log/slog"
	"path/filepath"
	"testing"

	"github.com/meshd/meshd/agent/statedir"
	"github.com/meshd/meshd/tests/testutil/check"
)

func TestLoadDeletesTheObsoleteNamesFile(t *testing.T) {
	t.Parallel()

	const namesFile = "consul-names.json"

	dir := check.Must(statedir.Open(filepath.Join(t.TempDir(), "state")))
	if err := dir.Write(namesFile, []byte(`{"nodes":{"vm-1":"192.0.2.1"}}`)); err != nil {
		t.Fatal(err)
	}

	New(Config{}, Host{Log: slog.New(slog.DiscardHandler), Dir: dir}).Load()

	if _, err := dir.Read(namesFile); !errors.Is(err, fs.ErrNotExist) {
		t.Errorf("reading %s returned %v, want fs.ErrNotExist", namesFile, err)
	}
}
