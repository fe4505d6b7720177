package programs

import (
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"runtime"
	"testing"
	"time"

	"github.com/meshd/meshd/tests/testutil/check"
)

// DebVersion is the version of the package that is built from this checkout.
const DebVersion = "v0.8.0"

// Deb returns the path of meshd's Debian package. It builds the package, unless MESHD_DEB names one.
func Deb(t *testing.T) string {
	t.Helper()

	if path := os.Getenv("MESHD_DEB"); path != "" {
		return path
	}

	return buildDeb(t, check.Must(Root()), DebVersion)
}

// Deb is like the function [Deb] for this release, with the variable MESHD_RELEASE_DEB.
func (r Release) Deb(t *testing.T) string {
	t.Helper()

	if path := os.Getenv("MESHD_RELEASE_DEB"); path != "" {
		return path
	}

	source := t.TempDir()
	check.NoError(t, r.Extract(source))

	return buildDeb(t, source, r.Version)
}

func buildDeb(t *testing.T, source, version string) string {
	t.Helper()

	dir := t.TempDir()
	build := exec.CommandContext(t.Context(), "cmd/packaging/build.sh", version, dir)
	build.Dir = source
	build.Env = append(os.Environ(), "ARCHS="+runtime.GOARCH, "ONLY=deb", "COMPRESSION=gzip:1",
		fmt.Sprint("SOURCE_DATE_EPOCH=", time.Now().Unix())) // the source of a release has no commit to take it from
	if out, err := build.CombinedOutput(); err != nil {
		t.Fatalf("build the package of %s: %v\n%s", version, err, out)
	}

	return check.Must(filepath.Glob(filepath.Join(dir, "*.deb")))[0]
}
