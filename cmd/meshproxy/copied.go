package meshproxy

import (
	"bytes"
	"errors"
	"fmt"
	"log/slog"
	"os"
	"path/filepath"

	"github.com/meshd/meshd/internal/fingerprint"
	"github.com/meshd/meshd/internal/system"
	"github.com/meshd/meshd/proxy/feed"
)

// discardCopiedCache empties a cache that another machine saved, so that a golden image doesn't use that machine's identity. If the machine
// was only moved, its agent sends the configuration again.
func discardCopiedCache(cfg config, cache *feed.DiskCache, machine fingerprint.Machine, log *slog.Logger) error {
	path := filepath.Join(cfg.state, fingerprint.File)

	saved, _ := os.ReadFile(path) //nolint:gosec // the proxy's own state; an unreadable file is no evidence
	if bytes.Equal(saved, machine.Encode()) {
		return nil
	}

	if !cfg.successor && machine.IsCopyOf(saved) {
		log.Error("discarding the cached configuration and keys, because they were cloned from another machine; waiting for the agent")

		if err := errors.Join(cache.SavePlan(nil), cache.SaveKeys(nil)); err != nil {
			return fmt.Errorf("discard the state that was cloned from another machine: %w", err)
		}
	}

	if err := system.WriteFile(path, machine.Encode(), 0o600); err != nil {
		log.Warn("cannot save this machine's fingerprint", slog.Any("error", err))
	}

	return nil
}
