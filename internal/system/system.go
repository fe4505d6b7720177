// Package system has what differs between operating systems: who may use a file, how one is
// replaced, and the sockets by which the programs of a host talk to each other. On Windows
// those are named pipes, and the access list of a file stands for its mode.
//
// What only Linux has, such as network namespaces, is in files of the packages that use it.
package system

import (
	"errors"
	"fmt"
	"io/fs"
	"path/filepath"
	"runtime"
)

// Linux reports whether this program was built for Linux.
const Linux = runtime.GOOS == "linux"

// ErrLocked means that another process has the lock of a file.
var ErrLocked = errors.New("another process has the lock")

// NeedsLinux returns the error for a feature that other systems lack. It is errors.ErrUnsupported.
func NeedsLinux(what string) error { return needsLinux(what) }

type needsLinux string

func (n needsLinux) Error() string { return fmt.Sprintf("%s needs Linux", string(n)) }
func (needsLinux) Unwrap() error   { return errors.ErrUnsupported }

// Peer is the process at the other end of a local socket. On Windows only administrators and
// the listener's own user can connect, and all of them count as user 0.
type Peer struct {
	PID      int
	UID, GID uint32
}

// WriteFile replaces a file in one step: a reader, or a crash, sees the old content or the new.
// A new file gets mode whatever the umask is. SyncDir makes the new name durable.
func WriteFile(path string, data []byte, mode fs.FileMode) error {
	file, err := NewPendingFile(path, mode)
	if err != nil {
		return err
	}
	defer file.Cleanup() //nolint:errcheck // after a success it does nothing
	if _, err := file.Write(data); err != nil {
		return err
	}
	return file.CloseAtomicallyReplace()
}

// WriteDurably replaces a file like WriteFile, with mode 0600 for a new file. It returns
// when both the content and the name are on disk, so the file survives a power loss.
func WriteDurably(path string, data []byte) error {
	if err := WriteFile(path, data, 0o600); err != nil {
		return err
	}
	return SyncDir(filepath.Dir(path))
}
