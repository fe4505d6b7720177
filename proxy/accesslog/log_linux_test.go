package accesslog_test

import (
	"log/slog"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/meshd/meshd/proxy/accesslog"
	"github.com/meshd/meshd/tests/testutil/check"
)

func isOpen(path string) bool {
	for _, descriptor := range check.Must(filepath.Glob("/proc/self/fd/*")) {
		if target, _ := os.Readlink(descriptor); target == path {
			return true
		}
	}

	return false
}

// An old process may log nothing for weeks.
func TestQuietLogReleasesARotatedFile(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		path := filepath.Join(t.TempDir(), "access.log")
		rotated := path + ".1"

		log := accesslog.New(slog.New(slog.DiscardHandler), prometheus.NewRegistry())
		log.SetTarget(path)
		stop := log.Start()

		log.Add(&accesslog.Entry{})
		time.Sleep(time.Second)
		check.NoError(t, os.Rename(path, rotated))

		if !isOpen(rotated) {
			t.Error("the file was closed immediately")
		}

		time.Sleep(time.Hour)

		if isOpen(rotated) {
			t.Error("the rotated file is still open")
		}

		log.Add(&accesslog.Entry{})
		stop()

		if lines := strings.Count(string(check.Must(os.ReadFile(path))), "\n"); lines != 1 {
			t.Errorf("the new file has %d lines, want 1", lines)
		}
	})
}
