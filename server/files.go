package server

import (
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"strings"
	"syscall"

	"github.com/meshd/meshd/ca"
	"github.com/meshd/meshd/internal/credential"
	"github.com/meshd/meshd/internal/shell"
)

// ErrMode indicates that a directory or file is accessible to users other than its owner.
var ErrMode = errors.New("insecure permissions")

const (
	dirMode     = 0o700
	privateMode = 0o600
	othersMode  = 0o077
)

// privateDir creates a directory accessible only to its owner, or checks that an existing one is.
func privateDir(path string) error {
	if err := os.MkdirAll(filepath.Dir(path), 0o755); err != nil { //nolint:gosec // the parents are not secret
		return fmt.Errorf("create the parent directory of %s: %w", path, err)
	}
	if err := os.Mkdir(path, dirMode); err != nil && !errors.Is(err, fs.ErrExist) {
		return fmt.Errorf("create the state directory: %w", err)
	}
	info, err := os.Stat(path)
	if err != nil {
		return fmt.Errorf("check the state directory: %w", err)
	}
	if !info.IsDir() {
		return fmt.Errorf("check the state directory: %s is not a directory", path)
	}
	if info.Mode().Perm()&othersMode != 0 {
		return fmt.Errorf("%s has mode %04o: %w; run chmod 0700 %s", path, info.Mode().Perm(), ErrMode, shell.Path(path))
	}
	if owner, ok := info.Sys().(*syscall.Stat_t); ok && int(owner.Uid) != os.Geteuid() {
		return fmt.Errorf("%s is owned by user %d, but the server runs as user %d: %w", path, owner.Uid, os.Geteuid(), ErrMode)
	}
	return nil
}

// checkPrivate rejects a file whose mode is too permissive for a secret. See ca.SecretMode.
func checkPrivate(path string) error {
	info, err := os.Stat(path)
	if err != nil {
		return err
	}
	if !ca.SecretMode(info.Mode()) {
		return fmt.Errorf("%s has mode %04o: %w; run chmod 0600 %s", path, info.Mode().Perm(), ErrMode, shell.Path(path))
	}
	return nil
}

// readSecret returns the token or password in a private file, "" if the file is empty.
func readSecret(path string) (string, error) {
	if err := checkPrivate(path); err != nil {
		return "", err
	}
	data, err := credential.ReadFile(path)
	return credential.Clean(data), err
}

// ensureClusterKey checks that the key file is readable. It generates a key only in the server's own directory, and only if the server has
// never stored anything, because the CA would be lost without the old key.
func ensureClusterKey(config Config) (made bool, err error) {
	path := config.keyFile()
	_, err = ca.ReadClusterKeys(path)
	if err == nil || config.ClusterKeyFile != "" {
		if errors.Is(err, fs.ErrNotExist) {
			return false, fmt.Errorf("%w; generate it with meshctl operator keygen FILE, or copy it from another server", err)
		}
		return false, unusableKey(path, err)
	}
	if _, statErr := os.Stat(storeDir(config)); errors.Is(err, fs.ErrNotExist) && statErr == nil {
		return false, fmt.Errorf("%s is missing, but the state in %s requires it: restore the key from your backup", path, storeDir(config))
	} else if errors.Is(statErr, fs.ErrNotExist) && emptyFile(path) {
		err = os.Remove(path) // the first startup crashed, so nothing is encrypted with this key
	}
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		return false, unusableKey(path, err)
	}
	if err := ca.WriteClusterKey(path, ca.GenerateClusterKey()); err != nil {
		return false, err
	}
	return true, nil
}

func emptyFile(path string) bool {
	info, err := os.Stat(path)
	return err == nil && info.Mode().IsRegular() && info.Size() == 0
}

// unusableKey adds a remedy to an error about a corrupt cluster key, unless it already has one.
func unusableKey(path string, err error) error {
	info, statErr := os.Stat(path)
	if errors.Is(err, fs.ErrPermission) && statErr == nil && info.Mode().Perm()&othersMode == 0 {
		return fmt.Errorf("%w; it must be owned by the server's user: run chown %d %s", err, os.Geteuid(), shell.Path(path))
	}
	if err == nil || statErr != nil || info.Mode().Perm()&othersMode != 0 || errors.Is(err, fs.ErrPermission) {
		return err
	}
	return fmt.Errorf("%w; copy it from another server, or restore it from your backup", err)
}

func storeDir(config Config) string { return filepath.Join(config.DataDir, "store") }

// withOwner adds a remedy to a permission error in the state directory, which means that another user, such as root, has written there.
func withOwner(err error, dir string) error {
	denied, ok := errors.AsType[*fs.PathError](err)
	if !ok || !errors.Is(denied, fs.ErrPermission) || !strings.HasPrefix(denied.Path, dir+string(os.PathSeparator)) {
		return err
	}
	return fmt.Errorf("%w; everything in %s must be owned by the server's user: run chown -R %d %s", err, dir, os.Geteuid(), shell.Path(dir))
}
