// Prebuild builds the programs of the checkout and of the selected releases into bin/tests.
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
	errs := []error{programs.Install(dir, mesh...)}
	for _, release := range programs.SelectedReleases() {
		errs = append(errs, release.Install(dir, mesh...))
	}
	return errors.Join(append(errs, os.RemoveAll(dir))...)
}
