package system

import (
	"crypto/rand"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"time"
	"unsafe"

	"golang.org/x/sys/windows"
)

// Default file locations. Except for ProxyStateDir, a name can be appended to each directly.
// Only administrators can make pipes with this prefix, so no user can pose as the agent.
const (
	ConfigDir     = `C:\ProgramData\meshd\`
	StateDir      = ConfigDir
	SocketDir     = pipes + `ProtectedPrefix\Administrators\meshd-`
	ProxyStateDir = ConfigDir + "proxy"
)

const (
	// A virus scanner that reads a file keeps it from being replaced for a moment.
	renameTries = 20
	renamePause = 50 * time.Millisecond

	mayRead  = windows.FILE_READ_DATA | windows.GENERIC_READ | windows.GENERIC_ALL
	mayWrite = windows.FILE_WRITE_DATA | windows.FILE_APPEND_DATA | deleteChild | windows.DELETE | windows.WRITE_DAC | windows.WRITE_OWNER |
		windows.GENERIC_WRITE | windows.GENERIC_ALL
	deleteChild = 0x40
)

// PendingFile is a temporary file that replaces another file once it is completely written.
type PendingFile struct {
	*os.File
	path string
	done bool
}

// NewPendingFile starts replacing a file. With a private mode, the file is created with a
// restrictive ACL. Otherwise, it inherits the directory's ACL.
func NewPendingFile(path string, mode fs.FileMode) (*PendingFile, error) {
	name := filepath.Join(filepath.Dir(path), "."+filepath.Base(path)+rand.Text())
	wide, err := windows.UTF16PtrFromString(name)
	var attributes *windows.SecurityAttributes
	if err == nil && mode&0o077 == 0 {
		attributes, err = private("")
	}
	var handle windows.Handle
	if err == nil {
		handle, err = windows.CreateFile(wide, windows.GENERIC_READ|windows.GENERIC_WRITE, 0, attributes, windows.CREATE_NEW, windows.FILE_ATTRIBUTE_NORMAL, 0)
	}
	if err != nil {
		return nil, &fs.PathError{Op: "create", Path: name, Err: err}
	}
	return &PendingFile{File: os.NewFile(uintptr(handle), name), path: path}, nil
}

// Cleanup removes the temporary file, unless it has already replaced the target.
func (p *PendingFile) Cleanup() error {
	if p.done {
		return nil
	}
	_ = p.Close() // it may be closed already
	return os.Remove(p.Name())
}

// CloseAtomicallyReplace returns when the file is on disk under its name.
func (p *PendingFile) CloseAtomicallyReplace() error {
	from, err := windows.UTF16PtrFromString(p.Name())
	to, invalid := windows.UTF16PtrFromString(p.path)
	if err := errors.Join(err, invalid, p.Sync(), p.Close()); err != nil {
		return err
	}
	for range renameTries {
		err = windows.MoveFileEx(from, to, windows.MOVEFILE_REPLACE_EXISTING|windows.MOVEFILE_WRITE_THROUGH)
		if !errors.Is(err, windows.ERROR_ACCESS_DENIED) && !errors.Is(err, windows.ERROR_SHARING_VIOLATION) {
			break
		}
		<-time.After(renamePause)
	}
	if err != nil {
		return &fs.PathError{Op: "replace", Path: p.path, Err: err}
	}
	p.done = true
	return nil
}

// SyncDir does nothing: Windows can't sync a directory, and PendingFile renames with write-through.
func SyncDir(string) error { return nil }

// MakePrivate creates a directory and its parents, accessible only to this user and
// administrators. An existing directory is left unchanged.
func MakePrivate(path string) error {
	if _, err := os.Stat(path); !errors.Is(err, fs.ErrNotExist) || filepath.Dir(path) == path {
		return err
	}
	if err := MakePrivate(filepath.Dir(path)); err != nil {
		return err
	}
	wide, err := windows.UTF16PtrFromString(path)
	attributes, unknown := private("OICI")
	if err = errors.Join(err, unknown); err == nil {
		err = windows.CreateDirectory(wide, attributes)
	}
	if err != nil && !errors.Is(err, fs.ErrExist) {
		return &fs.PathError{Op: "mkdir", Path: path, Err: err}
	}
	return nil
}

// self returns the user of this process.
func self() (*windows.SID, error) {
	user, err := windows.GetCurrentProcessToken().GetTokenUser()
	if err != nil {
		return nil, fmt.Errorf("look up the current user: %w", err)
	}
	return user.User.Sid, nil
}

// privateList is, in SDDL, the access list for the system, administrators and this user. It
// inherits nothing.
func privateList(inheritance string) (string, error) {
	user, err := self()
	if err != nil {
		return "", err
	}
	return fmt.Sprintf("D:P(A;%s;FA;;;SY)(A;%[1]s;FA;;;BA)(A;%[1]s;FA;;;%s)", inheritance, user), nil
}

func private(inheritance string) (*windows.SecurityAttributes, error) {
	list, err := privateList(inheritance)
	if err != nil {
		return nil, err
	}
	descriptor, err := windows.SecurityDescriptorFromString(list)
	return &windows.SecurityAttributes{Length: uint32(unsafe.Sizeof(windows.SecurityAttributes{})), SecurityDescriptor: descriptor}, err
}

// Perm maps a file's ACL to a Unix mode. "Others" means anyone but the system, administrators
// and this user. If the ACL can't be interpreted, others are assumed to have full access.
func Perm(path string, info fs.FileInfo) fs.FileMode {
	const read, write = 0o044, 0o022
	mode := fs.FileMode(0o600)
	if info.IsDir() {
		mode = 0o700
	}
	user, unknown := self()
	descriptor, err := windows.GetNamedSecurityInfo(path, windows.SE_FILE_OBJECT, windows.OWNER_SECURITY_INFORMATION|windows.DACL_SECURITY_INFORMATION)
	if err != nil || unknown != nil || descriptor == nil {
		return mode | read | write
	}
	ours := func(who *windows.SID) bool {
		return who.Equals(user) || who.IsWellKnown(windows.WinLocalSystemSid) || who.IsWellKnown(windows.WinBuiltinAdministratorsSid)
	}
	owner, _, _ := descriptor.Owner()
	list, _, _ := descriptor.DACL()
	if owner == nil || !ours(owner) || list == nil { // an owner can change the list, and a missing list allows everything
		return mode | read | write
	}
	for i := range uint32(list.AceCount) {
		var entry *windows.ACCESS_ALLOWED_ACE
		switch err := windows.GetAce(list, i, &entry); {
		case err == nil && entry.Header.AceType == windows.ACCESS_DENIED_ACE_TYPE:
			continue
		case err != nil || entry.Header.AceType != windows.ACCESS_ALLOWED_ACE_TYPE:
			return mode | read | write
		}
		if who := (*windows.SID)(unsafe.Pointer(&entry.SidStart)); ours(who) || who.IsWellKnown(windows.WinCreatorOwnerSid) { //nolint:gosec // the SID lies at the end of its entry
			continue
		}
		if entry.Mask&mayRead != 0 {
			mode |= read
		}
		if entry.Mask&mayWrite != 0 {
			mode |= write
		}
	}
	return mode
}

// Chmod returns the shell command that removes other users' access to a file.
func Chmod(path string, mode fs.FileMode) string {
	rights := "F"
	if mode&0o100 != 0 {
		rights = "(OI)(CI)F"
	}
	return fmt.Sprintf(`icacls "%s" /inheritance:r /grant:r "*S-1-5-18:%s" "*S-1-5-32-544:%[2]s", and make sure that no other user owns it or appears in its ACL`, path, rights)
}

// Owner returns a file's numeric user and group IDs, on systems that have them.
func Owner(fs.FileInfo) (uid, gid int, ok bool) { return 0, 0, false }

// Inode returns the device and inode numbers that identify a file, on systems that have them.
func Inode(fs.FileInfo) (device, inode uint64) { return 0, 0 }

// Lock keeps other processes from locking a file until it is closed, or returns ErrLocked.
func Lock(f *os.File) error {
	err := windows.LockFileEx(windows.Handle(f.Fd()), windows.LOCKFILE_EXCLUSIVE_LOCK|windows.LOCKFILE_FAIL_IMMEDIATELY, 0, 1, 0, new(windows.Overlapped))
	if errors.Is(err, windows.ERROR_LOCK_VIOLATION) {
		return ErrLocked
	}
	return err
}

// Room returns the free space, in bytes, on a directory's file system.
func Room(dir string) (int64, error) {
	wide, err := windows.UTF16PtrFromString(dir)
	if err != nil {
		return 0, err
	}
	var free uint64
	err = windows.GetDiskFreeSpaceEx(wide, &free, nil, nil)
	return int64(free), err
}

// restrict makes an open regular file private if others have access to it. It goes by the file's path, because a shell's handle lacks
// the right to change the ACL.
func restrict(f *os.File, info fs.FileInfo) error {
	buffer := make([]uint16, windows.MAX_LONG_PATH)
	if _, err := windows.GetFinalPathNameByHandle(windows.Handle(f.Fd()), &buffer[0], windows.MAX_LONG_PATH, 0); err != nil {
		return err
	}

	path := windows.UTF16ToString(buffer)
	if Perm(path, info)&0o077 == 0 {
		return nil
	}

	attributes, err := private("")
	if err != nil {
		return err
	}

	list, _, err := attributes.SecurityDescriptor.DACL()
	if err != nil {
		return err
	}

	return windows.SetNamedSecurityInfo(path, windows.SE_FILE_OBJECT,
		windows.DACL_SECURITY_INFORMATION|windows.PROTECTED_DACL_SECURITY_INFORMATION, nil, nil, list, nil)
}
