//go:build integration

package ca_test

import (
	"errors"
	"os"
	"path/filepath"
	"syscall"
	"testing"

	"github.com/meshd/meshd/ca"
)

func TestRootWritesTheClusterKeyForTheOwner(t *testing.T) {
	if os.Geteuid() != 0 {
		t.Fatal("this test needs root")
	}
	dir := t.TempDir()
	if err := errors.Join(os.Chown(dir, 7401, 7401), ca.WriteClusterKey(filepath.Join(dir, "cluster.key"), ca.GenerateClusterKey())); err != nil {
		t.Fatal(err)
	}
	info, err := os.Stat(filepath.Join(dir, "cluster.key"))
	if err != nil {
		t.Fatal(err)
	}
	if stat, ok := info.Sys().(*syscall.Stat_t); !ok || stat.Uid != 7401 {
		t.Errorf("in a folder of user 7401: %+v", info.Sys())
	}
}
