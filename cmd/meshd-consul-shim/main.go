// Command meshd-consul-shim replaces Consul's CLI for a Nomad client that runs Connect jobs on
// meshd. Nomad runs "consul connect envoy -bootstrap" before each sidecar or gateway task. This
// shim waits until the host's proxy serves the allocation, and provides the idle image that the
// task runs instead of Envoy. Other commands go to a real consul later in the PATH.
//
// It is named consul only in a directory that is on Nomad's PATH alone, so that it never hides a user's real consul.
package main

import (
	"context"
	"fmt"
	"os"
	"path/filepath"
	"syscall"

	"github.com/meshd/meshd/cmd/internal/repeatflag"
)

func main() {
	var err error
	var repeats repeatflag.Tracker
	if filepath.Base(os.Args[0]) == idleProgram {
		idle()
	} else if request, ok := parseBootstrap(os.Args[1:], &repeats); ok {
		for _, warning := range repeats.Warnings() {
			fmt.Fprintln(os.Stderr, "meshd:", warning)
		}
		err = bootstrap(context.Background(), request, os.Stdout, os.Stderr)
	} else {
		err = runRealConsul(os.Args[1:])
	}
	if err != nil {
		fmt.Fprintln(os.Stderr, "meshd:", err)
		os.Exit(1)
	}
}

// runRealConsul replaces this process with the next consul in the PATH.
func runRealConsul(args []string) error {
	self, err := os.Executable()
	if err != nil {
		return fmt.Errorf("find this program: %w", err)
	}
	path := nextConsul(self, os.Getenv("PATH"))
	if path == "" {
		return fmt.Errorf(`%s is not Consul: it only handles "consul connect envoy -bootstrap" for Nomad; `+
			"use meshctl, or install Consul later in the PATH", self)
	}
	return fmt.Errorf("run %s: %w", path, syscall.Exec(path, append([]string{"consul"}, args...), os.Environ())) //nolint:gosec // the caller's own command
}

// nextConsul returns the first consul after self in a search path, or "". Looking only after
// self keeps two copies of the shim from running each other forever.
func nextConsul(self, searchPath string) (next string) {
	own, err := os.Stat(self)
	if err != nil {
		return ""
	}
	for _, dir := range filepath.SplitList(searchPath) {
		path := filepath.Join(dir, "consul")
		switch info, err := os.Stat(path); { //nolint:gosec // the caller's own PATH
		case err != nil || !filepath.IsAbs(dir) || info.IsDir() || info.Mode()&0o111 == 0:
		case os.SameFile(own, info):
			next = ""
		case next == "":
			next = path
		}
	}
	return next
}
