//go:build integration && recentconsul

package consultest_test

import (
	"testing"

	ct "github.com/meshd/meshd/tests/interop/consultest"
	"github.com/meshd/meshd/tests/testutil/consulcmd"
)

// These tests write service-intentions entries, which the packaged Consul lacks. CI runs them on the stand-in.

func TestImportFromRecentConsul(t *testing.T) {
	testImport(t, ct.RealConsul(t, consulcmd.Recent, "-hcl", ct.DenyByDefault))
}

func TestBridgeToRecentConsul(t *testing.T) {
	t.Parallel()
	testBridge(t, ct.RealConsul(t, consulcmd.Recent, "-hcl", ct.DenyByDefault))
}
