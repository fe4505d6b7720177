//go:build integration

package main_test

import (
	"os"
	"testing"

	"github.com/rogpeppe/go-internal/testscript"
)

// alone runs its arguments where no server or agent of this machine can be found.
const alone = `TMPDIR=$WORK exec unshare --map-root-user --mount sh -ec 'mount -t tmpfs none /run; mount -t tmpfs none /var/lib; exec "$@"' - "$@"`

// TestScriptsWithoutAMesh runs the scripts that need a mount namespace to hide this machine's sockets.
func TestScriptsWithoutAMesh(t *testing.T) {
	t.Parallel()
	runScripts(t, testscript.Params{Dir: "testdata/alone", Setup: func(env *testscript.Env) error {
		env.Setenv("PATH", bin+string(os.PathListSeparator)+os.Getenv("PATH"))
		env.Setenv("alone", alone)
		return nil
	}})
}
