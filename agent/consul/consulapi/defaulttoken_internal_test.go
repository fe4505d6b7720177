package consulapi

import (
	"os"
	"path/filepath"
	"testing"
	"time"

	"github.com/meshd/meshd/tests/testutil/check"
)

func TestTokenFileNoticesChanges(t *testing.T) {
	t.Parallel()

	var file tokenFile

	path, now := filepath.Join(t.TempDir(), "token"), time.Now()

	for _, step := range []struct {
		token    string
		modified time.Time
	}{
		{"first", now.Add(-time.Hour)},
		{"longer", now.Add(-time.Hour)},
		{"second", now.Add(time.Hour)},
		{"recent", now.Add(time.Hour)},
	} {
		check.NoError(t, os.WriteFile(path, []byte(step.token), 0o600))
		check.NoError(t, os.Chtimes(path, time.Time{}, step.modified))

		for range 2 {
			if got := check.Must(file.read(path)); got != step.token {
				t.Errorf("got %q, want %q", got, step.token)
			}
		}
	}

	check.NoError(t, os.Remove(path))

	if _, err := file.read(path); err == nil {
		t.Error("a deleted token is still in use")
	}
}
