// Package durable writes files that survive a power loss.
package durable

import (
	"fmt"
	"path/filepath"

	"github.com/meshd/meshd/catalog/system"
)

// WriteFile replaces the content of the file at path: readers see either the old content
// or the new, also after a crash. A new file has mode 0600. WriteFile returns when the
// content and the name are on disk.
func WriteFile(path string, data []byte) error {
	if err := system.WriteFile(path, data, 0o600); err != nil {
		return err //nolint:wrapcheck // tells the path
	}
	return SyncDir(filepath.Dir(path))
}

// SyncDir returns when the names in a directory are on disk.
func SyncDir(path string) error {
	if err := system.SyncDir(path); err != nil {
		return fmt.Errorf("sync the directory: %w", err)
	}
	return nil
}
