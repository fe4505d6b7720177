package arch_test

import (
	"os"
	"testing"

	"github.com/google/go-cmp/cmp"

	"github.com/meshd/meshd/tests/repo/arch"
	"github.com/meshd/meshd/tests/testutil/check"
)

func TestNolintNamesEnabledLinters(t *testing.T) {
	t.Parallel()
	tree, err := loadCheckout()
	check.NoError(t, err)
	config, err := os.ReadFile("../../../.golangci.yml")
	check.NoError(t, err)
	problems, err := tree.StaleNolints(config)
	check.NoError(t, err)
	for _, p := range problems {
		t.Error(p)
	}

	tree, err = arch.Load(plant(map[string]string{
		"server/a_test.go": "//go:build integration\n\npackage server\n\nvar a = 1 //nolint:gosec,funlen // a reason\n",
	}))
	check.NoError(t, err)
	problems, err = tree.StaleNolints([]byte("linters:\n  enable: [gosec]\n"))
	check.NoError(t, err)
	if diff := cmp.Diff([]string{"server/a_test.go:5: .golangci.yml doesn't enable funlen: remove it from the comment"}, problems); diff != "" {
		t.Errorf("problems (-want +got):\n%s", diff)
	}
}
