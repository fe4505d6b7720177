//go:build integration

package fleet_test

import (
	"fmt"
	"os"
	"testing"

	"github.com/meshd/meshd/tests/testutil/machines"
)

func TestMain(m *testing.M) {
	if err := machines.Isolate(); err != nil {
		fmt.Fprintln(os.Stderr, "tests/deploy/fleet:", err)
		os.Exit(1) //nolint:forbidigo // TestMain is the main of a test
	}

	m.Run()
}
