//go:build unix

package system

import (
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"syscall"

	"github.com/google/renameio/v2"
	"golang.org/x/sys/unix"

	"github.com/meshd/meshd/internal/shell"
)

// Default file locations. Except for ProxyStateDir, a name can be appended to each directly.
const (
	ConfigDir     = "/etc/meshd/"
	StateDir      = "/var/lib/meshd/"
	SocketDir     = "/run/meshd/"
	ProxyStateDir = "/var/lib/mesh-proxy"
)

// PendingFile is a temporary file that replaces another file once it is completely written.
type PendingFile = renameio.PendingFile

// NewPendingFile starts replacing a file, preserving its mode. The temporary file is created next to
// it, because a crash would leave secrets behind in the system's temporary directory.
func NewPendingFile(path string, mode fs.FileMode) (*PendingFile, error) {
	return renameio.NewPendingFile(path, renameio.WithPermissions(mode), renameio.WithExistingPermissions(),
		renameio.IgnoreUmask(), renameio.WithTempDir(filepath.Dir(path)))
}

// SyncDir flushes a directory's entries to disk.
func SyncDir(path string) error {
	dir, err := os.Open(path) //nolint:gosec // nothing is read
	if err != nil {
		return err
	}
	return errors.Join(dir.Sync(), dir.Close())
}

// MakePrivate creates a directory and its parents, accessible only to this user. An existing
// directory is left unchanged.
func MakePrivate(path string) error { return os.MkdirAll(path, 0o700) }

// Perm returns the permissions of the file that info describes.
func Perm(_ string, info fs.FileInfo) fs.FileMode { return info.Mode().Perm() }

// Chmod returns the shell command that removes other users' access to a file.
func Chmod(path string, mode fs.FileMode) string {
	return fmt.Sprintf("chmod %04o %s", mode, shell.Path(path))
}

// Owner returns a file's numeric user and group IDs, on systems that have them.
func Owner(info fs.FileInfo) (uid, gid int, ok bool) {
	stat, ok := info.Sys().(*syscall.Stat_t)
	if !ok {
		return 0, 0, false
	}
	return int(stat.Uid), int(stat.Gid), true
}

// Inode returns the device and inode numbers that identify a file, on systems that have them.
func Inode(info fs.FileInfo) (device, inode uint64) {
	if stat, ok := info.Sys().(*syscall.Stat_t); ok {
		return uint64(stat.Dev), stat.Ino //nolint:unconvert // its type differs between systems
	}
	return 0, 0
}

// Lock keeps other processes from locking a file until it is closed, or returns ErrLocked.
func Lock(f *os.File) error {
	err := unix.Flock(int(f.Fd()), unix.LOCK_EX|unix.LOCK_NB)
	if errors.Is(err, unix.EWOULDBLOCK) {
		return ErrLocked
	}
	return err
}

// Room returns the free space, in bytes, on a directory's file system.
func Room(dir string) (int64, error) {
	var room unix.Statfs_t
	err := unix.Statfs(dir, &room)
	return int64(room.Bavail) * int64(room.Bsize), err //nolint:gosec,unconvert // a size, whose type differs between systems
}

// restrict makes an open regular file private if everyone has access to it. A file that is shared only with a group stays that way,
// because someone chose that group, often for the program that reads the file.
func restrict(f *os.File, info fs.FileInfo) error {
	if info.Mode().Perm()&0o007 == 0 {
		return nil
	}

	return f.Chmod(info.Mode() &^ 0o077)
}
