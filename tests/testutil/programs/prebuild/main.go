// Prebuild builds the programs of the checkout and of the latest release into bin/tests.
// Suites that run without a network can't download the modules of a release themselves.
package main

import (
	"errors"
	"fmt"
	"os"

	"github.com/meshd/meshd/tests/testutil/programs"
)

func main() {
	if err := prebuild(); err != nil {
		fmt.Fprintln(os.Stderr, "prebuild:", err)
		os.Exit(1) //nolint:forbidigo // this is main
	}
}

func prebuild() error {
	dir, err := os.MkdirTemp("", "meshd-prebuild-")
	if err != nil {
		return err
	}
	mesh := []string{programs.Meshd, programs.MeshProxy, programs.Meshctl}
	return errors.Join(programs.Install(dir, mesh...), programs.Latest().Install(dir, mesh...), os.RemoveAll(dir))
}
