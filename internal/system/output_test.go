//go:build unix

package system_test

import (
	"io/fs"
	"os"
	"path/filepath"
	"testing"

	"github.com/meshd/meshd/internal/system"
	"github.com/meshd/meshd/tests/testutil/check"
)

func TestProtectOutput(t *testing.T) {
	t.Parallel()

	for before, want := range map[fs.FileMode]fs.FileMode{0o644: 0o600, 0o666: 0o600, 0o602: 0o600, 0o640: 0o640, 0o600: 0o600} {
		f := check.Must(os.Create(filepath.Join(t.TempDir(), "token")))
		check.NoError(t, f.Chmod(before))
		check.NoError(t, system.ProtectOutput(f))

		if got := check.Must(f.Stat()).Mode(); got != want {
			t.Errorf("mode %v became %v, want %v", before, got, want)
		}

		check.NoError(t, f.Close())
	}
}

func TestProtectOutputLeavesOtherFilesAlone(t *testing.T) {
	t.Parallel()

	dir := check.Must(os.Open(t.TempDir()))
	check.NoError(t, dir.Chmod(0o755))
	check.NoError(t, system.ProtectOutput(dir))

	if got := check.Must(dir.Stat()).Mode().Perm(); got != 0o755 {
		t.Errorf("the mode became %v", got)
	}

	check.NoError(t, dir.Close())
}
